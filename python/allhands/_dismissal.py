"""Ends the processes of an `Executor` at its shutdown, if they are on the program's machine.

They watch one pipe of the program, and hold the writing end of another until they have ended.
"""

import _thread
import atexit
import gc
import io
import os
import select
import sys
import weakref
from contextlib import suppress

#: The variable with the paths of both pipes.
PIPES = "ALLHANDS_PYTHON_PIPES"

#: As long as a worker gives an executor to end.
GRACE_SECONDS = 5

_FILES = io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom

#: In an executor: its descriptor of the second pipe.
_presence: list[int] = []


class Dismissal:
    """The program's side. To drop it dismisses the processes too."""

    def __init__(self) -> None:
        watched, self._signal = os.pipe()
        self._presence, unused = os.pipe()
        os.close(unused)
        self._owner = os.getpid()
        self.pipes = " ".join(f"/proc/{self._owner}/fd/{fd}" for fd in (watched, self._presence))
        for fd in (watched, self._signal, self._presence):
            weakref.finalize(self, os.close, fd).atexit = False

    def dismiss(self) -> None:
        if os.getpid() == self._owner:
            os.write(self._signal, b"\0")
            # A `poll` would not end if no process has ever come.
            os.close(os.open(f"/proc/self/fd/{self._presence}", os.O_WRONLY))
            _wait(self._presence, GRACE_SECONDS * 1000)


def watch() -> None:
    """Make this process end with its `Executor`, if it has one."""
    if pipes := os.environ.pop(PIPES, "").split():
        # Else it ends with its job.
        with suppress(OSError):
            watched = os.open(pipes[0], os.O_RDONLY | os.O_NONBLOCK)
            _presence.append(os.open(pipes[1], os.O_WRONLY | os.O_NONBLOCK))
            os.register_at_fork(after_in_child=_leave)
            _thread.start_new_thread(_end_after, (watched,))


def _leave() -> None:
    """The program does not wait for the forks of tasks."""
    while _presence:
        os.close(_presence.pop())


def _wait(pipe: int, timeout_ms: int | None) -> None:
    poll = select.poll()
    poll.register(pipe, select.POLLIN)
    poll.poll(timeout_ms)


def _end_after(watched: int) -> None:
    """The main thread waits for its worker, so the interpreter cannot end by itself."""
    _wait(watched, None)
    try:
        atexit._run_exitfuncs()
        vars(sys.modules["__main__"]).clear()
        gc.collect()
        for file in [one for one in gc.get_objects() if issubclass(type(one), _FILES)]:
            with suppress(Exception):
                file.flush()
    finally:
        os._exit(0)
