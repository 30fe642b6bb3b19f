"""What a worker starts instead of the program: it unpickles calls and runs them."""

import faulthandler
import io
import logging
import multiprocessing
import os
import pickle
import sys
import time
from concurrent.futures import BrokenExecutor
from contextlib import suppress
from types import CoroutineType
from typing import Any

from allhands import _native, _output, _session
from allhands._arrays import Arrays
from allhands._calls import SECONDS, name_of
from allhands._pickling import PLAIN, Parcel, dump_exception, pack, unpack, unpicklable
from allhands._sources import Importer


def main() -> None:
    # The last words of a process that crashes are in the error of its task.
    faulthandler.enable(all_threads=False)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(line_buffering=True)
    _output.capture()
    _native.enter(_Runner().run)
    sys.exit(f"{sys.executable} is a wrapper that starts Python as its child: it has to `exec` it")


class _Runner:
    def __init__(self) -> None:
        self._importer = Importer()
        self._context = b""
        #: The globals of `__main__` as the initializer has left them, once it has run.
        self._initialized: dict[str, Any] | None = None

    def run(self, parcels: list[Parcel]) -> tuple[Parcel, tuple[str, bool] | None]:
        """A task's outcome. Of an exception also its text, and whether it may be tried again."""
        said = _output.thread.said = _output.Said()
        _session.thread.inherited = parcels[1:]
        retry_when = None
        try:
            if parcels[1][0] != self._context:
                self._enter(parcels[1])
            if len(parcels) > 2 and self._initialized is None:
                self._initialize(parcels[2])
            (function, args, kwargs), main, retry_when, said.is_cached = _load(parcels[0])
            if self._initialized:
                main.update(self._initialized)
            begun = time.perf_counter()
            value = function(*args, **kwargs)
            if isinstance(value, CoroutineType):
                import asyncio

                value = asyncio.run(value)
            seconds = SECONDS.pack(time.perf_counter() - begun)
            if type(value) in PLAIN and not said.warned and not said.lines:
                return (pickle.dumps((value, None)) + seconds, [], []), None
            try:
                data, arrays, executions = pack(
                    (value, said.take()), Arrays(writable=True), is_result=True
                )
            except Exception as error:
                raise unpicklable("the result of the task", error)  # noqa: B904
            return (data + seconds, arrays, executions), None
        except BaseException as error:
            retry = retry_when is None
            with suppress(Exception):
                retry = retry or bool(retry_when(error))  # type: ignore[misc]
            pickled, text = dump_exception(error)
            last = text.strip().rpartition("\n")[2][:200].encode(errors="replace").decode()
            return pack(((pickled, text), said.take()), Arrays()), (last, retry)
        finally:
            _session.thread.inherited = _output.thread.said = None
            try:
                sys.stdout.flush()
                sys.stderr.flush()
            except (AttributeError, OSError, ValueError):
                pass

    def _enter(self, parcel: Parcel) -> None:
        context: _session.Context = pickle.loads(parcel[0])
        before = _session.entered.levels if _session.entered else {"root": logging.WARNING}
        for name, level in (dict.fromkeys(before, logging.NOTSET) | context.levels).items():
            logging.getLogger(name).setLevel(level)
        if context.local is not None:
            folder, sys.path[:], multiprocessing.current_process().authkey = context.local
            with suppress(OSError):
                os.chdir(folder)
        else:
            self._importer.files |= pickle.loads(
                parcel[1][0].map(False) if parcel[1] else context.sources
            )
        _session.entered, self._context = context, parcel[0]

    def _initialize(self, parcel: Parcel) -> None:
        (function, args, _), main, *_ = _load(parcel)
        # What the initializer calls must not run it again.
        self._initialized = main
        try:
            function(*args)
        except BaseException as error:
            self._initialized = None
            raise BrokenExecutor(f"the initializer {name_of(function)} raised {error!r}") from error


def _load(call: Parcel) -> Any:
    try:
        return unpack(call)
    except ModuleNotFoundError as error:
        error.add_note(
            f"A call needs it on {os.uname().nodename}: install it for {sys.executable} there, or "
            "declare the script's dependencies (PEP 723)"
        )
        raise
