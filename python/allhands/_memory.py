"""`joblib.Memory` on the cluster's cache. The caller computes a missing result."""

import inspect
import itertools
import logging
import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from datetime import timedelta
from typing import Any, Generic, NamedTuple, ParamSpec, TypeAlias, TypeVar, overload

from allhands import _folders, _native, _reads
from allhands._caching import _cache, _notices
from allhands._caching._entry import Entry, settle_uploads
from allhands._errors import ClusterError
from allhands._submit import _coroutines, _session, _warnings
from allhands._units import seconds, size_in_bytes
from allhands._worker import _nesting
from allhands._wrapper import Wrapper, names_of

P = ParamSpec("P")
T = TypeVar("T")

Location: TypeAlias = str | os.PathLike[str] | None

#: A callback that gets a cached result's "time", "duration" and "input_args", and returns whether
#: the result is still valid.
Validation: TypeAlias = Callable[[dict[str, Any]], bool]


def expires_after(*args: float, **kwargs: float) -> Validation:
    """Make a `cache_validation_callback` that recomputes results above a given age.

    Parameters
    ----------
    *args, **kwargs
        The maximum age, as the arguments of `datetime.timedelta`.

    Returns
    -------
    callable
        The callback for `Memory.cache`.

    Examples
    --------
    >>> from time import time_ns
    >>> from allhands import Memory, expires_after
    >>> now = Memory("cache").cache(time_ns, cache_validation_callback=expires_after(hours=1))
    >>> now() == now()
    True
    """
    age = timedelta(*args, **kwargs).total_seconds()
    return lambda metadata: bool(time.time() - metadata["time"] < age)


class _Namespace(NamedTuple):
    name: str
    #: Whether `name` is a directory path. A relative path is resolved again at each call.
    is_directory: bool

    def __str__(self) -> str:
        """Return the name under which allhands 0.1.0 cached the results of this `Memory`.

        For a directory, the name is made from its path, without resolving symbolic links.
        """
        return (
            _folders.as_namespace(self._path())
            if self.is_directory
            else os.path.normpath(self.name)
        )

    def place(self) -> _folders.Place:
        if not self.is_directory:
            return _folders.Place(str(self))
        path = self._path()
        context = _session.entered
        if context is None or context.local is not None:
            return _folders.place_of(path, may_create=True)
        return context.places.get(path) or _folders.place_of(path, may_create=False)

    def _path(self) -> str:
        return _folders.path_of(self.name, "" if os.path.isabs(self.name) else _session.directory())


def _namespace(owner: object, location: Location | _Namespace) -> _Namespace | None:
    if location is not None and not isinstance(location, _Namespace):
        location = _Namespace(os.fspath(location), True)
        # Create the directory now: programs expect to be able to remove it even if nothing was
        # cached.
        with suppress(OSError):
            location.place()
    if location is not None and location.is_directory:
        _folders.register_location(owner, location.name)
    return location


def _warn_ignored_options(
    backend: object, mmap_mode: object, verbose: int, **others: object
) -> None:
    """Warn about joblib options that have no effect. Tasks do not repeat the program's warnings."""
    if _session.entered is None:
        _warnings.warn_ignored("results are in its own cache", backend=backend != "local", **others)
        _warnings.warn_ignored(
            "large arrays are always 'c'", mmap_mode=mmap_mode and mmap_mode != "c"
        )
        _warnings.warn_ignored("Memory is silent below 20", verbose=verbose in range(2, 20))


class MemorizedResult(Generic[T]):
    """A small, picklable reference to a cached result. `call_and_shelve` returns it.

    Examples
    --------
    >>> import pickle
    >>> from allhands import Memory
    >>> reference = Memory("cache").cache(pow).call_and_shelve(2, 3)
    >>> pickle.loads(pickle.dumps(reference)).get()
    8
    """

    # The pickles of releases up to 0.1.5 lack this.
    _version: int | None = None

    def __init__(self, caching: _cache.Caching, address: _cache.Address) -> None:
        self._caching = caching
        self._namespace, self._version, self._key = address

    def get(self) -> T:
        """Read the result from the cache.

        Returns
        -------
        object
            The cached result.

        Raises
        ------
        KeyError
            If the result was cleared or evicted.

        Examples
        --------
        >>> from allhands import Memory
        >>> Memory("cache").cache(pow).call_and_shelve(2, 3).get()
        8
        """
        entry = self._entry()
        with closing(entry):
            # On a miss, reserving the key waits for a large result that another process is
            # uploading.
            found = entry.read(entry.find() or entry.response(entry.request("reserve")))
        if found is None:
            raise KeyError(f"this result of {self._caching.name} is no longer in the cache")
        value: T = found[0][0]
        return value

    def clear(self) -> None:
        """Remove this result from the cache.

        Raises
        ------
        ClusterError
            If it is called inside a task.

        Examples
        --------
        >>> from allhands import Memory
        >>> power = Memory("cache").cache(pow)
        >>> power.call_and_shelve(2, 3).clear()
        >>> power.check_call_in_cache(2, 3)
        False
        """
        _session.session()
        self._entry().forget()

    def __repr__(self) -> str:
        return f"MemorizedResult(location={self._namespace!r}, func={self._caching.name!r})"

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        # Convert an object that release 0.1.0 pickled, which has no `_namespace`.
        if "_namespace" not in state and self._caching is None:
            self.__class__ = NotMemorizedResult
            vars(self)["_values"] = [state["_value"]]
        elif "_namespace" not in state:
            self._namespace, *version = vars(self._caching)["_cache"]
            vars(self._caching)["_version"] = tuple(version)

    def _entry(self) -> Entry:
        if not _cache.is_usable():
            raise ClusterError("cannot read the cache from a thread or process that a task started")
        return self._caching.entry(_cache.Address(self._namespace, self._version, self._key))


class NotMemorizedResult(MemorizedResult[T]):
    """A stand-in for `MemorizedResult` that holds an uncached result itself.

    Parameters
    ----------
    value : object
        The result.

    Examples
    --------
    >>> from allhands import Memory
    >>> Memory(None).cache(pow).call_and_shelve(2, 3)
    NotMemorizedResult(8)
    """

    def __init__(self, value: T) -> None:
        self._values = [value]

    def get(self) -> T:
        """Return the result.

        Returns
        -------
        object

        Raises
        ------
        KeyError
            If the result was cleared.

        Examples
        --------
        >>> from allhands import NotMemorizedResult
        >>> NotMemorizedResult(8).get()
        8
        """
        if not self._values:
            raise KeyError("the result was dropped by an earlier call of clear()")
        return self._values[0]

    def clear(self) -> None:
        """Drop the result.

        Examples
        --------
        >>> from allhands import NotMemorizedResult
        >>> result = NotMemorizedResult(8)
        >>> result.clear()
        >>> result
        NotMemorizedResult()
        """
        self._values.clear()

    def __repr__(self) -> str:
        return f"NotMemorizedResult({', '.join(map(repr, self._values))})"

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)


class _Result(NamedTuple):
    value: Any
    metadata: dict[str, Any]
    #: A reference to the cache entry, or None if the result was not cached.
    reference: MemorizedResult[Any] | None = None

    def shelved(self) -> MemorizedResult[Any]:
        return self.reference or NotMemorizedResult(self.value)


class MemorizedFunc(Wrapper, Generic[P, T]):
    """A function whose results are cached. `Memory.cache` creates it.

    Parameters
    ----------
    func : callable
        The function to cache. The attribute `func` holds it.
    location : str, path or None
        As for `Memory`.
    ignore, verbose, cache_validation_callback, version
        As for `Memory.cache`.
    backend, mmap_mode, compress, timestamp
        Ignored, with a warning. They exist for compatibility with joblib.

    Examples
    --------
    >>> from time import time_ns
    >>> from allhands import MemorizedFunc
    >>> now = MemorizedFunc(time_ns, "cache")
    >>> now() == now()
    True
    """

    def __init__(
        self,
        func: Callable[P, T],
        location: Location | _Namespace,
        backend: Any = "local",
        ignore: Any = None,
        mmap_mode: object = None,
        compress: object = False,
        verbose: int = 1,
        timestamp: float | None = None,
        cache_validation_callback: Validation | None = None,
        *,
        version: str | int | None = None,
    ) -> None:
        super().__init__(func)
        _warn_ignored_options(backend, mmap_mode, verbose, compress=compress, timestamp=timestamp)
        self.ignore = ignore or []
        self.mmap_mode = mmap_mode
        self._verbose = verbose
        self.cache_validation_callback = cache_validation_callback
        self._namespace = _namespace(self, location)
        ignored = names_of(func, "ignore", self.ignore)
        self._caching = _cache.Caching("memory", func, ignored, version)

    def __repr__(self) -> str:
        return f"{type(self).__name__}(func={self.func}, location={self._namespace})"

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Return the cached result, or compute it in this process and cache it.

        Parameters
        ----------
        *args, **kwargs
            The arguments of the function.

        Returns
        -------
        object
            The function's result. For an `async def`, a coroutine that returns it.

        Raises
        ------
        Exception
            The function's own exception, which is not cached.

        Examples
        --------
        >>> from allhands import Memory
        >>> Memory("cache").cache(pow)(2, 3)
        8
        """
        get: Any = self._get_async if inspect.iscoroutinefunction(self.func) else self._get
        value: T = get(args, kwargs, take=lambda result: result.value)
        return value

    def call(self, /, *args: P.args, **kwargs: P.kwargs) -> tuple[T, dict[str, Any]]:
        """Compute the result even if it is cached, and store the new one.

        Parameters
        ----------
        *args, **kwargs
            The arguments of the function.

        Returns
        -------
        (result, metadata)
            `metadata` is a dict with the "time" and the "duration" of the call, in seconds.
            For an `async def` inside an event loop, a coroutine that returns the pair.

        Examples
        --------
        >>> from allhands import Memory
        >>> result, metadata = Memory("cache").cache(pow).call(2, 3)
        >>> result, sorted(metadata)
        (8, ['duration', 'time'])
        """
        both: tuple[T, dict[str, Any]] = self._get_or_coroutine(
            args, kwargs, take=lambda result: result[:2], refresh=True
        )
        return both

    def call_and_shelve(self, /, *args: P.args, **kwargs: P.kwargs) -> MemorizedResult[T]:
        """Call the function through the cache, and return a reference in place of the result.

        Parameters
        ----------
        *args, **kwargs
            The arguments of the function.

        Returns
        -------
        MemorizedResult
            A `NotMemorizedResult` if the result could not be cached. For an `async def` inside an
            event loop, a coroutine that returns the reference.

        Examples
        --------
        >>> from allhands import Memory
        >>> reference = Memory("cache").cache(pow).call_and_shelve(2, 3)
        >>> reference.get()
        8
        """
        reference: MemorizedResult[T] = self._get_or_coroutine(args, kwargs, take=_Result.shelved)
        return reference

    def check_call_in_cache(self, /, *args: P.args, **kwargs: P.kwargs) -> bool:
        """Check whether the cache has a valid result for a call, without running the function.

        Parameters
        ----------
        *args, **kwargs
            The arguments of the function.

        Returns
        -------
        bool

        Examples
        --------
        >>> from allhands import Memory
        >>> power = Memory("cache").cache(pow)
        >>> power.check_call_in_cache(2, 3), power(2, 3), power.check_call_in_cache(2, 3)
        (False, 8, True)
        """
        call = self._call(args, kwargs)
        return call is not None and call.cached(call.entry.request("find")) is not None

    def clear(self, warn: bool = True) -> None:
        """Remove the cached results of all versions of this function.

        Parameters
        ----------
        warn : bool
            Ignored. It exists for compatibility with joblib.

        Raises
        ------
        ClusterError
            If it is called inside a task.

        Examples
        --------
        >>> from allhands import Memory
        >>> power = Memory("cache").cache(pow)
        >>> power(2, 3)
        8
        >>> power.clear()
        >>> power.check_call_in_cache(2, 3)
        False
        """
        if self._namespace is not None:
            _evict(self._namespace, self._caching.name, 0)

    def _call(self, args: Any, kwargs: Any) -> "_CachedCall | None":
        if self._namespace is None or not _cache.is_usable():
            return None
        return _CachedCall(self, self._namespace, args, kwargs)

    def _get_or_coroutine(self, args: Any, kwargs: Any, **how: Any) -> Any:
        # Blocking a running event loop would deadlock a function that needs it.
        if inspect.iscoroutinefunction(self.func) and _coroutines.is_in_loop():
            return self._get_async(args, kwargs, **how)
        return self._get(args, kwargs, **how)

    def _get(
        self, args: Any, kwargs: Any, take: Callable[[_Result], Any], refresh: bool = False
    ) -> Any:
        is_async = inspect.iscoroutinefunction(self.func)
        finish: Callable[[Any], Any] = _coroutines.run if is_async else lambda value: value
        if (call := self._call(args, kwargs)) is None:
            return take(_Result(finish(self.func(*args, **kwargs)), {}))
        with closing(call.entry) as entry:
            while other := entry.claim():
                other.result()
            if not refresh and (result := call.cached(entry.find_or_reserve(), explains=True)):
                return take(result)
            with call.computing() as recording:
                begun = time.perf_counter()
                return take(call.store(recording, begun, finish(self.func(*args, **kwargs))))

    async def _get_async(
        self, args: Any, kwargs: Any, take: Callable[[_Result], Any], refresh: bool = False
    ) -> Any:
        import asyncio

        if (call := self._call(args, kwargs)) is None:
            return take(_Result(await self.func(*args, **kwargs), {}))
        with closing(call.entry) as entry:
            while other := entry.claim():
                await asyncio.wrap_future(other)
            if not refresh:
                await _coroutines.wait_done(request := entry.request("reserve"))
                if result := call.cached(request, explains=True):
                    return take(result)
            with call.computing() as recording:
                begun = time.perf_counter()
                return take(call.store(recording, begun, await self.func(*args, **kwargs)))


class NotMemorizedFunc(MemorizedFunc[P, T]):
    """A stand-in for `MemorizedFunc` that caches nothing. `Memory(None).cache` creates it.

    Parameters
    ----------
    func : callable
        The function to call.

    Examples
    --------
    >>> from allhands import Memory
    >>> power = Memory(None).cache(pow)
    >>> power(2, 3), power.check_call_in_cache(2, 3)
    (8, False)
    """

    def __init__(self, func: Callable[P, T]) -> None:
        super().__init__(func, None)


class _CachedCall:
    """Looks up and stores the result of one call of a `MemorizedFunc`."""

    def __init__(
        self, memorized: MemorizedFunc[..., Any], location: _Namespace, args: Any, kwargs: Any
    ) -> None:
        self._caching = caching = memorized._caching
        self._is_valid = memorized.cache_validation_callback
        self._location = location
        self._place = location.place()
        self._keyed = _cache.KeyedCall(caching, (memorized.func, args, kwargs), *self._place)
        self._call = memorized.func, args, kwargs
        self._group = _group_of(memorized.func)

        self.entry = caching.entry(self._keyed.address)
        self._reference: MemorizedResult[Any] = MemorizedResult(caching, self._keyed.address)
        if memorized._verbose >= 20:
            logging.getLogger("allhands").info("Querying %r", self._reference)

    def cached(self, request: _native.Execution, explains: bool = False) -> _Result | None:
        """With `explains`, a miss that is due to changed code says so."""
        if found := self.entry.read(self.entry.response(request)):
            return self._validated(found[0], self._reference, explains)

        if self._keyed.setting == "any-build":
            return self._of_other_code()
        if explains:
            self._keyed.explain_miss(is_certain=True)
        return None

    @contextmanager
    def computing(self) -> Iterator[_native.Recording]:
        """Run the function in this block, and record what it reads."""
        from allhands._caching._constants import new_words

        function, args, kwargs = self._call
        texts = _reads.begin_function(args, kwargs, new_words(function))
        with self.entry.computing(), self._keyed.computing():
            recording = _native.Recording(self._group, texts, self._keyed.open_files)
            with closing(recording):
                yield recording

    def store(self, recording: _native.Recording, begun: float, value: object) -> _Result:
        metadata = {"time": time.time(), "duration": time.perf_counter() - begun}
        session = _session.current()
        record = recording.finish(session.inputs if session else None)

        is_cached = self.entry.store((value, metadata, record), metadata["duration"])
        return _Result(value, metadata, self._reference if is_cached else None)

    def _of_other_code(self) -> _Result | None:
        # The result stays under its own key, or a start without `any-build` would get it too.
        for address in self._other_addresses():
            entry = self._caching.entry(address)
            if found := entry.read(entry.find()):
                return self._validated(found[0], MemorizedResult(self._caching, address), True)
        return None

    def _other_addresses(self) -> Iterator[_cache.Address]:
        yield from self._keyed.of_other_code()
        for namespace, key in self._keyed.released.memory_keys(self._place, str(self._location)):
            yield _cache.Address(namespace, None, key)

    def _validated(
        self, stored: Any, reference: MemorizedResult[Any], explains: bool
    ) -> _Result | None:
        value, metadata = stored[:2]

        # Releases up to 0.1.5 have recorded nothing.
        record = stored[2] if reference._version is not None else b""
        if record and (change := _native.check_reads(record, self._group)):
            if explains:
                _notices.tell_of_reads(self._caching.name, change)
            return None

        if self._is_valid:
            arguments = {name: repr(one) for name, one in self._keyed.arguments.items()}
            if not self._is_valid(metadata | {"input_args": arguments}):
                return None
        return _Result(value, metadata, reference)


_groups = itertools.count(1)


def _group_of(function: Any) -> int:
    """Calls with the same number never run inside each other, though they may run side by side."""
    code = getattr(function, "__code__", None)
    may_recurse = code is None or code.co_name in (*code.co_names, *code.co_freevars)
    return next(_groups) if may_recurse or _nesting.computing.get() else id(code)


class Memory:
    """Cache the results of functions in the cluster's cache, like `joblib.Memory`.

    The caller computes a missing result in its own process. Equal calls from other threads, tasks
    and programs wait for it. Large arrays in cached results are copy-on-write memory maps.

    Without a cluster, a forked child cannot use the cache if its parent has already used it.

    Parameters
    ----------
    location : str, path or None
        A directory that names this cache. Results are stored elsewhere, but deleting the directory
        clears them. `None` turns caching off.
    backend, mmap_mode, compress, backend_options
        Ignored, with a warning. They exist for compatibility with joblib.
    verbose : int
        At 20 or more, each lookup is logged to the logger "allhands". 2 to 19 are ignored, with a
        warning.
    namespace : str, optional
        A name that replaces `location`, to share results between directories or machines. An
        admin can open it to a team, whose members then use and clear each other's results.

    Raises
    ------
    TypeError
        If joblib does not know the `backend`.

    Examples
    --------
    >>> from allhands import Memory
    >>> memory = Memory("cache")
    >>> @memory.cache
    ... def square(n):
    ...     print("computing")
    ...     return n * n
    >>> square(3)
    computing
    9
    >>> square(3)
    9
    """

    def __init__(
        self,
        location: Location = "memory",
        backend: str = "local",
        mmap_mode: str | None = None,
        compress: object = False,
        verbose: int = 1,
        backend_options: object = None,
        *,
        namespace: str | None = None,
    ) -> None:
        if backend != "local":
            from joblib.memory import _STORE_BACKENDS

            if backend not in _STORE_BACKENDS:
                raise TypeError(f"Unknown location {location} or backend {backend}")
        _warn_ignored_options(
            backend, mmap_mode, verbose, compress=compress, backend_options=backend_options
        )
        self.location = None if location is None else os.path.normpath(location)
        self.namespace = namespace
        self.mmap_mode = mmap_mode
        self._verbose = verbose
        self._namespace = _namespace(
            self, location if namespace is None else _Namespace(namespace, False)
        )

    def __repr__(self) -> str:
        if self.namespace is not None:
            return f"Memory(namespace={self.namespace!r})"
        return f"Memory(location={self.location!r})"

    @overload
    def cache(
        self,
        func: Callable[P, T],
        ignore: Iterable[str] | None = None,
        verbose: int | None = None,
        mmap_mode: object = False,
        cache_validation_callback: Validation | None = None,
        *,
        version: str | int | None = None,
    ) -> MemorizedFunc[P, T]: ...
    @overload
    def cache(
        self,
        func: None = None,
        ignore: Iterable[str] | None = None,
        verbose: int | None = None,
        mmap_mode: object = False,
        cache_validation_callback: Validation | None = None,
        *,
        version: str | int | None = None,
    ) -> Callable[[Callable[P, T]], MemorizedFunc[P, T]]: ...
    def cache(
        self,
        func: Any = None,
        ignore: Iterable[str] | None = None,
        verbose: int | None = None,
        mmap_mode: object = False,
        cache_validation_callback: Validation | None = None,
        *,
        version: str | int | None = None,
    ) -> Any:
        """Decorate a function so that its results are cached.

        A stored result is used if the arguments, the code and what the call has read are the same.
        The code is the function with the definitions and globals that it reaches, and the versions
        of the packages they use. A call reads files, folders and environment variables.

        Parameters
        ----------
        func : callable, optional
            The function to cache. It may be an `async def`.
        ignore : iterable of str, optional
            The parameters to leave out of the key.
        verbose : int, optional
            Overrides the `verbose` of this `Memory`.
        mmap_mode
            Ignored, with a warning. It exists for compatibility with joblib.
        cache_validation_callback : callable, optional
            Takes a dict with the "time", "duration" and "input_args" of a cached result, and
            returns whether the result is still valid. See `expires_after`.
        version : str or int, optional
            Stands for the code. Edits and upgrades then keep the results, until you change it.

        Returns
        -------
        MemorizedFunc
            Without `func`, a decorator.

        Raises
        ------
        ValueError
            If `ignore` names an unknown parameter, or the callback is not callable.

        Examples
        --------
        >>> import random
        >>> from allhands import Memory
        >>> @Memory("cache").cache(ignore=["verbose"])
        ... def rate(currency, verbose=False):
        ...     return random.random()
        >>> rate("EUR") == rate("EUR", verbose=True)
        True
        """
        is_valid = cache_validation_callback
        if is_valid is not None and not callable(is_valid):
            raise ValueError(f"cache_validation_callback needs to be callable. Got {is_valid}.")
        if func is None:
            options = ignore, verbose, mmap_mode, is_valid
            return lambda func: self.cache(func, *options, version=version)
        if isinstance(func, MemorizedFunc):
            func = func.func
        if self._namespace is None:
            return NotMemorizedFunc(func)
        return MemorizedFunc(
            func,
            self._namespace,
            ignore=ignore,
            mmap_mode=self.mmap_mode if mmap_mode is False else mmap_mode,
            verbose=self._verbose if verbose is None else verbose,
            cache_validation_callback=is_valid,
            version=version,
        )

    def eval(self, func: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function through the cache, without decorating it.

        Parameters
        ----------
        func : callable
            The function to call.
        *args, **kwargs
            Its arguments.

        Returns
        -------
        object
            The cached or computed result.

        Examples
        --------
        >>> from allhands import Memory
        >>> Memory("cache").eval(pow, 2, 3)
        8
        """
        return self.cache(func)(*args, **kwargs)

    def clear(self, warn: bool = True) -> None:
        """Remove all results of this location or namespace, also those of a team that shares it.

        Parameters
        ----------
        warn : bool
            Ignored. It exists for compatibility with joblib.

        Raises
        ------
        ClusterError
            If it is called inside a task.

        Examples
        --------
        >>> from allhands import Memory
        >>> memory = Memory("cache")
        >>> memory.eval(pow, 2, 3)
        8
        >>> memory.clear()
        >>> memory.cache(pow).check_call_in_cache(2, 3)
        False
        """
        self.reduce_size(items_limit=0)

    def reduce_size(
        self,
        bytes_limit: int | str | None = None,
        items_limit: int | None = None,
        age_limit: timedelta | None = None,
    ) -> None:
        """Remove the least recently used results until all given limits hold.

        Parameters
        ----------
        bytes_limit : int or str, optional
            The total size to keep, in bytes or like "500M".
        items_limit : int, optional
            The number of results to keep.
        age_limit : timedelta, optional
            Remove the results that were computed longer ago than this.

        Raises
        ------
        ValueError
            If `bytes_limit` is not a size, or `age_limit` is negative.
        ClusterError
            If it is called inside a task.

        Examples
        --------
        >>> from allhands import Memory
        >>> memory = Memory("cache")
        >>> power = memory.cache(pow)
        >>> power(2, 3), power(2, 4)
        (8, 16)
        >>> memory.reduce_size(items_limit=1)
        >>> sum(power.check_call_in_cache(2, n) for n in (3, 4))
        1
        """
        if self._namespace is not None:
            age_ms = None if age_limit is None else int(seconds("age_limit", age_limit) * 1000)
            _evict(self._namespace, None, items_limit, size_in_bytes(bytes_limit), age_ms)


def _evict(
    namespace: _Namespace,
    function: str | None,
    results: int | None,
    size: int | None = None,
    age_ms: int | None = None,
) -> None:
    settle_uploads()
    if _cache.is_usable():
        for name in {namespace.place().namespace, str(namespace)}:
            _native.reduce_cache(name, function, results, size, age_ms)
