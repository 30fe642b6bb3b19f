"""`@task`, which makes a function run on the cluster."""

import functools
import inspect
import sys
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import datetime, timedelta
from types import BuiltinFunctionType, FunctionType
from typing import Any, Generic, ParamSpec, TypeVar, Unpack, overload

from allhands import _native, _policy
from allhands._caching import _fallback_keys
from allhands._caching._cache import Address, Caching, KeyedCall, is_usable
from allhands._errors import ClusterError
from allhands._execution import Execution
from allhands._serialize import _script
from allhands._serialize._pickling import pack
from allhands._shipping._sources import AUTORELOAD
from allhands._submit import _coroutines, _ending, _session
from allhands._submit._calls import Caller, SubmittedCall, name_of, native_function
from allhands._submit._task_callers import give_back, take_caller
from allhands._units import seconds
from allhands._worker import _nesting
from allhands._wrapper import Applied, Wrapper, invoke, names_of, parameters

P = ParamSpec("P")
T = TypeVar("T")


@dataclass(frozen=True)
class Cache:
    """Settings for caching the results of a task: `@task(cache=Cache(...))`.

    Parameters
    ----------
    max_age : float or timedelta, optional
        Recompute results that are older than this, in seconds. By default they never expire.
    params : str or iterable of str, optional
        The parameters that form the cache key. The default is all of them.
    namespace : str
        Keeps these results apart from those in other namespaces. An admin can open a namespace to
        a team, whose members then use each other's results.
    version : str or int, optional
        Stands for the function's code, with the helpers, globals and packages that it uses. Edits
        and upgrades then keep the cached results, until you change the version.

    Examples
    --------
    >>> import random, allhands
    >>> @allhands.task(cache=allhands.Cache(max_age=3600, params=["currency"]))
    ... def rate(currency, verbose=False):
    ...     return random.random()
    >>> rate("EUR") == rate("EUR", verbose=True)
    True
    """

    max_age: float | timedelta | None = None
    params: str | Iterable[str] | None = None
    namespace: str = ""
    version: str | int | None = None


class _Options(_policy.Policy, total=False):
    name: str
    wait: bool | str | Iterable[str]
    cache: bool | float | timedelta | Cache
    delay: float | timedelta
    start_at: datetime | None
    defer: str | None


class Task(Wrapper, Generic[P, T]):
    """A function that runs on the cluster. The decorator `allhands.task` creates it.

    Parameters
    ----------
    function : callable
        The function to run.
    **options
        The options of `allhands.task`.

    Attributes
    ----------
    func : callable
        The undecorated function, which runs in the calling process.

    Examples
    --------
    >>> import allhands
    >>> power = allhands.Task(pow, retries=2)
    >>> power(2, 3), power.submit(2, 4).result(), power.func(2, 5)
    (8, 16, 32)
    """

    _travels_as: "Task[..., Any] | None" = None

    def __init__(self, function: Callable[P, T], **options: Unpack[_Options]) -> None:
        super().__init__(function)
        self._options = options
        self._policy = _policy.read("a task", options, _Options)
        self._name = options.get("name") or name_of(function)
        wait = options.get("wait", False)
        self._wait = wait if isinstance(wait, bool) else names_of(function, "wait", wait)
        cache = options.get("cache", False)
        self._caching = _caching(function, cache)
        self._namespace = cache.namespace if isinstance(cache, Cache) else ""
        self._policy["may_share"] = inspect.iscoroutinefunction(function)
        self._policy["delay"] = seconds("delay", options.get("delay", 0))
        self._policy["defer"] = options.get("defer")
        #: `(instance,)` if this task is a bound method, or else empty. It is prepended to the
        #: arguments.
        self._bound: tuple[object, ...] = ()

    def options(self, **options: Unpack[_Options]) -> "Task[P, T]":
        """Return a copy of this task with some options changed.

        Parameters
        ----------
        **options
            The options of `allhands.task`. The others keep their values.

        Returns
        -------
        Task

        Raises
        ------
        TypeError, ValueError
            If an option is unknown or invalid.

        Examples
        --------
        >>> import allhands
        >>> allhands.task(pow).options(retries=3, priority=1).submit(2, 3).result()
        8
        """
        changed: Task[P, T] = Task(self.func, **(self._options | options))
        # Calls pickle the original task, which workers can import along with its module's globals.
        changed._travels_as = self._travels_as or self
        changed._bound = self._bound
        return changed

    def __get__(self, instance: object, owner: type | None = None) -> "Task[..., T]":
        # A task may be a plain class attribute, so bind it only if it takes `self` or `cls`.
        first = [*parameters(self.func).parameters][:1]
        is_method = first == ["self"] or (first == ["cls"] and isinstance(instance, type))
        if instance is None or self._bound or not is_method:
            return self
        bound = object.__new__(type(self))
        vars(bound).update(vars(self), _travels_as=self._travels_as or self, _bound=(instance,))
        return bound

    def __repr__(self) -> str:
        return f"<task {self._name}>"

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Run the function on the cluster and wait for its result. Ctrl-C cancels the call.

        Parameters
        ----------
        *args, **kwargs
            The arguments of the function.

        Returns
        -------
        object
            The function's result.

        Raises
        ------
        Exception
            The function's own exception.
        TaskError
            If the task times out, crashes or is cancelled.

        Examples
        --------
        >>> import allhands
        >>> allhands.task(pow)(2, 3)
        8
        """
        value: T
        if self._is_being_imported():
            value = self._run_here(*args, **kwargs)
        else:
            value = self._send(args, kwargs).result()
        return value

    def submit(self, /, *args: P.args, **kwargs: P.kwargs) -> Execution[T]:
        """Submit a call without waiting for it. It is cancelled if the program exits first.

        Parameters
        ----------
        *args, **kwargs
            The arguments of the function. They may contain executions.

        Returns
        -------
        Execution
            A handle on the result.

        Raises
        ------
        pickle.PicklingError
            If the function or an argument cannot be pickled.
        ClusterError
            If the caller is a thread that a task started, or a worker is importing the task's
            module.

        Examples
        --------
        >>> import allhands
        >>> execution = allhands.task(pow).submit(2, 3)
        >>> execution.result()
        8
        """
        if self._is_being_imported():
            raise ClusterError(
                f"cannot submit {self._name} while its module is being imported: each task would "
                "import the module again. Call it directly, or submit it from a function"
            )
        execution: Execution[T] = Execution(self._send(args, kwargs).execution)
        execution._made_in = _session.current()
        _native.extend_burst()
        return execution

    def _run_here(self, /, *args: Any, **kwargs: Any) -> Any:
        return _coroutines.result(self.func(*self._bound, *args, **kwargs))

    def _as_scheduled(self) -> Callable[..., Any]:
        if not self._options.keys() - {"name"}:
            return self._run_here
        return functools.partial(self._run_nested, _nesting.thread.policy or {})

    def _run_nested(self, defaults: dict[str, Any], /, *args: Any, **kwargs: Any) -> Any:
        """Run with this task's own options, and otherwise with those of the calling task."""
        # The calling task holds its custom resources, such as GPUs, while it waits for this one.
        if "resources" in defaults and (custom := defaults["resources"][2]):
            raise ValueError(
                f"cannot pass the resources {custom} on to {self._name}, which has options of its "
                "own: declare them only in its @task"
            )
        return self._send(args, kwargs, defaults=defaults).result()

    def _is_being_imported(self) -> bool:
        """Whether this process is importing the task's module in order to unpickle a call."""
        spec = getattr(sys.modules.get(self.__module__), "__spec__", None)
        return _session.thread.is_loading and getattr(spec, "_initializing", False)

    def _autoreloaded(self) -> "Task[..., Any] | None":
        """Return the `Task` that replaced this one when IPython reloaded its module, or None.

        `%autoreload` updates plain functions in place, but not `Task` objects.
        """
        if AUTORELOAD not in sys.modules or self.__module__ == "__main__" or self._travels_as:
            return None
        newer = getattr(sys.modules.get(self.__module__), getattr(self, "__qualname__", ""), None)
        if isinstance(newer, Task) and newer.func is not self.func:
            # A task that wraps another task, as in `task(shop.price)`, must keep its own options.
            return None if isinstance(self.func, Task) else newer
        return None

    def _send(
        self,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        job: _native.Detached | None = None,
        defaults: dict[str, Any] | None = None,
    ) -> SubmittedCall:
        if newer := self._autoreloaded():
            return newer._send(args, kwargs, job, defaults)
        args = (*self._bound, *args)
        policy = (defaults or {}) | self._policy
        if start := self._options.get("start_at"):
            policy = policy | {"delay": max(start.timestamp() - time.time(), policy["delay"])}
        policy["is_keyed"] = self._caching is not None
        caller = take_caller(policy)
        try:
            return self._send_with(caller, args, kwargs, job)
        finally:
            give_back(policy, caller)

    def _callable_to_send(self) -> Callable[..., Any]:
        """The bare function, unless workers can find it only through this task's name."""
        function = self.func
        if type(function) not in (FunctionType, BuiltinFunctionType):
            return Applied(invoke, self)
        has_taken_its_name = _script.qualified_name(self) or _script.is_importable(self)
        return Applied(invoke, self) if has_taken_its_name else function

    def _send_with(
        self,
        caller: Caller,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        job: _native.Detached | None,
    ) -> SubmittedCall:
        if caller.session:
            _ending.expect()

        task = self._travels_as or self
        call = caller.pack(self._name, (task._callable_to_send(), args, kwargs))
        executions = call.executions()
        awaited = executions if self._wait else []
        if awaited and isinstance(self._wait, list):
            given = parameters(self.func).bind(*args, **kwargs).arguments
            awaited = pack([given.get(name) for name in self._wait], caller.arrays)[2]
        # A call that takes an `Execution` cannot be cached, because that value is not known yet.
        if self._caching is None or executions or not is_usable():
            return caller.send(native_function(self._name, None), call, awaited, job=job)

        address = self._address(self._caching, args, kwargs)
        function = self._caching.function(address.namespace, address.version)
        return caller.send(function, call, key=address.key, job=job)

    def _address(self, caching: Caching, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Address:
        """Return where the cluster is to look for the call's result, and to store it."""
        # Output paths are part of the key: a result cached without them could not restore the
        # files.
        outputs = _session.relative_outputs()
        keyed = KeyedCall(caching, (self.func, args, kwargs), self._namespace, outputs)

        if keyed.setting != "any-build":
            # A task could look only by fetching a result, with its files.
            if not (outputs and _session.in_task()):
                keyed.explain_miss(is_certain=False)
            return keyed.address

        if caching.has_result(keyed.address):
            return keyed.address
        keys = keyed.released.task_keys(_session.outputs())
        released = [Address(self._namespace, None, key) for key in keys]
        return next(filter(caching.has_result, keyed.of_other_code() + released), keyed.address)


# Only the stored calls of detached jobs name this function, so it stays in this module.
def _recall_or_invoke(task: Task[..., Any], keys: list[str], /, *args: Any, **kwargs: Any) -> Any:
    """Return the result that an earlier release cached under one of `keys`, or run the task."""
    assert task._caching is not None
    found = _fallback_keys.recall(task._caching, task._namespace, keys)
    return found[0] if found else task.func(*args, **kwargs)


def _caching(
    function: Callable[..., Any], cache: bool | float | timedelta | Cache
) -> Caching | None:
    if not cache:
        return None
    if not isinstance(cache, Cache):
        cache = Cache(None if cache is True else cache)
    ignored = []
    if cache.params is not None:
        key_parameters = names_of(function, "params", cache.params)
        ignored = [name for name in parameters(function).parameters if name not in key_parameters]
    max_age = None if cache.max_age is None else seconds("max_age", cache.max_age)
    return Caching("task", function, ignored, cache.version, max_age)


@overload
def task(function: Callable[P, T], /, **options: Unpack[_Options]) -> Task[P, T]: ...
@overload
def task(**options: Unpack[_Options]) -> Callable[[Callable[P, T]], Task[P, T]]: ...
def task(function: Any = None, /, **options: Unpack[_Options]) -> Any:
    """Decorate a function or a method so that it runs on the cluster.

    Use it as `@task` or `@task(option=...)`. Times are seconds or a `timedelta`. The options from
    `retries` on are the policy, which `Parallel`, `Executor` and `allhands.joblib` also take.

    Parameters
    ----------
    function : callable
        The function to decorate. It may be an `async def`.
    name : str, optional
        The task's name in the dashboard. The default is the function's name.
    wait : bool, str or iterable of str
        Start only after the executions in all arguments (`True`), or in the named ones, finish.
    cache : bool, float, timedelta or Cache
        Cache the results: `True`, a maximum age, or a `Cache`. Calls with executions in their
        arguments are not cached.
    delay : float or timedelta
        Start no sooner than this long after submission.
    start_at : datetime, optional
        Start no sooner than this time.
    defer : str, optional
        A key. Of the calls with this key that have not started, only the newest runs.
    retries : int or Retries
        How often to run the task again after an exception or a timeout. The default is 0.
    timeout : float or timedelta, optional
        The time limit for one run.
    deadline : float or timedelta, optional
        The time limit from submission to result, including waits and retries.
    queue_timeout : float or timedelta, optional
        The longest time that the task may wait for a slot.
    priority : int
        Calls with a higher number start first: from -32768 to 32767, by default 0.
    idempotent : bool
        `False` fails the task if its process or worker is lost, instead of rerunning it.
    replicas : int, optional
        How many workers keep a large result, from 1 to 8.
    speculate : bool
        `True` starts a call again on an idle worker if it takes far longer than others.
    group : str, optional
        A label for `allhands.cancel_group`.
    env : dict of str, optional
        Environment variables for the task's process.
    record : bool
        `False` keeps the task out of the cluster's timeline.
    resources : dict, optional
        What the task needs, like `{"cpus": 2, "memory": "4G", "gpu": 1}`. The default is one core.

    Returns
    -------
    Task
        Call it to wait for the result, or use its `submit`. Without `function`, a decorator.

    Raises
    ------
    TypeError
        If an option is unknown or has the wrong type.
    ValueError
        If an option has an invalid value, or names a parameter that the function lacks.

    Examples
    --------
    >>> import allhands
    >>> @allhands.task(retries=2)
    ... def square(n):
    ...     return n * n
    >>> @allhands.task(wait=True)
    ... def total(parts):
    ...     return sum(part.result() for part in parts)
    >>> total([square.submit(n) for n in range(4)])
    14
    """
    return functools.partial(Task, **options) if function is None else Task(function, **options)
