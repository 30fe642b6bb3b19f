"""Jobs that outlive their program."""

import os
import weakref
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any, NamedTuple, ParamSpec, Self, TypeVar

from allhands import _native, _session
from allhands._execution import Execution
from allhands._task import Task
from allhands._units import seconds

P = ParamSpec("P")
T = TypeVar("T")


class _OfJob(Execution[T]):
    """An execution of a detached job. Without a handle it attaches to the job when it is used."""

    def __init__(self, handle: _native.Execution, job_id: int, job: "Job | None") -> None:
        self._own: _native.Execution | None = handle
        self._id, self._job_id, self._job, self._ended = handle.id(), job_id, job, None

    @property
    def id(self) -> str:
        return self._id

    @property
    def _handle(self) -> _native.Execution:  # type: ignore[override]
        if self._own is None:
            self._job = job(self._job_id)
            self._own = self._job._job.execution(self._id)
        return self._own


class Detached:
    """A job whose calls go on when the program has ended. `allhands.detached` opens one."""

    def __init__(self, name: str, keep: float | timedelta) -> None:
        _session.session()
        self._job = _native.Detached(name, seconds("keep", keep))
        #: What `allhands.job` and the command `allhands` take.
        self.id = self._job.id
        self._executions: weakref.WeakSet[_OfJob[Any]] = weakref.WeakSet()

    def submit(
        self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> Execution[T]:
        """Submit a call. A function with `@task` keeps its options."""
        task = function if isinstance(function, Task) else Task(function)
        execution: _OfJob[T] = _OfJob(task._send(args, kwargs, self._job).execution, self.id, None)
        self._executions.add(execution)
        return execution

    def leave(self) -> int:
        """Wait until the cluster has all that the calls need. Returns the job's id."""
        self._job.leave()
        # Their handles would keep the job attached to this program.
        while self._executions:
            self._executions.pop()._own = None
        return self.id

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.leave()


class Progress(NamedTuple):
    ended: int
    failed: int
    total: int


class Job:
    """A detached job, as any later program sees it. `allhands.job` finds one."""

    def __init__(self, id: int) -> None:
        self._session = _session.session()
        self._job = _native.Job(id)
        self.id, self.name = id, self._job.name()

    def progress(self) -> Progress:
        """How many of its tasks have ended, have failed, and exist."""
        return Progress(*self._job.progress())

    def results(self) -> Iterator[Execution[Any]]:
        """The executions that its program has submitted, as they end."""
        return (_OfJob(one, self.id, self) for one in iter(self._job.results().next, None))

    def execution(self, id: str) -> Execution[Any]:
        """The execution with this `Execution.id`."""
        return _OfJob(self._job.execution(id), self.id, self)

    def cancel(self, reason: str = "a program has cancelled its job") -> None:
        """Cancel its unfinished calls."""
        self._job.cancel(reason)


def detached(name: str, keep: float | timedelta = timedelta(days=1)) -> Detached:
    """Open a job that outlives this program. Its results stay for `keep` after its end.

    This needs a real cluster. Use it in a `with`, or call `leave` before the program ends.
    """
    return Detached(name, keep)


#: A job has one client at a time, and a notebook may still hold an execution of an earlier cell.
_attached: weakref.WeakValueDictionary[int, Job] = weakref.WeakValueDictionary()
os.register_at_fork(after_in_child=_attached.clear)


def job(id: int) -> Job:
    """Attach to a detached job, to read its results. Only one program at a time can."""
    found = _attached.get(id)
    if found is None or found._session is not _session.session():
        found = _attached[id] = Job(id)
    return found
