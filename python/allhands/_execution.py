"""Handles on tasks."""

import time
from collections.abc import Generator, Iterable, Iterator
from concurrent import futures
from contextlib import suppress
from typing import Any, Generic, NamedTuple, TypeVar

from allhands import _coroutines, _native
from allhands._calls import Outcome, Sent

T = TypeVar("T", covariant=True)


class Execution(Generic[T]):
    """A call that was submitted. It may be anywhere in the arguments or the result of another."""

    def __init__(self, handle: _native.Execution) -> None:
        self._handle = handle
        self._ended: Outcome | None = None

    def __reduce__(self) -> Any:
        return Execution, (self._handle,)

    def __await__(self) -> Generator[Any, None, T]:
        """Like `result`, without blocking the event loop. To cancel the wait cancels no task."""
        if self._ended is None:
            yield from _coroutines.ended(self._handle).__await__()
        return self.result()

    def __repr__(self) -> str:
        return f"Execution({self.id})"

    @property
    def id(self) -> str:
        """Its task, as `allhands job` prints it."""
        return self._handle.id()

    def result(self, timeout: float | None = None) -> T:
        """Wait for its value, or raise its exception. A task has no slot while it waits.

        After `timeout` seconds `TimeoutError` is raised, and the execution goes on.
        """
        value: T = self._wait(timeout).get()
        return value

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """Like `result`, but returns its exception, or `None` if it has a value."""
        return self._wait(timeout).error

    def _wait(self, timeout: float | None) -> Outcome:
        if self._ended is None:
            self._ended = Sent(self._handle).wait(timeout)
        if self._ended is None:
            raise TimeoutError(f"execution {self.id} has not ended within {timeout} s")
        return self._ended

    def done(self) -> bool:
        """Whether it has ended, in whatever way."""
        return self._handle.done()

    def cancel(self) -> bool:
        """Cancel the task and its children, even if they are running. False if it had ended."""
        return self._handle.cancel()


class Waited(NamedTuple):
    done: set[Execution[Any]]
    not_done: set[Execution[Any]]


def wait(
    executions: Iterable[Execution[Any]],
    timeout: float | None = None,
    return_when: str = futures.ALL_COMPLETED,
) -> Waited:
    """Like `concurrent.futures.wait`, whose constants `return_when` takes."""
    conditions = futures.ALL_COMPLETED, futures.FIRST_COMPLETED, futures.FIRST_EXCEPTION
    if return_when not in conditions:
        raise ValueError(f"return_when must be one of {conditions}, not {return_when!r}")
    given, done = set(executions), set()
    with suppress(TimeoutError):
        for one in as_completed(given, timeout):
            done.add(one)
            if return_when == futures.FIRST_COMPLETED or (
                return_when == futures.FIRST_EXCEPTION and one.exception() is not None
            ):
                break
    done |= {one for one in given - done if one.done()}
    return Waited(done, given - done)


def as_completed(
    executions: Iterable[Execution[T]], timeout: float | None = None
) -> Iterator[Execution[T]]:
    """The executions as they end. `TimeoutError` if not all have after `timeout` seconds."""
    deadline = None if timeout is None else time.monotonic() + timeout
    left, watch = dict(enumerate(executions)), _native.Watch()
    for number, execution in left.items():
        if not isinstance(execution, Execution):
            raise TypeError(f"{execution!r} is no Execution; futures have concurrent.futures.wait")
        watch.add(number, execution._handle)
    while left:
        ended = watch.wait(None if deadline is None else deadline - time.monotonic())
        if not ended:
            raise TimeoutError(f"{len(left)} executions have not ended within {timeout} s")
        yield from map(left.pop, ended)
