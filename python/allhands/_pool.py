"""Calls as futures, of which a limited number is with the cluster. The others wait here.

In a program a thread completes the futures. In a task `wait` does, on the task's own thread.
"""

import itertools
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent import futures
from concurrent.futures._base import FINISHED
from typing import Any

from allhands import _native, _session
from allhands._calls import Call, Caller, Outcome, Packed, Sent, named
from allhands._errors import InitializerError

#: Work that waits at each slot, so that none is idle while outcomes travel, ...
AHEAD_SECONDS = 0.01
#: ... and how many calls that may be. They count as running, and cannot be cancelled.
AHEAD_MIN, AHEAD_MAX = 2, 128

#: The thread ends when it had nothing to do for so long.
IDLE_SECONDS = 1.0

#: A call before and after it is sent, or why it cannot be.
_Work = tuple[Packed, str] | Sent | Exception | None


class Future(futures.Future[Any]):
    def __init__(self, pool: "Pool", number: int, name: str) -> None:
        super().__init__()
        self._pool, self._number, self._name = pool, number, name
        self._work: _Work = None

    def result(self, timeout: float | None = None) -> Any:
        if self._state == FINISHED and self._exception is None:
            return self._result
        begun = time.monotonic()
        outcome = self._pool.attend(self, timeout)
        if outcome is not None and outcome.error is None:
            return outcome.value
        return super().result(None if timeout is None else timeout - (time.monotonic() - begun))


class Pool:
    def __init__(self, caller: Caller, running_max: int | None) -> None:
        self.caller = caller
        is_capped = running_max is not None and _session.may_exceed(running_max)
        self._running_max = running_max if is_capped else None
        self._in_task = _session.in_task()
        self._resize(_session.slots(), AHEAD_MIN)
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._watch = _native.Watch()
        self._numbers = itertools.count(1)
        self._queued: deque[Future] = deque()
        self._running: dict[int, Future] = {}
        #: Futures whose callbacks have not returned.
        self._open = 0
        self._has_thread = False
        #: What an initializer has raised.
        self.broken: InitializerError | None = None

    def submit(
        self,
        name: str,
        call: Call,
        done: Callable[[Any], object] | None = None,
        stands_for: Sequence[Call] = (),
    ) -> Future:
        """What goes wrong is the future's exception. `done` is never called from here."""
        work: _Work
        try:
            shown = stands_for or [call]
            work = self.caller.pack(name, call), self.caller.text(name, shown[0], len(shown))
        except Exception as error:
            work = error
        with self._lock:
            if not self._queued and len(self._running) < self._limit:
                # The future is made while the call travels.
                work = self._begin(name, work)
            future = Future(self, next(self._numbers), name)
            future._work = work
            if done is not None:
                future.add_done_callback(done)
            self._open += 1
            self._queued.append(future)
            self._send()
            if not self._has_thread and not self._in_task:
                self._has_thread = True
                threading.Thread(target=self._collect, name="allhands-pool", daemon=True).start()
        return future

    def wait(self, enough: Callable[[], bool] = bool, timeout: float | None = None) -> bool:
        """Wait for all futures, or until `enough`. False if none has ended for `timeout`."""
        with self._lock:
            while self._open and not enough():
                if not (self._step(timeout) if self._in_task else self._changed.wait(timeout)):
                    return False
        return True

    def cancel(self, *, running: bool) -> None:
        with self._lock:
            queued, self._queued = self._queued, deque()
            begun = [future._work for future in self._running.values()] if running else []
            self._open -= len(queued)
            self._changed.notify_all()
        for work in begun:
            if isinstance(work, Sent):
                work.execution.cancel()
        for future in queued:
            future.cancel()
            future.set_running_or_notify_cancel()

    def release(self) -> None:
        """Let the thread end now, if it has nothing to do."""
        self._watch.give(0)

    def attend(self, future: Future, timeout: float | None) -> Outcome | None:
        """Complete a future on this thread, which saves waking another one."""
        sent, outcome = future._work, None
        if not isinstance(sent, Sent) or not self._watch.remove(future._number):
            return None
        try:
            outcome = sent.wait(timeout)
        finally:
            if outcome is None:
                self._watch.add(future._number, sent.execution)
            else:
                self._complete(future, outcome)
        return outcome

    def _send(self) -> None:
        while self._queued and len(self._running) < self._limit:
            future = self._queued.popleft()
            if not future.set_running_or_notify_cancel():
                self._open -= 1
                continue
            self._running[future._number] = future
            try:
                future._work = self._begin(future._name, future._work)
            finally:
                if isinstance(future._work, Sent):
                    self._watch.add(future._number, future._work.execution)
                else:
                    self._watch.give(future._number)

    def _begin(self, name: str, work: _Work) -> _Work:
        try:
            return self.caller.send(named(name, None), *work) if isinstance(work, tuple) else work
        except Exception as error:
            return error

    def _resize(self, slots: int, ahead: int) -> None:
        useful = max(slots, 1) * ahead
        self._slots, self._ahead = slots, ahead
        self._limit = min(useful, self._running_max or useful)

    def _collect(self) -> None:
        while True:
            is_idle = not self._step(IDLE_SECONDS)
            with self._lock:
                if is_idle and not self._open:
                    self._has_thread = False
                    return
                if self._queued:
                    # Workers may have joined.
                    self._resize(_session.slots_now() or self._slots, self._ahead)
                    self._send()

    def _step(self, timeout: float | None) -> bool:
        """Complete the futures that end next; whether there were any."""
        numbers = [number for number in self._watch.wait(timeout) if number]
        for number in numbers:
            future = self._running[number]
            work = future._work
            try:
                if not isinstance(work, Sent):
                    raise work if isinstance(work, Exception) else futures.CancelledError()
                outcome = work.wait()
            except BaseException as error:
                outcome = Outcome(error=error)
            self._complete(future, outcome)
        return bool(numbers)

    def _complete(self, future: Future, outcome: Outcome) -> None:
        error, seconds = outcome.error, outcome.seconds
        future._work = None
        if isinstance(error, InitializerError):
            self.broken = error
        try:
            if error is None:
                future.set_result(outcome.value)
            else:
                future.set_exception(error)
        finally:
            with self._lock:
                del self._running[future._number]
                self._open -= 1
                if seconds and self._queued:
                    ahead = min(int(AHEAD_SECONDS / seconds), self._ahead + 1, AHEAD_MAX)
                    if ahead != self._ahead:
                        self._resize(self._slots, max(AHEAD_MIN, ahead))
                self._send()
                self._changed.notify_all()
