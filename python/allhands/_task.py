"""`@task`: functions whose calls are executions."""

import functools
import inspect
import sys
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Generic, ParamSpec, TypedDict, TypeVar, Unpack, overload

from allhands import _coroutines, _session
from allhands._cache import Caching
from allhands._calls import Caller, Packed, Sent, name_of, named
from allhands._entry import Entry
from allhands._errors import ClusterError
from allhands._execution import Execution
from allhands._pickling import pack
from allhands._sources import AUTORELOAD
from allhands._units import seconds, size_in_bytes
from allhands._wrapper import Wrapper, invoke, names_of, parameters

P = ParamSpec("P")
T = TypeVar("T")


@dataclass(frozen=True)
class Retries:
    """How often a task is run again after an exception or a timeout; `None` is for ever.

    The pause doubles from the first number of `backoff` to the second, in seconds. `when` are the
    exceptions that are tried again, or a function that says it of one.
    """

    limit: int | None = None
    backoff: tuple[float, float] = (0.1, 30)
    when: type[BaseException] | tuple[type[BaseException], ...] | Callable[[Any], bool] | None = (
        None
    )

    def _allows(self, error: BaseException) -> bool:
        if isinstance(self.when, type | tuple):
            return isinstance(error, self.when)
        return self.when is None or self.when(error)


@dataclass(frozen=True)
class Cache:
    """How results are cached. Only `params` count, if given; `version` replaces the source."""

    max_age: float | timedelta | None = None
    params: str | Iterable[str] | None = None
    namespace: str = ""
    version: str | int | None = None


class _Options(TypedDict, total=False):
    name: str
    wait: bool | str | Iterable[str]
    retries: int | Retries
    cache: bool | float | timedelta | Cache
    delay: float | timedelta
    timeout: float | timedelta
    resources: Mapping[str, int | str]


class Task(Wrapper, Generic[P, T]):
    """A function with `@task` on it."""

    def __init__(self, function: Callable[P, T], **options: Unpack[_Options]) -> None:
        super().__init__(function)
        if unknown := options.keys() - _Options.__annotations__:
            raise TypeError(
                f"a task has no option {unknown.pop()!r}, but {list(_Options.__annotations__)}"
            )
        self._name = options.get("name") or name_of(function)
        wait = options.get("wait", False)
        self._wait = wait if isinstance(wait, bool) else names_of(function, "wait", wait)
        cache = options.get("cache", False)
        self._caching = _caching(function, cache)
        self._namespace = cache.namespace if isinstance(cache, Cache) else ""
        retries = options.get("retries", 0)
        if not isinstance(retries, Retries):
            retries = Retries(None if retries is True else retries)
        limit = 2**32 - 2 if retries.limit is None else retries.limit
        if limit < 0:
            raise ValueError(f"retries must not be negative, and is {limit}")
        self._retry_when = retries._allows if retries.when else None
        self._policy: dict[str, Any] = {
            "may_share": inspect.iscoroutinefunction(function),
            "retries": (limit, *retries.backoff),
            "delay": seconds("delay", options.get("delay", 0)),
            "timeout": seconds("timeout", options.get("timeout", 0)),
        }
        if needs := dict(options.get("resources", {})):
            self._policy["resources"] = (
                needs.pop("cpus", 1),
                size_in_bytes(needs.pop("memory", 0)),
                needs,
            )

    def __repr__(self) -> str:
        return f"<task {self._name}>"

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Submit the call and wait for it. Ctrl-C cancels it."""
        value: T
        if self._is_being_imported():
            value = _coroutines.result(self.func(*args, **kwargs))
        else:
            value = self._send(args, kwargs).result()
        return value

    def submit(self, /, *args: P.args, **kwargs: P.kwargs) -> Execution[T]:
        """Submit the call and go on. It runs for as long as the program does."""
        if self._is_being_imported():
            raise ClusterError(
                f"{self._name} is submitted while its module is imported, and each of its tasks "
                "would import it again: call it directly, or submit it from a function"
            )
        return Execution(self._send(args, kwargs).execution)

    def _is_being_imported(self) -> bool:
        """Whether an executor imports its module just now."""
        spec = getattr(sys.modules.get(self.__module__), "__spec__", None)
        return _session.thread.is_loading and getattr(spec, "_initializing", False)

    def _autoreloaded(self) -> "Task[..., Any] | None":
        """`%autoreload` patches the functions that were imported by name, but no tasks."""
        if AUTORELOAD not in sys.modules or self.__module__ == "__main__":
            return None
        newer = getattr(sys.modules.get(self.__module__), getattr(self, "__qualname__", ""), None)
        if isinstance(newer, Task) and newer.func is not self.func:
            # `task(shop.price)` has options of its own.
            return None if isinstance(self.func, Task) else newer
        return None

    def _send(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Sent:
        if newer := self._autoreloaded():
            return newer._send(args, kwargs)
        caller = Caller(**self._policy)
        text = caller.text(self._name, (self.func, args, kwargs))

        def packed(function: Callable[..., Any], *first: object) -> Packed:
            call = function, (*first, self, *args), kwargs
            return caller.pack(self._name, call, retry_when=self._retry_when)

        call = packed(invoke)
        executions = call.parcel[2]
        awaited = executions if self._wait else []
        if awaited and isinstance(self._wait, list):
            given = parameters(self.func).bind(*args, **kwargs).arguments
            awaited = pack([given.get(name) for name in self._wait], caller.arrays)[2]
        # Nobody knows yet what an execution among the arguments will be.
        if self._caching is None or executions:
            return caller.send(named(self._name, None), call, text, awaited)
        key = self._caching.key(self.func, args, kwargs)
        if key.released is not None:
            call = packed(_recall_or_invoke, key.released)
        return caller.send(self._caching.function(self._namespace), call, text, key=key.digest)


def _recall_or_invoke(key: str, task: Task[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Release 0.1.0 may have the result under another key."""
    assert task._caching is not None
    entry = Entry(task._caching.function(task._namespace), task._caching.name, key)
    found = entry.read(entry.find())
    return task.func(*args, **kwargs) if found is None else found[0]


def _caching(
    function: Callable[..., Any], cache: bool | float | timedelta | Cache
) -> Caching | None:
    if not cache:
        return None
    if not isinstance(cache, Cache):
        cache = Cache(None if cache is True else cache)
    ignored = []
    if cache.params is not None:
        counted = names_of(function, "params", cache.params)
        ignored = [name for name in parameters(function).parameters if name not in counted]
    max_age = None if cache.max_age is None else seconds("max_age", cache.max_age)
    return Caching("task", function, ignored, cache.version, max_age)


@overload
def task(function: Callable[P, T], /, **options: Unpack[_Options]) -> Task[P, T]: ...
@overload
def task(**options: Unpack[_Options]) -> Callable[[Callable[P, T]], Task[P, T]]: ...
def task(function: Any = None, /, **options: Unpack[_Options]) -> Any:
    """Make a function one that runs on the cluster. Times are seconds or a `timedelta`.

    name: what the cluster shows it as.
    wait: it starts when the executions in all its arguments, or in the named ones, have ended.
    retries: how often it is run again after an exception or a timeout, or `Retries`.
    cache: `True`, the age up to which a result is used, or `Cache`.
    delay: it starts so long after its submit at the earliest.
    timeout: it is ended when it has run so long.
    resources: what it needs, like `{"cpus": 2, "memory": "4G", "gpu": 1}`.
    """
    return functools.partial(Task, **options) if function is None else Task(function, **options)
