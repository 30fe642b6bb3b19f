"""`allhands.context()`: the running task's view of itself."""

import time
from collections.abc import Iterable, Iterator
from typing import NamedTuple, TypeVar

from allhands import _native, _pool, _session

T = TypeVar("T")

#: By task: the place of the running call, if the task is a chunk of several.
_places: dict[str | None, int] = {}


class _Ids(NamedTuple):
    task: str | None = None
    attempt: str | None = None
    job: int | None = None
    key: str | None = None


class Context:
    """Any thread of the task may use it. Outside of a task its ids are `None`, and it does nothing.

    task: the task's id, as `allhands job` prints it.
    attempt: the id of this run of it.
    job: the number of its job.
    idempotency_key: the same in every run of this call, and in no other call.
    deadline: the `time.monotonic()` at which its timeout or deadline ends it, if it has one.
    """

    def __init__(self) -> None:
        self._native = _native.Context()
        self.task, self.attempt, self.job, self.idempotency_key = _Ids(*self._native.ids() or ())
        if place := _places.get(self.task):
            self.idempotency_key = f"{self.idempotency_key}-{place}"
        left = self._native.seconds_left()
        self.deadline = None if left is None else time.monotonic() + left

    def progress(self, done: int, total: int) -> None:
        """Report how far the task is. `allhands job ID` shows it."""
        self._native.progress(done, total)

    def cancelled(self) -> bool:
        """Whether the task was cancelled. It has a moment to end before its process is killed."""
        return self._native.is_cancelled()

    def cancel_group(self, name: str) -> None:
        """Cancel the unfinished calls of this job that have the policy `group=name`."""
        _pool.cancel_group(name)
        self._native.cancel_group(name)

    def cancel_job(self, reason: str = "a task has cancelled its job") -> None:
        """Cancel all unfinished calls of this job, and those that it makes later."""
        self._native.cancel_job(reason)


def context() -> Context:
    """The context of the task that runs on this thread."""
    return Context()


def one_by_one(calls: Iterable[T]) -> Iterator[T]:
    """The calls of a chunk, each with its own idempotency key while it runs."""
    task = Context().task
    try:
        for place, call in enumerate(calls):
            _places[task] = place
            yield call
    finally:
        _places.pop(task, None)


def cancel_group(name: str) -> None:
    """Cancel the unfinished calls with the policy `group=name`. Later ones run as usual."""
    task = Context()
    if task.task is None:
        _session.session()
        _pool.cancel_group(name)
        _native.cancel_group(name)
    else:
        task.cancel_group(name)
