"""Jobs that outlive their program."""

from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any, NamedTuple, ParamSpec, Self, TypeVar

from allhands import _native, _session
from allhands._execution import Execution
from allhands._task import Task
from allhands._units import seconds

P = ParamSpec("P")
T = TypeVar("T")


class Detached:
    """A job whose calls go on when the program has ended. `allhands.detached` opens one."""

    def __init__(self, name: str, keep: float | timedelta) -> None:
        _session.session()
        self._job = _native.Detached(name, seconds("keep", keep))
        #: What `allhands.job` and the command `allhands` take.
        self.id = self._job.id

    def submit(
        self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> Execution[T]:
        """Submit a call. A function with `@task` keeps its options."""
        task = function if isinstance(function, Task) else Task(function)
        return Execution(task._send(args, kwargs, self._job).execution)

    def leave(self) -> int:
        """Wait until the cluster has all that the calls need. Returns the job's id."""
        self._job.leave()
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
        _session.session()
        self._job = _native.Job(id)
        self.id, self.name = id, self._job.name()

    def progress(self) -> Progress:
        """How many of its tasks have ended, have failed, and exist."""
        return Progress(*self._job.progress())

    def results(self) -> Iterator[Execution[Any]]:
        """The executions that its program has submitted, as they end."""
        return map(Execution, iter(self._job.results().next, None))

    def execution(self, id: str) -> Execution[Any]:
        """The execution with this `Execution.id`."""
        return Execution(self._job.execution(id))

    def cancel(self, reason: str = "a program has cancelled its job") -> None:
        """Cancel its unfinished calls."""
        self._job.cancel(reason)


def detached(name: str, keep: float | timedelta = timedelta(days=1)) -> Detached:
    """Open a job that outlives this program. Its results stay for `keep` after its end.

    This needs a real cluster. Use it in a `with`, or call `leave` before the program ends.
    """
    return Detached(name, keep)


def job(id: int) -> Job:
    """Attach to a detached job, to read its results."""
    return Job(id)
