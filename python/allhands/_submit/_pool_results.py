"""What the methods of `allhands.Pool` return. The pool's thread fills these in."""

import logging
import multiprocessing.pool
import pickle
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures._base import FINISHED
from functools import reduce
from operator import iconcat
from typing import Any, Generic, Self, TypeAlias, TypeVar

from allhands import _native
from allhands._errors import RemoteTraceback, TaskCancelledError
from allhands._serialize._pickling import is_result_pickling_error
from allhands._submit._condition import LazyCondition
from allhands._submit._pool import Future
from allhands._submit._unread import Unread

T = TypeVar("T")

Callback: TypeAlias = Callable[[Any], object] | None
Outcomes: TypeAlias = list[tuple[int, Any, BaseException | None]]

# The stubs of the standard library lack these.
_MaybeEncodingError: type[Exception] = vars(multiprocessing.pool)["MaybeEncodingError"]
_RemoteTraceback: type[Exception] = vars(multiprocessing.pool)["RemoteTraceback"]


def terminated() -> TaskCancelledError:
    return TaskCancelledError(
        "the Pool was terminated before this result arrived. Leaving a `with` block does that, so "
        "get the result inside it, or call `close()` and `join()` there"
    )


def _as_standard(error: BaseException) -> BaseException:
    """Return the error that the standard pool raises in place of an `Executor`'s."""
    cause = error.__cause__
    is_unpicklable = type(error) is pickle.PicklingError
    if isinstance(cause, RemoteTraceback):
        if is_unpicklable and is_result_pickling_error(error):
            return _MaybeEncodingError(error, "the result")
        error.__cause__ = _RemoteTraceback(str(cause))
    elif is_unpicklable and cause is not None:
        cause.add_note(str(error))
        return cause
    return error


class AsyncResult(multiprocessing.pool.AsyncResult, Generic[T]):  # type: ignore[type-arg]
    """The result of `apply_async`. `is_terminated` tells whether its pool is."""

    def __init__(
        self, is_terminated: Callable[[], bool], callback: Callback, error_callback: Callback
    ) -> None:
        self._is_terminated = is_terminated
        self._callbacks = callback, error_callback
        self._is_ready = False
        self._changed = LazyCondition()
        self._value: Any = None
        self._error: BaseException | None = None
        self._unread = Unread()

    def ready(self) -> bool:
        return self._is_ready

    def successful(self) -> bool:
        if not self.ready():
            raise ValueError(f"{self!r} not ready")
        return self._error is None

    def wait(self, timeout: float | None = None) -> None:
        _native.end_burst()
        with self._changed:
            if not self._is_ready:
                self._changed.wait(timeout)

    def get(self, timeout: float | None = None) -> T:
        self.wait(timeout)
        if not self._is_ready:
            raise multiprocessing.TimeoutError
        if self._error is not None:
            self._unread.mark_read()
            raise self._error
        value: T = self._value
        return value

    def _on_done(self, future: Future) -> None:
        self._unread = future._unread or self._unread
        # Its methods would mark a failure as read, and take this for the program's waiting.
        error = future._exception if future._state == FINISHED else terminated()
        self._finish(future._result, error)

    def _finish(self, value: object, error: BaseException | None) -> None:
        self._value = value
        self._error = None if error is None else _as_standard(error)
        callback = self._callbacks[error is not None]
        try:
            if self._is_terminated():
                self._error = terminated()
            elif callback is not None:
                self._unread.mark_read()
                callback(value if error is None else self._error)
        except BaseException:
            # The pool's thread must go on, or other results would never arrive.
            logging.getLogger("allhands").exception("exception in a callback of a Pool")

        with self._changed:
            self._is_ready = True
            self._changed.notify_all()


class MapResult(AsyncResult[list[T]]):
    """The result of `map_async`. It is ready when all chunks have ended, even if one has failed."""

    def __init__(self, *arguments: Any, chunk_count: int, is_chunked: bool) -> None:
        super().__init__(*arguments)
        self._is_chunked = is_chunked
        self._chunks: list[Any] = [None] * chunk_count
        #: Programs read this attribute of the standard pool to show their progress.
        self._number_left = chunk_count

    def _on_outcomes(self, outcomes: Outcomes) -> None:
        for position, value, error in outcomes:
            self._chunks[position] = value
            self._error = error if self._error is None else self._error
        self._number_left -= len(outcomes)

    def _on_end(self, error: BaseException | None) -> None:
        chunks, self._chunks = self._chunks, []
        if self._error is not None:
            self._finish(None, self._error)
        elif self._number_left:
            self._finish(None, error or TaskCancelledError("the Pool's calls were cancelled"))
        else:
            self._finish(reduce(iconcat, chunks, []) if self._is_chunked else chunks, None)


class ResultIterator(Generic[T]):
    """The results of `imap`. It raises a failed chunk's exception, and then goes on."""

    def __init__(
        self,
        is_terminated: Callable[[], bool],
        unread: Unread,
        *,
        is_ordered: bool,
        is_chunked: bool,
    ) -> None:
        self._is_terminated = is_terminated
        self._unread = unread
        self._is_ordered = is_ordered
        self._is_chunked = is_chunked
        self._changed = threading.Condition()
        #: The chunks that have not been read, by their turn, and the rest of the last one that has.
        self._chunks: dict[int, tuple[Any, BaseException | None]] = {}
        self._values: deque[T] = deque()
        self._sent = self._arrived = self._read = 0
        self._is_input_exhausted = self._has_ended = False
        #: Is raised after the last result. It may come from the input.
        self._last_error: BaseException | None = None

    def __iter__(self) -> Self:
        return self

    def next(self, timeout: float | None = None) -> T:
        with self._changed:
            if not self._changed.wait_for(self._may_read, timeout):
                raise multiprocessing.TimeoutError
            if not self._values:
                self._read_chunk()
            return self._values.popleft()

    __next__ = next

    def _may_read(self) -> bool:
        return bool(self._values) or self._read in self._chunks or self._has_ended

    def _read_chunk(self) -> None:
        if self._read not in self._chunks:
            error, self._last_error = self._last_error, None
            self._unread.mark_read()
            raise error or StopIteration
        value, error = self._chunks.pop(self._read)
        self._read += 1
        if isinstance(error, StopIteration):
            raise RuntimeError("the function raised StopIteration") from error
        if error is not None:
            self._unread.mark_read()
            raise _as_standard(error)
        self._values += value if self._is_chunked else [value]

    def _wait_for_room(self, unfinished_max: int) -> bool:
        """Wait until at most so many chunks are unfinished. Return whether more are wanted."""
        with self._changed:
            self._changed.wait_for(
                lambda: self._sent - self._arrived <= unfinished_max or self._has_ended
            )
            return not (self._has_ended or self._is_input_exhausted)

    def _on_outcomes(self, outcomes: Outcomes) -> None:
        with self._changed:
            for position, value, error in [] if self._is_terminated() else outcomes:
                self._chunks[position if self._is_ordered else self._arrived] = value, error
                self._arrived += 1
            self._changed.notify_all()

    def _on_end(self, error: BaseException | None) -> None:
        with self._changed:
            is_complete = self._is_input_exhausted and self._arrived == self._sent
            if not (is_complete or self._has_ended):
                error = terminated() if self._is_terminated() else error
                self._last_error = error or TaskCancelledError("the Pool's calls were cancelled")
            self._has_ended = True
            self._changed.notify_all()
