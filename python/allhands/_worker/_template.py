"""The fork server, or *template*: a preloaded Python that forks the processes that run tasks.

`worker/src/pool/template.rs` has the protocol.
"""

import gc
import os
import socket

#: A program sets this environment variable to declare that it supports a fork server. The worker
#: sets it to "serve" in the process that is to be the server.
TEMPLATE_VARIABLE = "ALLHANDS_TEMPLATE"

#: The value that the program gives `TEMPLATE_VARIABLE`. It lists the variables that only forked
#: children read, so executors that differ in them can share a fork server.
CHILD_ONLY_VARIABLES = (
    "ALLHANDS_PYTHON_EXECUTOR,ALLHANDS_PYTHON_INITIALIZER,ALLHANDS_PYTHON_TASKS_MAX"
)

_EXECUTOR_VARIABLE = "ALLHANDS_EXECUTOR"


def serve() -> None:
    """If this process is a fork server, fork on each request and return only in the children."""
    if os.environ.get(TEMPLATE_VARIABLE) != "serve":
        return
    os.environ[TEMPLATE_VARIABLE] = CHILD_ONLY_VARIABLES
    worker = socket.socket(fileno=os.dup(0))
    parent = os.getpid()
    _move_descriptor(os.open(os.devnull, os.O_RDONLY), 0)
    # Without this, a garbage collection in a child would touch, and so copy, every shared page.
    gc.freeze()
    response = 0
    while True:
        worker.send(response.to_bytes(4, "little", signed=True))
        request, files, _, _ = socket.recv_fds(worker, 1 << 16, 2)
        if not request:
            os._exit(0)
        if request.startswith(b"w"):
            response = os.waitpid(int(request[1:]), 0)[1]
            continue
        try:
            response = os.fork()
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
