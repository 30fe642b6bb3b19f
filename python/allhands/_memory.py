"""`joblib.Memory` on the cluster's cache. A result that is not there is computed by a task."""

import functools
import inspect
import os
import time
from collections.abc import Callable, Iterable
from datetime import timedelta
from typing import Any, Generic, ParamSpec, TypeAlias, TypeVar, overload

from allhands import _cache, _native, _session
from allhands._calls import Call, Caller
from allhands._units import seconds, size_in_bytes
from allhands._wrapper import Wrapper, names_of

P = ParamSpec("P")
T = TypeVar("T")

#: Says by "time" and "duration" of a result whether it is still good.
Validation: TypeAlias = Callable[[dict[str, Any]], bool]


def expires_after(*args: float, **kwargs: float) -> Validation:
    """A `cache_validation_callback` for results up to an age. The arguments are `timedelta`'s."""
    age = timedelta(*args, **kwargs).total_seconds()
    return lambda metadata: bool(time.time() - metadata["time"] < age)


class MemorizedResult(Generic[T]):
    """A reference to a result in the cache."""

    def __init__(self, caching: _cache.Caching | None, key: str, value: Any = None) -> None:
        self._caching, self._key, self._value = caching, key, value

    def get(self) -> T:
        """The result. `KeyError` if the cache does not have it any more."""
        value: T = self._value
        if self._caching is not None:
            # Equal calls would share its exception, but none waits for a call that has a delay.
            value = _ask(self._caching, self._key, (_gone, (self._caching.name,), {}), delay=0.001)[
                0
            ]
        return value

    def clear(self) -> None:
        self._value = None
        if self._caching is not None:
            _session.session()
            self._caching.function().forget(self._key)


class MemorizedFunc(Wrapper, Generic[P, T]):
    """A function whose results are cached."""

    def __init__(
        self,
        function: Callable[P, T],
        namespace: str | None,
        ignore: Iterable[str],
        is_good: Validation | None,
    ) -> None:
        super().__init__(function)
        ignored = names_of(function, "ignore", ignore)
        self._caching = (
            None if namespace is None else _cache.Caching("memory", function, namespace, ignored)
        )
        self._is_good = is_good

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> T:
        get: Any = self._get_async if inspect.iscoroutinefunction(self.func) else self._get
        value: T = get(args, kwargs)
        return value

    def call(self, /, *args: P.args, **kwargs: P.kwargs) -> tuple[T, dict[str, Any]]:
        """Compute the result anew, and cache it; with its metadata."""
        if self._caching is None or not _session.can_call():
            return self.func(*args, **kwargs), {}
        key = self._caching.key(self.func, args, kwargs)
        return _ask(self._caching, key, (_compute, (self, args, kwargs, b""), {}), refresh=True)[:2]

    def call_and_shelve(self, /, *args: P.args, **kwargs: P.kwargs) -> MemorizedResult[T]:
        value = self._get(args, kwargs)
        if self._caching is None or not _session.can_call() or not _cache.is_usable():
            return MemorizedResult(None, "", value)
        return MemorizedResult(self._caching, self._caching.key(self.func, args, kwargs))

    def check_call_in_cache(self, /, *args: P.args, **kwargs: P.kwargs) -> bool:
        if self._caching is None:
            return False
        _session.session()
        found = self._caching.function().find(self._caching.key(self.func, args, kwargs))
        if found is None or self._is_good is None:
            return found is not None
        return self._is_good({"time": time.time() - found[0], "duration": found[1]})

    def clear(self, warn: bool = True) -> None:
        """Remove the results of all versions of this function."""
        if self._caching is not None:
            _reduce(self._caching.namespace, self._caching.name, 0)

    def _get(self, args: Any, kwargs: Any) -> Any:
        if self._caching is None or not _session.can_call():
            return self.func(*args, **kwargs)
        # By this mark a result that was computed for this very call is known. It is not validated.
        mark = os.urandom(8) if self._is_good else b""
        key = self._caching.key(self.func, args, kwargs)
        value, metadata, made_for = _ask(
            self._caching, key, (_compute, (self, args, kwargs, mark), {})
        )
        if self._is_good is None or made_for == mark or self._is_good(metadata):
            return value
        return self.call(*args, **kwargs)[0]

    async def _get_async(self, args: Any, kwargs: Any) -> Any:
        import asyncio

        if self._caching is None or not _session.can_call():
            return await self.func(*args, **kwargs)
        if _session.in_task():
            return self._get(args, kwargs)
        return await asyncio.to_thread(self._get, args, kwargs)


class Memory:
    """Takes the place of `joblib.Memory`.

    `location` is a namespace of the cluster's cache, and `None` turns caching off. The other
    arguments are joblib's and have no effect: long arrays always come as copies on write.
    """

    def __init__(
        self,
        location: str | os.PathLike[str] | None = "memory",
        backend: str = "local",
        mmap_mode: str | None = None,
        compress: object = False,
        verbose: int = 1,
        backend_options: object = None,
    ) -> None:
        self.location = None if location is None else os.path.normpath(location)

    def __repr__(self) -> str:
        return f"Memory(location={self.location!r})"

    @overload
    def cache(
        self,
        func: Callable[P, T],
        ignore: Iterable[str] | None = None,
        verbose: int | None = None,
        mmap_mode: object = False,
        cache_validation_callback: Validation | None = None,
    ) -> MemorizedFunc[P, T]: ...
    @overload
    def cache(
        self,
        func: None = None,
        ignore: Iterable[str] | None = None,
        verbose: int | None = None,
        mmap_mode: object = False,
        cache_validation_callback: Validation | None = None,
    ) -> Callable[[Callable[P, T]], MemorizedFunc[P, T]]: ...
    def cache(
        self,
        func: Any = None,
        ignore: Iterable[str] | None = None,
        verbose: int | None = None,
        mmap_mode: object = False,
        cache_validation_callback: Validation | None = None,
    ) -> Any:
        """Cache the results of `func`, by its source and its arguments except `ignore`."""
        if func is None:
            return functools.partial(
                self.cache, ignore=ignore, cache_validation_callback=cache_validation_callback
            )
        if isinstance(func, MemorizedFunc):
            func = func.func
        return MemorizedFunc(func, self.location, ignore or (), cache_validation_callback)

    def eval(self, func: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self.cache(func)(*args, **kwargs)

    def clear(self, warn: bool = True) -> None:
        self.reduce_size(items_limit=0)

    def reduce_size(
        self,
        bytes_limit: int | str | None = None,
        items_limit: int | None = None,
        age_limit: timedelta | None = None,
    ) -> None:
        """Remove results until the limits hold, those first that were used longest ago."""
        if self.location is not None:
            age_ms = None if age_limit is None else int(seconds("age_limit", age_limit) * 1000)
            _reduce(self.location, None, items_limit, size_in_bytes(bytes_limit), age_ms)


def _reduce(
    namespace: str,
    function: str | None,
    results: int | None,
    size: int | None = None,
    age_ms: int | None = None,
) -> None:
    _session.session()
    if _cache.is_usable():
        _native.reduce_cache(namespace, function, results, size, age_ms)


def _ask(
    caching: _cache.Caching, key: str, call: Call, **options: Any
) -> tuple[Any, dict[str, Any], bytes]:
    """What the cache has under `key`, or else what `call` returns."""
    caller = Caller(mmap_mode="c", **options)
    parcel = caller.pack(caching.name, call, is_cached=True)
    text = caller.text(caching.name, call[1][:3]) if call[0] is _compute else caching.name
    value, metadata, mark = caller.send(caching.function(), parcel, text, key=key).result()
    return value, metadata, mark


def _compute(
    wrapper: Wrapper, args: Any, kwargs: Any, mark: bytes
) -> tuple[Any, dict[str, Any], bytes]:
    begun = time.perf_counter()
    value = wrapper.func(*args, **kwargs)
    if inspect.iscoroutine(value):
        import asyncio

        value = asyncio.run(value)
    return value, {"time": time.time(), "duration": time.perf_counter() - begun}, mark


def _gone(name: str) -> None:
    raise KeyError(f"the cache does not have this result of {name} any more")
