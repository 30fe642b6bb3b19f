"""Runs coroutines to completion, and lets them await submitted tasks. Imports asyncio lazily."""

import itertools
import os
import threading
from collections.abc import Coroutine
from concurrent import futures
from contextlib import suppress
from types import CoroutineType
from typing import TYPE_CHECKING, Any, TypeVar

from allhands import _native
from allhands._errors import ClusterError
from allhands._submit import _session

if TYPE_CHECKING:
    import asyncio

T = TypeVar("T")

#: How long an async task blocks, with its slot freed, before its event loop may run again.
POLL_SECONDS = 0.02


def is_in_loop() -> bool:
    import asyncio

    with suppress(RuntimeError):
        return bool(asyncio.get_running_loop())
    return False


def run(coroutine: Coroutine[Any, Any, T]) -> T:
    import asyncio

    if not is_in_loop():
        return asyncio.run(coroutine)
    # This thread already runs an event loop, as in a notebook, so use another thread.
    with futures.ThreadPoolExecutor(1) as thread:
        return thread.submit(asyncio.run, coroutine).result()


def result(value: Any) -> Any:
    """Return `value`, or run it and return its result if it is a coroutine."""
    return run(value) if type(value) is CoroutineType else value


async def wait_done(execution: _native.Execution) -> None:
    import asyncio

    loop = asyncio.get_running_loop()
    if loop not in _watchers:
        _watchers[loop] = _Watcher(loop)
    await _watchers[loop].watch(execution)


class _Watcher:
    """Wakes the coroutines of one event loop when the tasks that they await finish."""

    def __init__(self, loop: "asyncio.AbstractEventLoop") -> None:
        self._loop = loop
        self._watch = _native.Watch()
        self._numbers = itertools.count(1)
        self._futures: dict[int, asyncio.Future[None]] = {}
        self._is_open = True
        if _session.entered is not None:
            # Inside a task, only the task's own thread may wait for calls, so poll from the loop.
            loop.call_soon(self._poll)
        else:
            threading.Thread(target=self._wait, name="allhands-await", daemon=True).start()

    async def watch(self, execution: _native.Execution) -> None:
        number = next(self._numbers)
        future = self._futures[number] = self._loop.create_future()
        try:
            self._watch.add(number, execution)
            await future
        finally:
            self._watch.remove(number)
            del self._futures[number]
            if not self._futures:
                del _watchers[self._loop]
                self._is_open = False
                self._watch.give(0)

    def _wait(self) -> None:
        # The loop may have been closed.
        with suppress(RuntimeError):
            while self._is_open:
                self._loop.call_soon_threadsafe(self._wake, self._watch.wait(None))

    def _poll(self) -> None:
        if self._is_open:
            try:
                # Do not block if the event loop has callbacks that are ready to run.
                self._wake(
                    self._watch.wait(0 if getattr(self._loop, "_ready", 0) else POLL_SECONDS)
                )
            except ClusterError:
                # Wake all coroutines. Each gets the error when it reads its result.
                self._wake(list(self._futures))
            self._loop.call_soon(self._poll)

    def _wake(self, numbers: list[int]) -> None:
        for future in map(self._futures.get, numbers):
            if future is not None and not future.done():
                future.set_result(None)


_watchers: dict["asyncio.AbstractEventLoop", _Watcher] = {}
os.register_at_fork(after_in_child=_watchers.clear)
