"""The fork server, or *template*: a preloaded Python that forks the processes that run tasks.

It imports the packages that `_shipping/_preload.py` has chosen. `worker/src/pool/template.rs` has
the protocol.
"""

import gc
import importlib
import os
import socket
import sys
import warnings
from collections.abc import Callable
from posix import fork, waitpid

from allhands import _native
from allhands._shipping import _preload

#: A program sets this environment variable to declare that it supports a fork server. The worker
#: sets it to "serve" in the process that is to be the server.
TEMPLATE_VARIABLE = "ALLHANDS_TEMPLATE"

#: The value that the program gives `TEMPLATE_VARIABLE`. It lists the variables that only forked
#: children read, so executors that differ in them can share a fork server.
CHILD_ONLY_VARIABLES = (
    "ALLHANDS_PYTHON_EXECUTOR,ALLHANDS_PYTHON_INITIALIZER,ALLHANDS_PYTHON_TASKS_MAX,"
    "ALLHANDS_PYTHON_PIPES,ALLHANDS_PYTHON_CHAIN"
)

#: The worker lists here the numbers of the packages at which earlier templates have given up. A
#: worker of 0.1.4 does not set it, and its templates import nothing.
_LEFT_OUT_VARIABLE = "ALLHANDS_TEMPLATE_LEFT_OUT"

_EXECUTOR_VARIABLE = "ALLHANDS_EXECUTOR"

#: The variables that the template's imports have looked for in vain.
unset_variables: set[str] = set()


def serve(enter: Callable[[_preload.Surroundings], None]) -> None:
    """If this process is a fork server, fork on each request and return only in the children.

    `enter` gives this process the program's surroundings.
    """
    wanted = os.environ.pop(_preload.VARIABLE, "")
    left_out = os.environ.pop(_LEFT_OUT_VARIABLE, None)
    if os.environ.get(TEMPLATE_VARIABLE) != "serve":
        return
    _native.become_template()
    os.environ[TEMPLATE_VARIABLE] = CHILD_ONLY_VARIABLES
    worker = socket.socket(fileno=os.dup(0))
    _move_descriptor(os.open(os.devnull, os.O_RDONLY), 0)
    finish_fork = None
    if wanted and left_out is not None:
        preload = _preload.Preload.decode(wanted)
        enter(preload.surroundings)
        finish_fork = _import_packages(preload, {*map(int, left_out.split())}, worker)
    # Without this, a garbage collection in a child would touch, and so copy, every shared page.
    gc.freeze()
    _fork_on_request(worker)
    if finish_fork:
        finish_fork()


def _import_packages(
    preload: _preload.Preload, left_out: set[int], worker: socket.socket
) -> Callable[[], None]:
    """Import the packages, or exit at the first one that forks cannot share.

    Returns what each fork must call.
    """
    from allhands._worker._import_checks import ImportChecks

    numbered = list(enumerate(preload.packages, 1))
    unfit = {name.partition(".")[0] for number, name in numbered if number in left_out}
    with ImportChecks(preload.own_modules, unset_variables) as checks:
        for number, name in numbered:
            if name.partition(".")[0] in unfit:
                continue
            _respond(worker, number)
            try:
                importlib.import_module(name)
                sys.stdout.flush()
                sys.stderr.flush()
                problem = checks.find_problem()
            except BaseException as error:
                problem = f"its import fails with {error!r}"
            if problem:
                worker.send(f"each process imports {name} itself: {problem}".encode()[:1000])
                os._exit(0)
    return checks.generators.reseed


def _respond(worker: socket.socket, number: int) -> None:
    worker.send(number.to_bytes(4, "little", signed=True))


def _fork_on_request(worker: socket.socket) -> None:
    parent = os.getpid()
    response = 0
    while True:
        _respond(worker, response)
        request, files, _, _ = socket.recv_fds(worker, 1 << 16, 2)
        if not request:
            os._exit(0)
        if request.startswith(b"w"):
            response = waitpid(int(request[1:]), 0)[1]
            continue
        try:
            # Python warns of any thread, but this process has only those that are made for forks.
            with warnings.catch_warnings(action="ignore"):
                response = fork()
        except OSError:
            response = -1
        if response == 0:
            os.setpgid(0, 0)
            worker.close()
            _move_descriptor(files[0], 1)
            _move_descriptor(files[1], 2)
            path, *variables = os.fsdecode(request[1:]).split("\0")
            for variable in variables:
                name, _, value = variable.partition("=")
                os.environ[name] = value
            os.environ[_EXECUTOR_VARIABLE] = f"{parent}:{path}"
            return
        if response > 0:
            # Set the process group here too: the worker may kill it before the child gets to run.
            os.setpgid(response, response)
        for file in files:
            os.close(file)


def _move_descriptor(file: int, target: int) -> None:
    os.dup2(file, target)
    os.close(file)
