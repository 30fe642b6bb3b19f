"""`allhands.context()`: the running task's view of itself."""

import time
from typing import NamedTuple

from allhands import _native, _session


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
    idempotency_key: the same in every run of this task, and in no other task.
    deadline: the `time.monotonic()` at which its timeout or deadline ends it, if it has one.
    """

    def __init__(self) -> None:
        self._native = _native.Context()
        self.task, self.attempt, self.job, self.idempotency_key = _Ids(*self._native.ids() or ())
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
        self._native.cancel_group(name)

    def cancel_job(self, reason: str = "a task has cancelled its job") -> None:
        """Cancel all unfinished calls of this job, and those that it makes later."""
        self._native.cancel_job(reason)


def context() -> Context:
    """The context of the task that runs on this thread."""
    return Context()


def cancel_group(name: str) -> None:
    """Cancel the unfinished calls with the policy `group=name`. Later ones run as usual."""
    task = Context()
    if task.task is None:
        _session.session()
        _native.cancel_group(name)
    else:
        task.cancel_group(name)
