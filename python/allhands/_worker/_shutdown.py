"""Clean shutdown of the processes that run tasks.

Without a cluster, `allhands.Executor.shutdown` stops its processes through two pipes. The program
writes to the first to tell them to exit. Each process holds the second open, so the program sees
end-of-file there once all have exited.
"""

import _thread
import atexit
import gc
import io
import os
import select
import signal
import time
import warnings
import weakref
from contextlib import suppress
from typing import Any

from allhands import _native
from allhands._native import STARTUP

#: The signal that wakes the main thread from a blocking call. It is ignored by default.
_WAKE_SIGNAL = signal.SIGURG

_FILE_TYPES = io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom

#: In an executor: its write end of the pipe through which the program detects that it has exited.
_liveness_pipe: list[int] = []
_has_stopped = False


class ShutdownPipes:
    """Tells the local processes of an `allhands.Executor` to exit, and waits until they have.

    It uses two pipes. The processes also exit if this object is garbage-collected.
    """

    def __init__(self) -> None:
        watched, self._signal = os.pipe()
        self._liveness_pipe, unused = os.pipe()
        os.close(unused)
        self._owner = os.getpid()
        self.pipes = [f"/proc/{self._owner}/fd/{fd}" for fd in (watched, self._liveness_pipe)]
        for fd in (watched, self._signal, self._liveness_pipe):
            weakref.finalize(self, os.close, fd).atexit = False

    def stop_processes(self) -> None:
        if os.getpid() == self._owner:
            os.write(self._signal, b"\0")
            # Open and close the pipe once: `poll` would block forever if it had never had a writer.
            os.close(os.open(f"/proc/self/fd/{self._liveness_pipe}", os.O_WRONLY))
            _wait(self._liveness_pipe)


def flush_at_exit() -> None:
    """Call this before any package is imported, so that it follows their `atexit` functions."""
    atexit.register(_finish_objects)


def prepare() -> None:
    """Make this process exit when the `Executor` that it serves ends."""
    if pipes := STARTUP.shutdown_pipes:
        # If the pipes cannot be opened, this process exits only when its job ends.
        with suppress(OSError):
            watched = os.open(pipes[0], os.O_RDONLY | os.O_NONBLOCK)
            _liveness_pipe.append(os.open(pipes[1], os.O_WRONLY | os.O_NONBLOCK))
            os.register_at_fork(after_in_child=_close_liveness_pipe)
            signal.signal(_WAKE_SIGNAL, lambda *_: None)
            _thread.start_new_thread(_stop_when_signalled, (watched, _thread.get_ident()))


def mark_stopped() -> None:
    """Record that this executor process has stopped running tasks and is about to exit."""
    global _has_stopped
    _has_stopped = True


def _close_liveness_pipe() -> None:
    """Keep `Executor.shutdown` from waiting for a child process that a task has forked.

    `shutdown` waits until all processes have closed a certain pipe, so the child closes its copy.
    """
    while _liveness_pipe:
        os.close(_liveness_pipe.pop())


def _wait(pipe: int) -> None:
    poll = select.poll()
    poll.register(pipe, select.POLLIN)
    poll.poll()


def _stop_when_signalled(watched: int, main: int) -> None:
    _wait(watched)
    # Repeat the request, because it has no effect while the main thread is still starting up.
    while not _has_stopped:
        _native.retire()
        signal.pthread_kill(main, _WAKE_SIGNAL)
        time.sleep(0.01)


def _finish_objects() -> None:
    objects = gc.get_objects()
    kinds = set(map(type, objects))
    _flush_files(objects, kinds)

    # The imports are frozen, and keep the tasks' globals alive. Collecting them takes long, so that
    # is done only for an object that has something to clean up, such as a temporary file.
    if any("__del__" in vars(base) for kind in kinds for base in kind.__mro__):
        gc.unfreeze()


def _flush_files(objects: list[Any], all_kinds: set[type]) -> None:
    """Flush open files: the garbage collector may close one before its buffer is written."""
    warnings.simplefilter("ignore", ResourceWarning)
    kinds = {kind for kind in all_kinds if kind in _FILE_TYPES or io.IOBase in kind.__mro__}
    files = [one for one in objects if type(one) in kinds]
    compressed = [one for one in files if type(one).__module__ in ("gzip", "bz2", "lzma")]
    for finish in [
        *(one.flush for one in files),
        *(one.close for one in compressed),
        *(one.flush for one in files),
    ]:
        with suppress(Exception):
            finish()
