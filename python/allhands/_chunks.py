"""Cuts the calls of a `Parallel` into chunks. Each chunk is one pickle and one task."""

import heapq
import math
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from time import perf_counter
from types import CoroutineType
from typing import Any, NamedTuple

from allhands import _coroutines
from allhands._calls import Call
from allhands._native import call_each, take_alike

#: How long a chunk should run: a hundred times what it costs.
SECONDS = 0.03
#: A chunk that has run for so long gives back the calls that it has not begun.
SECONDS_MAX = 0.25
#: Of the arguments or results of a chunk.
BYTES_MAX = 8 << 20
#: A longer chunk saves nothing, and keeps executors waiting while it is made.
CALLS_MAX = 8192
#: How many times longer a chunk may be than one that was measured.
GROWTH_MAX = 16


class Chunk(NamedTuple):
    #: The place of its first call in the input.
    start: int
    #: If there is one, each item is its only argument. Else each item is a call.
    function: Callable[..., Any] | None
    items: list[Any]

    def after(self, calls: int) -> "Chunk":
        return Chunk(self.start + calls, self.function, self.items[calls:])


class Chunker:
    """`size` is the number of calls in a chunk; without one it follows what they cost."""

    def __init__(self, calls: Iterable[Call], size: int | None, size_min: int) -> None:
        self._calls = iter(calls)
        self._is_fixed, self._size_min = size is not None, size_min
        self._size = size or size_min
        self._taken = 0
        self._input_seconds = 0.0
        self._returned: list[Chunk] = []

    def next(self) -> Chunk | None:
        if self._returned:
            chunk = heapq.heappop(self._returned)
            self.give_back(chunk.after(self._size))
            return chunk._replace(items=chunk.items[: self._size])
        begun = perf_counter()
        chunk = Chunk(self._taken, *_take(islice(self._calls, self._size)))
        if not chunk.items:
            return None
        self._taken += len(chunk.items)
        self._input_seconds = (perf_counter() - begun) / len(chunk.items)
        return chunk

    def give_back(self, chunk: Chunk) -> None:
        if chunk.items:
            heapq.heappush(self._returned, chunk)

    def measure(self, calls: int, seconds: float, bytes_each: float) -> None:
        if not self._is_fixed:
            by_time = SECONDS / max(seconds / calls, self._input_seconds, 1e-9)
            grown = max(calls * GROWTH_MAX, self._size)
            self._size = max(
                int(min(by_time, BYTES_MAX / bytes_each, grown, CALLS_MAX)), self._size_min
            )


def _take(calls: Iterator[Call]) -> tuple[Callable[..., Any] | None, list[Any]]:
    """Most calls are `f(x)`. To keep only `x` spares pickler and collector three objects."""
    items: list[Any] = []
    function, other = take_alike(calls, items)
    if other is None:
        return function, items
    return None, [*((function, (item,), {}) for item in items), other, *calls]


def _call(call: Call) -> Any:
    function, args, kwargs = call
    return function(*args, **kwargs)


def run(
    function: Callable[..., Any] | None, items: list[Any], threads: int, whole: bool
) -> list[Any]:
    """In an executor: the results of all items, or of the first ones if they take long."""
    call = _call if function is None else function
    if threads > 1:
        from concurrent.futures import ThreadPoolExecutor

        with ThreadPoolExecutor(threads) as pool:
            return list(pool.map(lambda item: _coroutines.result(call(item)), items))
    seconds = math.inf if whole else SECONDS_MAX
    return call_each(call, items, seconds, (CoroutineType, _coroutines.run))
