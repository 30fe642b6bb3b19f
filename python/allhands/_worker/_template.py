"""The fork server, or *template*: a preloaded Python that forks the processes that run tasks.

`worker/src/pool/template.rs` has the protocol.
"""

import gc
import os
import socket

#: A program says by this variable that it can be a template. For the template it is "serve".
VARIABLE = "ALLHANDS_TEMPLATE"

#: The value of that: the variables that only forks read. Each `Executor` has its own.
OF_FORKS = "ALLHANDS_PYTHON_EXECUTOR,ALLHANDS_PYTHON_INITIALIZER,ALLHANDS_PYTHON_TASKS_MAX"

_EXECUTOR = "ALLHANDS_EXECUTOR"


def serve() -> None:
    """If this process is a fork server, fork on each request and return only in the children."""
    if os.environ.get(VARIABLE) != "serve":
        return
    os.environ[VARIABLE] = OF_FORKS
    worker, parent = socket.socket(fileno=os.dup(0)), os.getpid()
    _move(os.open(os.devnull, os.O_RDONLY), 0)
    # A collection in a fork would copy every page.
    gc.freeze()
    answer = 0
    while True:
        worker.send(answer.to_bytes(4, "little", signed=True))
        request, files, _, _ = socket.recv_fds(worker, 1 << 16, 2)
        if not request:
            os._exit(0)
        if request.startswith(b"w"):
            answer = os.waitpid(int(request[1:]), 0)[1]
            continue
        try:
            answer = os.fork()
        except OSError:
            answer = -1
        if answer == 0:
            os.setpgid(0, 0)
            worker.close()
            _move(files[0], 1)
            _move(files[1], 2)
            path, *variables = os.fsdecode(request[1:]).split("\0")
            for variable in variables:
                name, _, value = variable.partition("=")
                os.environ[name] = value
            os.environ[_EXECUTOR] = f"{parent}:{path}"
            return
        if answer > 0:
            # The worker may kill the group before the fork has run.
            os.setpgid(answer, answer)
        for file in files:
            os.close(file)


def _move(file: int, place: int) -> None:
    os.dup2(file, place)
    os.close(file)
