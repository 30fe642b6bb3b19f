"""Runs calls as futures: a limited number are sent to the cluster, and the others queue here.

An `Executor.map` is one item of the same queue. A background thread completes the futures, except
inside a task, where `FuturePool.wait` completes them on the task's own thread.

`_window.py` says how many are sent. The futures of its spare calls stay pending until their turn
comes, so that they can still be cancelled.
"""

import itertools
import math
import os
import threading
import time
import weakref
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Sequence
from concurrent import futures
from concurrent.futures._base import FINISHED, PENDING, RUNNING
from concurrent.futures.process import BrokenProcessPool
from contextlib import AbstractContextManager
from typing import Any

from allhands import _native, _user_code
from allhands._errors import InitializerError, TaskCancelledError, TaskError
from allhands._serialize import _other_threads
from allhands._submit import _session
from allhands._submit._calls import (
    Call,
    Caller,
    Outcome,
    PackedCall,
    SubmittedCall,
    native_function,
)
from allhands._submit._condition import LazyCondition
from allhands._submit._executor_map import ExecutorMap
from allhands._submit._unread import Unread
from allhands._submit._window import STORED_WEIGHT_DIVISOR, Window
from allhands._worker import _output

#: How long finished calls may wait while spare calls are sent.
SPARE_SEND_SECONDS = 0.1

#: How long queued calls may wait while the futures of a group of results are completed.
REFILL_SECONDS = 0.001

#: The background thread exits after being idle for this long.
IDLE_SECONDS = 1.0

_THREAD_NAME = "allhands-pool"

#: The state of a future's call: pickled and queued, sent, failed to send, or finished (None).
_CallState = PackedCall | SubmittedCall | Exception | None

executor_pools: "weakref.WeakSet[FuturePool]" = weakref.WeakSet()
os.register_at_fork(after_in_child=executor_pools.clear)


def is_in_callback() -> bool:
    """Whether this is the thread that completes futures, which must not wait for one."""
    return threading.current_thread().name == _THREAD_NAME


def expect_callback() -> None:
    """The program may wait for its callback, as asyncio does. The callback may change globals."""
    _native.end_burst()
    _other_threads.passive_names.discard(_THREAD_NAME)


def cancel_group(name: str) -> None:
    """Cancel a group's calls that are queued in this process and unknown to the cluster."""
    for pool in list(executor_pools):
        if pool.caller.group == name:
            pool.cancel(running=False)


class _Waiters(list[Any]):
    """`concurrent.futures.wait` and `as_completed` append to this list before they block."""

    __slots__ = ()

    def append(self, waiter: object) -> None:
        _native.end_burst()
        super().append(waiter)


class Future(futures.Future[Any]):
    #: The record of its failure, if it has failed.
    _unread: Unread | None = None

    def __init__(self, pool: "FuturePool", number: int, name: str) -> None:
        # These are the fields of the base class, whose `__init__` would make a whole condition.
        self._condition = LazyCondition()  # type: ignore[assignment]
        self._state = PENDING
        self._result = self._exception = None
        self._waiters = _Waiters()
        self._done_callbacks: list[Callable[[Any], object]] = []

        self._pool = pool
        self._number = number
        self._name = name
        self._work: _CallState = None
        #: What this future counts towards the limits on spare calls.
        self._calls = self._bytes = 0

    def cancel(self) -> bool:
        self._pool.start_if_due(self)
        is_cancelled = super().cancel()
        self._withdraw_if_cancelled()
        return is_cancelled

    def _drop(self, error: Exception | None) -> None:
        """End a future that has not started: with `error`, or else as cancelled."""
        if error is None:
            self.cancel()
        if self.set_running_or_notify_cancel():
            if isinstance(work := self._work, SubmittedCall):
                work.execution.cancel()
            self.set_exception(error)

    def _withdraw_if_cancelled(self) -> None:
        if self.cancelled() and isinstance(work := self._work, SubmittedCall):
            work.execution.cancel()
            self._work = None

    def add_done_callback(self, fn: Callable[[Any], object]) -> None:
        expect_callback()
        super().add_done_callback(fn)

    def result(self, timeout: float | None = None) -> Any:
        _native.end_burst()
        if self._state == FINISHED and self._exception is None:
            return self._result
        begun = time.monotonic()
        outcome = self._pool.wait_and_complete(self, timeout)
        if outcome is not None and outcome.error is None:
            return outcome.value
        # This waits, and marks a failure as read.
        self.exception(None if timeout is None else timeout - (time.monotonic() - begun))
        return super().result()

    def exception(self, timeout: float | None = None) -> BaseException | None:
        _native.end_burst()
        error = super().exception(timeout)
        if self._unread:
            self._unread.mark_read()
        return error


def concurrency_limit(running_max: int | None) -> dict[str, Any]:
    """The `Caller` arguments that limit concurrent calls to `running_max`."""
    if running_max is None or not _session.may_exceed(running_max):
        return {}
    return {"n_jobs": running_max, "cap": _native.Cap()}


class FuturePool:
    """Queues calls, sends them through `caller`, and runs at most `running_max` at once."""

    def __init__(self, caller: Caller, running_max: int | None) -> None:
        self.caller = caller
        #: Where the program has made this pool, or its latest map.
        self.line = _user_code.calling_line()
        #: Stands for this pool in the records of unread failures, which must not keep it alive.
        self.token = object()
        self._in_task = _session.in_task()
        round_trip = 0.0 if self._in_task else _native.round_trip()
        self.window = Window(_session.slots(), running_max, round_trip)
        self.window.postpone_growth(time.monotonic())
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._watch = _native.Watch()
        self._numbers = itertools.count(1)
        self._queued: deque[Future | ExecutorMap] = deque()
        self._running: dict[int, Future] = {}
        #: The futures of spare calls. They come before those in `_queued`.
        self._spare: OrderedDict[int, Future] = OrderedDict()
        self._may_grow = not _session.is_embedded()
        self._is_sending_spare = False
        #: How long the latest call ran.
        self.last_call_seconds = 0.0
        #: A function that submits another call from the program's iterator, or returns False.
        self.submit_more: Callable[[], bool] = bool
        #: On a cluster, this is called about once a second while there are unfinished calls.
        self.on_waiting: Callable[[FuturePool], None] | None = None
        #: `_maps` has the maps that have left the queue, and `_busy` those with unfinished calls.
        self._maps: dict[int, ExecutorMap] = {}
        self._busy: set[ExecutorMap] = set()
        #: The number of queued or running items. A future counts until its callbacks have returned.
        self._unfinished = 0
        #: Reports the number of queued futures to the cluster, or that the total is still unknown.
        self._plan = None if self._in_task or _session.is_embedded() else _native.Plan()
        self._is_open_ended = False
        self._has_thread = False
        #: Set if the initializer has failed, or the program has killed the processes. The executor
        #: then accepts no more calls.
        self.broken: BrokenProcessPool | None = None
        #: The id of the executor's own processes.
        self.id = ""

    def submit(
        self,
        name: str,
        call: Call,
        done: Callable[[Any], object] | None = None,
        batch_calls: Sequence[Call] = (),
        on_unsendable: Callable[[Exception], None] | None = None,
    ) -> Future:
        """Queue a call and return its future. An error in sending the call is set on the future.

        `done` is called when the future completes, but never from within this method. If `call`
        runs a joblib batch, `batch_calls` lists the batch's calls, for display in the dashboard.
        """
        work: _CallState
        stored_before = self.caller.arrays.stored_bytes
        try:
            text = self.caller.text(batch_calls[0]) if batch_calls else None
            if text and len(batch_calls) > 1:
                text += f" and {len(batch_calls) - 1} more"
            work = self.caller.pack(name, call, text=text)
        except Exception as error:
            work = error
            if on_unsendable:
                on_unsendable(error)
        with self._lock:
            if not self._queued:
                self.window.expect(name)
            if is_sent := self._is_next_in_turn():
                # Send first, so that creating the future overlaps with the network latency.
                work = self._send_call(name, work)
            future = Future(self, next(self._numbers), name)
            future._work = work
            if done is not None:
                future._done_callbacks.append(done)
            self._unfinished += 1
            if is_sent:
                # Nobody else has this future yet, so it needs no lock.
                future._state = RUNNING
                self._running[future._number] = future
                self._watch_future(future)
                if isinstance(work, SubmittedCall) and not batch_calls:
                    _native.extend_burst()
            else:
                _native.end_burst()
                future._calls = len(batch_calls) or 1
                if isinstance(work, PackedCall):
                    stored = self.caller.arrays.stored_bytes - stored_before
                    future._bytes = work.nbytes() + stored // STORED_WEIGHT_DIVISOR
                self._queued.append(future)
                self._send()
            self._start_thread()
        return future

    def map(
        self,
        chunksize: int,
        is_self_contained: bool,
        is_whole: bool,
        lock: AbstractContextManager[Any],
    ) -> ExecutorMap:
        """Queue an `Executor.map`. Its calls start after all calls that were submitted earlier."""
        self.caller.check_files()
        self.line = _user_code.calling_line()
        mapping = ExecutorMap(
            self.caller,
            chunksize,
            is_self_contained,
            is_whole,
            self._changed,
            lock,
            Unread(self.token),
        )
        _session.streams[id(self)] = self
        with self._lock:
            if self._is_next_in_turn():
                self._admit(mapping)
            else:
                mapping.run.pause(True)
                self._queued.append(mapping)
                self._unfinished += 1
                self._send()
        return mapping

    def feed(self, mapping: ExecutorMap, calls: Iterator[Call], chunks: int | None) -> None:
        """Submit more calls of an `Executor.map`."""
        with self._lock:
            mapping.is_feeding = True
            self._poll_when_due(mapping)
        try:
            mapping.feed(calls, chunks)
        finally:
            with self._lock:
                mapping.is_feeding = False
                self._poll_when_due(mapping)

    def close(self, mapping: ExecutorMap) -> None:
        """Tell the background thread that a map was abandoned. Safe to call from a finalizer."""
        self._watch.give(mapping.number)

    def is_idle(self, mapping: ExecutorMap) -> bool:
        """Whether an `Executor.map` has no unfinished calls."""
        return mapping not in self._busy

    def _admit(self, mapping: ExecutorMap) -> None:
        mapping.number = next(self._numbers)
        self._maps[mapping.number] = mapping

    def _poll(self, mapping: ExecutorMap) -> None:
        """Have the background thread look at a map now."""
        self._busy.add(mapping)
        self._watch.give(mapping.number)
        self._start_thread()

    def _poll_when_due(self, mapping: ExecutorMap) -> None:
        if mapping.number and mapping.number not in self._maps:
            # Another thread has cancelled it.
            return
        if mapping.number and mapping.awaits_outcomes():
            self._busy.add(mapping)
            mapping.run.notify(self._watch, mapping.number)
            self._start_thread()
        else:
            self._poll(mapping)

    def _start_thread(self) -> None:
        if not self._has_thread and not self._in_task:
            self._has_thread = True
            self.window.postpone_growth(time.monotonic())
            threading.Thread(target=self._collect, name=_THREAD_NAME, daemon=True).start()

    def _is_next_in_turn(self) -> bool:
        """Whether a new call or map need not queue."""
        is_first = not (self._queued or self._spare)
        return is_first and self._has_room() and (not self._maps or self._may_send_next())

    def _has_room(self) -> bool:
        return len(self._running) < self.window.limit

    def _has_room_for(self, queued: Future | ExecutorMap) -> bool:
        if isinstance(queued, Future):
            self.window.expect(queued._name)
        return self._has_room()

    def _may_send_next(self) -> bool:
        """Whether the next queued call may be sent: earlier `Executor.map` calls go first."""
        if not self._maps:
            return True
        counts = [mapping.run.counts() for mapping in self._maps.values()]
        return not any(
            queued or (unread and self.window.running_max == 1) for _, unread, queued in counts
        )

    def wait(self, should_stop: Callable[[], bool] = bool, timeout: float | None = None) -> bool:
        """Wait until all futures are done, or until `should_stop()` is true.

        Returns False if `timeout` seconds pass without any call finishing.
        """
        _native.end_burst()
        wait = self._step_and_grow if self._in_task else self._changed.wait
        with self._lock:
            while (self._unfinished or self._busy) and not should_stop():
                if not wait(timeout):
                    return False
        return True

    def wait_all(self) -> None:
        """Wait until the submitted calls of every `Executor.map` have finished.

        To avoid deadlocks, this skips any `map` that is in the middle of reading its input, and
        does not wait at all when called from a future's callback.
        """
        with self._lock:
            while not is_in_callback() and not all(mapping.is_feeding for mapping in self._busy):
                self._changed.wait()

    def break_down(self, error: BrokenProcessPool) -> None:
        """Stop all calls, and give them `error` in place of their cancellation."""
        with self._lock:
            self.broken = self.broken or error
            for one in *self._queued, *self._maps.values():
                if isinstance(one, ExecutorMap):
                    one.broken = error
        self.cancel(running=True, error=error)

    def cancel(self, *, running: bool, error: Exception | None = None) -> None:
        """With `error`, the queued futures fail with that."""
        with self._lock:
            if self._spare and not running:
                self._follow_slots()
            queued = [*self._spare.values(), *self._queued]
            self._spare.clear()
            self._queued.clear()
            self.submit_more = bool
            begun = [future._work for future in self._running.values()] if running else []
            self._unfinished -= len(queued)
            for one in queued:
                if isinstance(one, ExecutorMap):
                    self._admit(one)
            for mapping in self._maps.values():
                mapping.cancel(running=running)
                self._poll(mapping)
            self.expect_more(False)
            self._changed.notify_all()
        for work in begun:
            if isinstance(work, SubmittedCall):
                work.execution.cancel()
        for future in queued:
            if isinstance(future, Future):
                future._drop(error)

    def start_if_due(self, future: Future) -> None:
        """Mark the future of a spare call as running if the call has ended, or may have a slot."""
        if future._number not in self._spare:
            return
        with self._lock:
            self._follow_slots()
            if isinstance(work := future._work, SubmittedCall) and work.execution.done():
                self._start_spare(future._number)

    def unfinished_calls(self) -> int:
        """Those of maps count too. It takes no lock, so any pool's thread may ask."""
        return self._unfinished + sum(sum(one.run.counts()[1:]) for one in list(self._busy))

    def has_surplus(self) -> bool:
        """Whether there are more unfinished calls than the present slots need."""
        return self._unfinished > self.window.limit

    def is_starved(self) -> bool:
        """Whether too few calls are in flight to hide the latency to the cluster."""
        return self.window.is_far and self._unfinished < self.window.limit

    def in_flight_factor(self) -> float:
        return self.window.in_flight_factor(self._unfinished)

    def expect_more(self, is_open_ended: bool) -> None:
        """Set whether an unknown number of calls is still to be submitted."""
        with self._lock:
            self._is_open_ended = is_open_ended
            self._send()

    def wake(self) -> None:
        """Make `wait` check its condition again."""
        with self._lock:
            self._watch.give(next(self._numbers))
            self._changed.notify_all()

    def release(self) -> None:
        """Let the background thread exit now if it is idle."""
        self._watch.give(0)

    def wait_and_complete(self, future: Future, timeout: float | None) -> Outcome | None:
        """Wait for the call behind `future`, and complete the future on the current thread.

        That is faster than waiting for the pool's background thread to complete it.
        """
        sent = future._work
        outcome = None
        if future._number not in self._running:
            return None
        if not isinstance(sent, SubmittedCall) or not self._watch.remove(future._number):
            return None
        try:
            outcome = sent.wait(timeout)
        finally:
            if outcome is None:
                self._watch.add(future._number, sent.execution)
            else:
                try:
                    self._complete(future, outcome)
                finally:
                    self._make_room([(future._number, outcome.seconds)])
        return outcome

    def _send(self) -> None:
        while self._spare and self._has_room():
            self._start_spare(next(iter(self._spare)))
        while self._queued and self._has_room_for(self._queued[0]) and self._may_send_next():
            future = self._queued.popleft()
            if isinstance(future, ExecutorMap):
                self._unfinished -= 1
                future.run.pause(False)
                self._admit(future)
                self._poll(future)
            elif self._start(future):
                self._send_future(future)
        if self._plan is not None:
            self._plan.set(None if self._is_open_ended else len(self._queued))

    def _start(self, future: Future) -> bool:
        """Mark a future as running. Returns False if it was cancelled."""
        if not future.set_running_or_notify_cancel():
            self._unfinished -= 1
            return False
        self._running[future._number] = future
        return True

    def _start_spare(self, number: int) -> None:
        if future := self._spare.pop(number, None):
            self._start(future)

    def _send_future(self, future: Future) -> None:
        try:
            future._work = self._send_call(future._name, future._work)
        finally:
            self._watch_future(future)

    def _watch_future(self, future: Future) -> None:
        if isinstance(work := future._work, SubmittedCall):
            self._watch.add(future._number, work.execution)
        else:
            self._watch.give(future._number)

    def _send_call(self, name: str, work: _CallState) -> _CallState:
        if not isinstance(work, PackedCall):
            return work
        try:
            sent = self.caller.send(native_function(name, None), work)
        except Exception as error:
            return error

        # Each kind of pool has its own rule for the end of the program.
        if not self._in_task:
            sent.execution.abandon()
        return sent

    def _collect(self) -> None:
        while True:
            is_idle = not self._step_and_grow(IDLE_SECONDS)
            with self._lock:
                if is_idle and not self._unfinished and not self._busy:
                    self._has_thread = False
                    return
                if self._queued:
                    self._follow_slots()

    def _follow_slots(self) -> None:
        """Use the slots of workers that have joined. A task cannot see those."""
        if not self._in_task:
            self.window.resize(_session.slots_now() or self.window.slots)
        self._send()

    def _step_and_grow(self, timeout: float | None) -> bool:
        """Like `_step`, but meanwhile send calls for workers that have joined, or may yet join."""
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        while self._may_grow and (self._queued or self._spare or self._busy or self._is_open_ended):
            if time.monotonic() >= self.window.growth_check_at:
                self._check_growth()
            self._is_sending_spare = self._is_sending_spare and not self._send_spare()
            until = 0 if self._is_sending_spare else min(deadline, self.window.growth_check_at)
            if self._step(max(until - time.monotonic(), 0)):
                return True
            if time.monotonic() >= deadline:
                return False
        self.window.spare_limit = 0
        return self._step(max(deadline - time.monotonic(), 0))

    def _check_growth(self) -> None:
        # The time limits count from when a call is sent, so sending it early could make it fail.
        has_limit = self.caller.deadline or self.caller.queue_timeout
        self.window.grow(
            time.monotonic(), may_send_early=not has_limit, follows_slots=not self._in_task
        )
        self._is_sending_spare = True
        with self._lock:
            self._follow_slots()
            for mapping in self._busy:
                self._watch.give(mapping.number)
        if self.on_waiting:
            self.on_waiting(self)

    def _send_spare(self) -> bool:
        """Send calls up to the limits on spare calls. Returns False if time has run out first."""
        until = time.monotonic() + SPARE_SEND_SECONDS
        with self._lock:
            calls = sum(future._calls for future in self._spare.values())
            size = sum(future._bytes for future in self._spare.values())
        while time.monotonic() < until:
            with self._lock:
                self._send()
                sent = len(self._running) + len(self._spare)
                if not (self._has_room() or self.window.has_room_for_spare(sent, calls, size)):
                    return True
                if self._queued:
                    future = self._queued[0]
                    if not (isinstance(future, Future) and self._may_send_next()):
                        return True
                    self._queued.popleft()
                    if future.cancelled():
                        self._start(future)
                        continue
                    self._spare[future._number] = future
                    self._send_future(future)
                    future._withdraw_if_cancelled()
                    calls += future._calls
                    size += future._bytes
                    continue
            # The lock is not held here, because joblib takes its own lock first.
            if not self.submit_more():
                return True
        return False

    def _step(self, timeout: float | None) -> bool:
        """Complete the next futures that finish. Returns whether there were any."""
        numbers = [number for number in self._watch.wait(timeout) if number]
        _user_code.thread.serves = self.line
        # If this thread took the lock for each future, it would take turns with one that submits.
        completed: list[tuple[int, float]] = []
        try:
            for number in numbers:
                if not completed:
                    refill_at = time.monotonic() + REFILL_SECONDS
                if number not in self._running:
                    self._make_room(completed)
                    # This also waits for a thread that is just moving the future to `_running`.
                    with self._lock:
                        self._start_spare(number)
                if (future := self._running.get(number)) is None:
                    self._step_map(number)
                elif outcome := self._outcome_of(future):
                    completed.append((number, outcome.seconds))
                    self._complete(future, outcome)
                    if time.monotonic() > refill_at:
                        self._make_room(completed)
        finally:
            self._make_room(completed)
        return bool(numbers)

    def _outcome_of(self, future: Future) -> Outcome | None:
        """Read the outcome of a call that has ended. Returns None if it was submitted again."""
        work = future._work
        try:
            if not isinstance(work, SubmittedCall):
                raise work if isinstance(work, Exception) else futures.CancelledError()
            if (outcome := work.wait(None, return_on_resubmit=True)) is None:
                self._watch.add(future._number, work.execution)
        except BaseException as error:
            return Outcome(error=error)
        return outcome

    def _step_map(self, number: int) -> None:
        if (mapping := self._maps.get(number)) is None:
            return
        for error in mapping.step():
            self._note_failure(error)
        with self._lock:
            if mapping.is_feeding or any(mapping.run.counts()[1:]):
                self._busy.add(mapping)
                mapping.run.notify(self._watch, number)
            else:
                self._busy.discard(mapping)
                if mapping.is_complete:
                    del self._maps[number]
            # Like a future, a map counts until its callbacks have returned.
            self._unfinished += 1
            self._send()
        try:
            mapping.report(is_over=number not in self._maps)
        finally:
            with self._lock:
                self._unfinished -= 1
                self._changed.notify_all()

    def _complete(self, future: Future, outcome: Outcome) -> None:
        error = outcome.error
        future._work = None
        self.last_call_seconds = outcome.seconds or self.last_call_seconds
        if error is None:
            future.set_result(outcome.value)
            return

        self._note_failure(error)
        if isinstance(error, TaskCancelledError):
            error = self.broken or error
        # joblib's backend has a pool too, but joblib raises the first failure itself.
        if self in executor_pools:
            future._unread = Unread(self.token)
            future._unread.add(error)
        future.set_exception(error)

    def _note_failure(self, error: BaseException) -> None:
        if isinstance(error, InitializerError):
            self.broken = error
        # A timeout, a cancellation or a crash has ended the process, which the program now knows.
        if isinstance(error, TaskError):
            _output.expect_new_process(self.id)

    def _make_room(self, completed: list[tuple[int, float]]) -> None:
        """Take the numbers and run times of completed futures, and send calls in their place."""
        if not completed:
            return
        self.window.last_ended_at = time.monotonic()
        with self._lock:
            is_limited = self._queued or self._spare or self.window.is_far
            for number, seconds in completed:
                future = self._running.pop(number)
                if seconds and is_limited:
                    self.window.adapt(future._name, seconds)
            self._unfinished -= len(completed)
            if not self._unfinished:
                self.window.expect("")
            completed.clear()
            if self._queued or self._spare:
                self._send()
            self._changed.notify_all()
