"""Provides `Pending`, a result of a cached `async def` that works with or without `await`.

Inside an event loop, code written for joblib uses `await cached.call(x)`, while code written for
allhands 0.1.0 omits the `await`. To support both, `call` and `call_and_shelve` return a `Pending`.
"""

import operator
import pickle
import sys
from collections.abc import Callable, Coroutine, Generator
from contextlib import suppress
from functools import cached_property
from typing import Any

from allhands._serialize._pickling import dumps


class Pending(Coroutine[Any, Any, Any]):
    """A call of a cached `async def`. Await it, or use it directly as a proxy for its result.

    Without `await`, the function runs when this object is first used or is garbage-collected. The
    event loop is blocked meanwhile, so a function that needs that loop must be awaited.
    """

    def __init__(
        self, run_async: Callable[..., Any], run_blocking: Callable[..., Any], *arguments: Any
    ) -> None:
        self._run_async = run_async
        self._run_blocking = run_blocking
        self._arguments = arguments
        self._has_started = False
        self._values: list[Any] = []
        self._pickled = _pickled(arguments)

    @cached_property
    def _coroutine(self) -> Any:
        self._has_started = True
        self._pickled = None
        return self._run_async(*self._arguments)

    @property
    def value(self) -> Any:
        if not self._values:
            self._has_started = True
            # The program may have changed the arguments since the call.
            if self._pickled and self._pickled != _pickled(self._arguments):
                self._arguments = pickle.loads(self._pickled)
            self._values.append(self._run_blocking(*self._arguments))
            self._arguments = ()
            self._pickled = None
        return self._values[0]

    def __await__(self) -> Generator[Any, Any, Any]:
        return (yield from self._coroutine.__await__())

    def send(self, value: Any, /) -> Any:
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()

    def __del__(self) -> None:
        if not self._has_started and not sys.is_finalizing():
            _ = self.value

    def __reduce__(self) -> Any:
        return operator.getitem, ([self.value], 0)

    def __repr__(self) -> str:
        return repr(vars(self).get("_coroutine") or self.value)


class PendingPair(Pending):
    def __getitem__(self, index: Any) -> Any:
        return self.value[index]

    def __len__(self) -> int:
        return 2


def _pickled(value: object) -> bytes | None:
    with suppress(Exception):
        return dumps(value)
    return None
