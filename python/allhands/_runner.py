"""What a worker starts instead of the program: it unpickles calls and runs them."""

import faulthandler
import io
import logging
import math
import multiprocessing
import os
import pickle
import sys
import time
from contextlib import suppress
from functools import partial
from multiprocessing.reduction import ForkingPickler
from types import FunctionType
from typing import Any

from allhands import (
    _coroutines,
    _ending,
    _exceptions,
    _native,
    _nesting,
    _output,
    _script,
    _session,
    _settings,
)
from allhands._arrays import Arrays
from allhands._calls import SECONDS, name_of, unpack_call
from allhands._context import Adopter
from allhands._errors import ClusterError, InitializerError
from allhands._futures import TASKS_MAX
from allhands._globals import Lifetime, Sender
from allhands._pickling import PLAIN, Parcel, pack, unpack, unpicklable


def main() -> None:
    # The last words of a process that crashes are in the error of its task.
    faulthandler.enable(all_threads=False)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(line_buffering=True)
    _output.capture(lambda: _session.thread.is_loading)
    _script.clear_main()
    _ending.prepare()
    _become_child()
    reduce = partial(_reduce_for_child, os.getpid())
    ForkingPickler.reducer_override = staticmethod(reduce)  # type: ignore[method-assign]
    if not _native.enter(_Runner().run):
        sys.exit(f"{sys.executable} is a wrapper that starts Python as its child: it has to `exec`")
    _ending.note_end()


def _become_child() -> None:
    """Code asks `multiprocessing` whether it runs in the main process."""
    process: Any = multiprocessing.process
    # Nothing closes the pipe: the parent is alive for as long as this process is.
    process._parent_process = process._ParentProcess("MainProcess", os.getppid(), os.pipe()[0])
    process.current_process().name = _output.process_name(os.getpid())


def _reduce_for_child(executor: int, value: Any) -> Any:
    """A child that a task has spawned cannot import the script. A fork has it already."""
    if not isinstance(value, FunctionType | type) or _script.place_of(value) is None:
        return NotImplemented
    if os.getpid() != executor:
        return NotImplemented
    with suppress(Exception):
        sender = Sender(Arrays(math.inf), Lifetime.PROCESS, is_program=False)
        return _for_child, (_script.place_of(value), sender.pack(value, math.inf))
    return NotImplemented


def _for_child(place: _script.Place, parcel: Parcel) -> Any:
    return _script.find(place) or unpack(parcel)


class _Runner:
    def __init__(self) -> None:
        self._adopter = Adopter()
        self._context = b""
        self._is_initialized = self._has_settings = False
        self._settings: Parcel | None = None
        self._is_alone = os.environ.get(_nesting.ISOLATION) == _nesting.ALONE[_nesting.ISOLATION]
        self._is_busy = False
        self._tasks_left = int(os.environ.get(TASKS_MAX) or -1)

    def run(self, parcels: list[Parcel]) -> tuple[Parcel, tuple[str, bool] | None]:
        """A task's outcome. Of an exception also its text, and whether it may be tried again."""
        if self._is_busy:
            return _raised(ClusterError(_OLD_WORKER), _output.Said(), None, False)
        self._is_busy = self._is_alone
        said = _output.begin(self._is_alone)
        if len(parcels) > 3:
            self._settings = parcels.pop()
            if not parcels[2][0]:
                del parcels[2]
        _session.thread.inherited = parcels[1:]
        retry_when, is_loaded = None, False
        try:
            if parcels[1][0] != self._context:
                _session.entered = self._adopter.adopt(parcels[1])
                self._context = parcels[1][0]
            if len(parcels) > 2 and not self._is_initialized:
                self._initialize(parcels[2])
            (function, args, kwargs), retry_when, ancestry = _load(parcels[0])
            if self._settings:
                self._adopt_settings()
            is_loaded = True
            self._begin(ancestry)
            begun = time.perf_counter()
            value = _coroutines.result(function(*args, **kwargs))
            return _returned(value, said, time.perf_counter() - begun), None
        except BaseException as error:
            return _raised(error, said, retry_when, not is_loaded)
        finally:
            _session.thread.inherited = _nesting.thread.link = None
            _output.end()
            self._is_busy = False
            try:
                sys.stdout.flush()
                sys.stderr.flush()
            except (AttributeError, OSError, ValueError):
                pass

    def _begin(self, ancestry: _nesting.Ancestry | None) -> None:
        depth, computing = ancestry or (0, ())
        _nesting.thread.depth = depth + 1
        if computing != _nesting.computing.get():
            _nesting.computing.set(computing)
        self._tasks_left -= depth == 0
        if self._tasks_left == 0:
            _native.retire()

    def _adopt_settings(self) -> None:
        """After the imports of the first call: most of the program's come before its changes."""
        if self._settings and not self._has_settings:
            _settings.adopt(*unpack(self._settings))
            self._has_settings = True

    def _initialize(self, parcel: Parcel) -> None:
        (function, args, _), *_ = _load(parcel)
        self._adopt_settings()
        # What the initializer calls must not run it again.
        self._is_initialized = True
        try:
            function(*args)
        except BaseException as error:
            self._is_initialized = False
            logger = logging.getLogger("concurrent.futures")
            if logger.handlers:
                logger.critical("Exception in initializer:", exc_info=True)
            message = f"the initializer {name_of(function)} raised {error!r}"
            raise InitializerError(message) from error


_OLD_WORKER = (
    "this worker has started a task in the process of another that waits, which could change the "
    "results of both: upgrade the worker"
)


def _load(call: Parcel) -> Any:
    _session.thread.is_loading, _nesting.thread.depth = True, 1
    try:
        return unpack_call(call)
    except ModuleNotFoundError as error:
        error.add_note(
            f"A call needs it on {os.uname().nodename}: install it for {sys.executable} there, or "
            "declare the script's dependencies (PEP 723)"
        )
        raise
    finally:
        _session.thread.is_loading = False


def _returned(value: object, said: _output.Said, seconds: float) -> Parcel:
    if type(value) in PLAIN and said.is_empty():
        return pickle.dumps((value, None)) + SECONDS.pack(seconds), [], []
    try:
        data, arrays, executions = pack((value, said.take()), Arrays(writable=True))
    except Exception as error:
        raise unpicklable("the result of the task", error)  # noqa: B904
    return data + SECONDS.pack(seconds), arrays, executions


def _raised(
    error: BaseException, said: _output.Said, retry_when: Any, breaks_pool: bool
) -> tuple[Parcel, tuple[str, bool]]:
    retry = retry_when is None
    with suppress(Exception):
        retry = retry or bool(retry_when(error))
    parts, trace = _exceptions.dump(error)
    last = trace.strip().rpartition("\n")[2][:200].encode(errors="replace").decode()
    return pack(((parts, trace, breaks_pool), said.take()), Arrays()), (last, retry)
