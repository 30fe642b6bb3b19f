"""`multiprocessing.Pool` on the cluster, as a layer over `Executor`."""

import atexit
import math
import multiprocessing.pool
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, Self, TypeGuard, TypeVar, Unpack

from allhands import _native, _policy, _user_code
from allhands._futures import Executor
from allhands._submit import _session, _warnings
from allhands._submit._calls import Call
from allhands._submit._chunking import map_all
from allhands._submit._executor_map import ExecutorMap
from allhands._submit._pool import FuturePool, expect_callback, is_in_callback
from allhands._submit._pool_results import AsyncResult, Callback, MapResult, ResultIterator
from allhands._submit._processes import Process
from allhands._wrapper import Applied

T = TypeVar("T")

#: The standard pool cuts a `map` into this many chunks for each process.
CHUNKS_PER_PROCESS = 4
#: A cluster may grow, so its maps are cut for at least this many processes.
CLUSTER_PROCESSES_MIN = 256

#: `imap` reads its input in portions. They double up to this size while they take less time.
PORTION_CHUNKS_MAX = 1024
PORTION_SECONDS = 0.1

#: A pool whose initializer holds a queue waits this long for a first call, which would tell it
#: the packages that its processes need.
START_DELAY_SECONDS = 0.2

_pools: "weakref.WeakSet[Pool]" = weakref.WeakSet()
os.register_at_fork(after_in_child=_pools.clear)


@atexit.register
def _terminate_at_exit() -> None:
    """Unlike executors, the standard pools do not wait for their calls at exit."""
    for pool in list(_pools):
        pool._cancel()


class PoolExecutor(Executor):
    _NAME = "Pool"
    _SIZE_OPTION = "processes"
    _FORKS_REPLACEMENTS = True

    @staticmethod
    def _end_calls(pool: FuturePool) -> bool:
        """The standard pool replaces its processes."""
        pool.cancel(running=True)
        return False


# Libraries ask whether a pool is of this class. Nothing of its implementation is used.
class Pool(multiprocessing.pool.Pool):
    """A replacement for `multiprocessing.Pool` that runs on the cluster.

    Its processes are those of an `Executor`, and so are no forks of the program. If one dies, its
    call runs again, and fails at the third time.

    It differs from `multiprocessing.Pool` in these smaller ways:

    * The initializer runs before a process's first call, or at once if it holds a queue or a lock.
    * A result that is missing after `terminate` or a `with` block raises `TaskCancelledError`.
    * An exception of a callback is logged, and further results still arrive.
    * If a function raises `StopIteration`, you get an exception, and no result is silently missing.
    * `current_process()._identity` counts the pool's processes on each machine from 1. So on a
      cluster it needs `allhands.exempt("_identity")`.
    * A call that cannot be pickled also gives a warning at once, and a `map` sends no further call.
    * On a cluster, `map` makes about 1,000 chunks by default, unless `processes` is given.
    * With a policy that concerns single calls, such as `retries`, `chunksize` is ignored.
    * The program carries out the tasks' operations on its locks, queues and pipes. So it must not
      close a pipe while a task uses it.

    Parameters
    ----------
    processes : int, optional
        The maximum number of calls that run at once. The default is all slots of the cluster.
    initializer : callable, optional
        Runs once in each process, before its first call.
    initargs : tuple
        The arguments of `initializer`.
    maxtasksperchild : int, optional
        Replace each process after this many calls or chunks.
    context : multiprocessing context, optional
        The same as `mp_context` of `Executor`.
    **policy
        `resources`, `retries`, `timeout` and the other policy options of `allhands.task`. They
        apply to each call.

    Examples
    --------
    >>> import allhands
    >>> with allhands.Pool() as pool:
    ...     pool.map(abs, [-1, -2])
    [1, 2]
    """

    _EXECUTOR = PoolExecutor

    def __init__(
        self,
        processes: int | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[Any] = (),
        maxtasksperchild: int | None = None,
        context: object = None,
        **policy: Unpack[_policy.Policy],
    ) -> None:
        if processes is not None and processes < 1:
            raise ValueError("Number of processes must be at least 1")
        if maxtasksperchild is not None and not (
            isinstance(maxtasksperchild, int) and maxtasksperchild > 0
        ):
            raise ValueError("maxtasksperchild must be a positive int or None")
        self._executor = self._EXECUTOR(
            processes,
            context,
            initializer,
            tuple(initargs),
            max_tasks_per_child=maxtasksperchild,
            **policy,
        )
        # The standard pool starts its processes now, and not at its first call.
        self._executor._pool.caller.take_process_settings()
        self._may_grow = processes is None and not _session.is_embedded()
        self._is_closed = self._was_terminated = False
        #: The threads that read the inputs of `imap`.
        self._feeders: weakref.WeakSet[threading.Thread] = weakref.WeakSet()
        self._executor._pool.window.is_cancellable = False
        _pools.add(self)
        self._is_unused = True
        if self._executor._pool.caller.has_shared_initializer:
            timer = threading.Timer(START_DELAY_SECONDS, self._start_processes)
            timer.daemon = True
            timer.start()

    def _start_processes(self) -> None:
        """Run the initializer although there is no call: it may do all the work, from a queue."""
        with self._executor._lock:
            if self._is_unused and not self._is_closed:
                for _ in range(self._processes):
                    self._apply((int, (), {}), None, None)

    @property
    def _processes(self) -> int:
        """Libraries read this attribute of the standard pool."""
        return self._executor._max_workers

    @property
    def _pool(self) -> list[Process]:
        """Programs count the items of this attribute of the standard pool."""
        return self._executor._stand_ins.current

    @property
    def _state(self) -> str:
        """The standard pool's `repr` shows this."""
        return "TERMINATE" if self._was_terminated else "CLOSE" if self._is_closed else "RUN"

    def apply(
        self, func: Callable[..., T], args: Iterable[Any] = (), kwds: Mapping[str, Any] = {}
    ) -> T:
        """Run `func(*args, **kwds)`, and return its result.

        >>> import allhands
        >>> with allhands.Pool(2) as pool:
        ...     pool.apply(pow, (2, 10))
        1024
        """
        call = func, tuple(args), dict(kwds)
        result: AsyncResult[T] = self._apply(call, None, None, is_awaited=True)
        return result.get()

    def apply_async(
        self,
        func: Callable[..., T],
        args: Iterable[Any] = (),
        kwds: Mapping[str, Any] = {},
        callback: Callback = None,
        error_callback: Callback = None,
    ) -> AsyncResult[T]:
        """Start `func(*args, **kwds)`. The result has `get`, `wait`, `ready` and `successful`.

        `callback` gets the value, or `error_callback` the exception, on the pool's one thread.

        >>> import allhands
        >>> with allhands.Pool(2) as pool:
        ...     pool.apply_async(pow, (2, 10), callback=print).wait()
        1024
        """
        return self._apply((func, tuple(args), dict(kwds)), callback, error_callback)

    def map(
        self, func: Callable[[Any], T], iterable: Iterable[Any], chunksize: int | None = None
    ) -> list[T]:
        """Return `[func(item) for item in iterable]`. A task runs `chunksize` of these calls.

        >>> import allhands
        >>> with allhands.Pool(2) as pool:
        ...     pool.map(abs, [-1, -2])
        [1, 2]
        """
        each = _Each(func, is_star=False)
        return self._map(each, iterable, chunksize, None, None, is_awaited=True).get()

    def starmap(
        self,
        func: Callable[..., T],
        iterable: Iterable[Iterable[Any]],
        chunksize: int | None = None,
    ) -> list[T]:
        """Return `[func(*item) for item in iterable]`. A task runs `chunksize` of these calls.

        >>> import allhands
        >>> with allhands.Pool(2) as pool:
        ...     pool.starmap(pow, [(2, 3), (3, 2)])
        [8, 9]
        """
        each = _Each(func, is_star=True)
        return self._map(each, iterable, chunksize, None, None, is_awaited=True).get()

    def map_async(  # type: ignore[override]
        self,
        func: Callable[[Any], T],
        iterable: Iterable[Any],
        chunksize: int | None = None,
        callback: Callback = None,
        error_callback: Callback = None,
    ) -> MapResult[T]:
        """Start `map(func, iterable, chunksize)`, with a `callback` and an `error_callback`.

        >>> import allhands
        >>> with allhands.Pool(2) as pool:
        ...     pool.map_async(abs, [-1, -2]).get(timeout=600)
        [1, 2]
        """
        return self._map(_Each(func, is_star=False), iterable, chunksize, callback, error_callback)

    def starmap_async(
        self,
        func: Callable[..., T],
        iterable: Iterable[Iterable[Any]],
        chunksize: int | None = None,
        callback: Callback = None,
        error_callback: Callback = None,
    ) -> MapResult[T]:
        """Start `starmap(func, iterable, chunksize)`, with a `callback` and an `error_callback`.

        >>> import allhands
        >>> with allhands.Pool(2) as pool:
        ...     pool.starmap_async(pow, [(2, 3)]).get()
        [8]
        """
        return self._map(_Each(func, is_star=True), iterable, chunksize, callback, error_callback)

    def imap(  # type: ignore[override]
        self, func: Callable[[Any], T], iterable: Iterable[Any], chunksize: int = 1
    ) -> ResultIterator[T]:
        """Yield `func(item)` in order, while a thread reads `iterable` in chunks of `chunksize`.

        >>> import allhands
        >>> with allhands.Pool(2) as pool:
        ...     list(pool.imap(abs, [-1, -2]))
        [1, 2]
        """
        return self._imap(_Each(func, is_star=False), iterable, chunksize, is_ordered=True)

    def imap_unordered(  # type: ignore[override]
        self, func: Callable[[Any], T], iterable: Iterable[Any], chunksize: int = 1
    ) -> ResultIterator[T]:
        """Like `imap(func, iterable, chunksize)`, but in the order in which results arrive.

        >>> import allhands
        >>> with allhands.Pool(2) as pool:
        ...     sum(pool.imap_unordered(abs, [-1, -2]))
        3
        """
        return self._imap(_Each(func, is_star=False), iterable, chunksize, is_ordered=False)

    def close(self) -> None:
        """Accept no more calls. Those that were made still run.

        >>> import allhands
        >>> with allhands.Pool(2) as pool:
        ...     result = pool.apply_async(abs, [-1])
        ...     pool.close()
        ...     result.get()
        1
        """
        if self._executor._pool.caller.has_shared_initializer:
            self._start_processes()
        self._is_closed = True
        if not any(feeder.is_alive() for feeder in list(self._feeders)):
            self._executor._pool.caller.release_fork()
        if "_stand_ins" in vars(self._executor):
            threading.Thread(target=self._end_processes, name="allhands-end", daemon=True).start()

    def _end_processes(self) -> None:
        """A program may wait for them in place of the pool."""
        for feeder in list(self._feeders):
            feeder.join()
        self._executor._pool.wait()
        self._executor._end_stand_ins()

    def terminate(self) -> None:
        """Stop all calls. Leaving a `with` block does this too.

        >>> import allhands
        >>> with allhands.Pool(2) as pool:
        ...     pool.terminate()
        """
        if not self._was_terminated:
            self._cancel()
            self._executor.shutdown(wait=False)
            self._executor._end_stand_ins()
            _warnings.raise_unread(self._executor._pool.token)

    def join(self) -> None:
        """Wait for all calls and their callbacks, after `close` or `terminate`.

        >>> import allhands
        >>> with allhands.Pool(2) as pool:
        ...     result = pool.apply_async(abs, [-1], callback=print)
        ...     pool.close()
        ...     pool.join()
        1
        """
        if not self._is_closed:
            raise ValueError("Pool is still running")
        if is_in_callback():
            raise RuntimeError("cannot join a Pool in a callback, which it would wait for")
        for feeder in list(self._feeders):
            feeder.join()
        self._executor.shutdown()

    def __enter__(self) -> Self:
        self._check_running()
        return self

    def __exit__(self, *exception: object) -> None:
        self.terminate()

    def __del__(self) -> None:
        """The calls of a pool go on without it, so there is nothing to warn of."""

    def _cancel(self) -> None:
        self._is_closed = self._was_terminated = True
        self._executor._pool.cancel(running=True)

    def _check_running(self) -> None:
        if self._is_closed:
            raise ValueError("Pool not running")

    def _begin_use(self) -> None:
        self._check_running()
        self._is_unused = False

    def _is_terminated(self) -> bool:
        return self._was_terminated

    def _chunk_size(self, wanted: int) -> int:
        if wanted < 1:
            raise ValueError(f"Chunksize must be 1+, not {wanted}")
        return wanted if self._executor._may_chunk else 1

    def _apply(
        self, call: Call, *callbacks: Callback, is_awaited: bool = False
    ) -> AsyncResult[Any]:
        self._begin_use()
        if callbacks != (None, None):
            expect_callback()
        result: AsyncResult[Any] = AsyncResult(self._is_terminated, *callbacks)
        self._executor._submit(call, result._on_done, is_awaited=is_awaited)
        return result

    def _map(
        self,
        each: "_Each",
        iterable: Iterable[Any],
        size: int | None,
        *callbacks: Callback,
        is_awaited: bool = False,
    ) -> MapResult[Any]:
        self._begin_use()
        items = iterable if _is_sliceable(iterable) else list(iterable)
        if size is None or not items:
            processes = max(self._processes, CLUSTER_PROCESSES_MIN * self._may_grow)
            size = math.ceil(len(items) / (CHUNKS_PER_PROCESS * processes)) or 1
        size = self._chunk_size(size)
        calls = list(each.calls(items, size))
        # The standard pool calls no callback for an empty input.
        callbacks = callbacks if calls else (None, None)
        if callbacks != (None, None):
            expect_callback()
        result: MapResult[Any] = MapResult(
            self._is_terminated, *callbacks, chunk_count=len(calls), is_chunked=size > 1
        )
        if not calls:
            result._on_end(None)
            return result
        self._executor._before_calls(each.function)
        mapping = self._executor._open_map(1, is_whole=True, is_awaited=is_awaited)
        mapping.run.set_listed()
        mapping.listener = result
        result._unread = mapping.unread
        self._executor._feed(mapping, iter(calls), None)
        return result

    def _imap(
        self, each: "_Each", iterable: Iterable[Any], size: int, *, is_ordered: bool
    ) -> ResultIterator[Any]:
        self._begin_use()
        size = self._chunk_size(size)
        self._executor._before_calls(each.function)
        mapping = self._executor._open_map(1)
        mapping.skips_unsendable = True
        if _is_sliceable(iterable):
            mapping.run.set_listed()
        mapping.listener = results = ResultIterator[Any](
            self._is_terminated, mapping.unread, is_ordered=is_ordered, is_chunked=size > 1
        )
        arguments = mapping, each.calls(iterable, size), results
        feeder = threading.Thread(None, self._feed, "allhands-imap", arguments, daemon=True)
        feeder.start()
        self._feeders.add(feeder)
        return results

    def _feed(
        self, mapping: ExecutorMap, calls: Iterator[Call], results: ResultIterator[Any]
    ) -> None:
        """Send the calls of an `imap` as earlier ones end. Its input may block, or be endless."""

        def counted() -> Iterator[Call]:
            try:
                for call in calls:
                    if self._was_terminated:
                        return
                    results._sent += 1
                    yield call
            except Exception as error:
                results._last_error = error
            results._is_input_exhausted = True

        _user_code.thread.serves = self._executor._pool.line
        source = counted()
        portion = 0
        fed_at = time.monotonic()
        try:
            while results._wait_for_room(portion):
                is_quick = time.monotonic() - fed_at < PORTION_SECONDS
                portion = min(2 * portion, PORTION_CHUNKS_MAX) if is_quick else portion // 2
                portion = max(portion, _native.spare_slots_max(self._processes))
                fed_at = time.monotonic()
                self._executor._feed(mapping, source, portion)
        except BaseException as error:
            results._on_end(error)


def _is_sliceable(items: Iterable[T]) -> TypeGuard[Sequence[T]]:
    """Slicing is faster than iterating. In a subclass, the two may give different items."""
    return type(items) in (list, tuple, range)


class _Each:
    """Makes the calls that apply a function to each item, one for each chunk."""

    def __init__(self, function: Callable[..., Any], *, is_star: bool) -> None:
        self.function = function
        self._is_star = is_star

    def calls(self, iterable: Iterable[Any], size: int) -> Iterator[Call]:
        items = iter(iterable)
        each = Applied(_starmap_chunk if self._is_star else _map_chunk, self.function)
        if size == 1:
            for item in items:
                yield self.function, tuple(item) if self._is_star else (item,), {}
        elif _is_sliceable(iterable):
            start = 0
            while part := iterable[start : start + size]:
                start += len(part)
                yield each, (part,), {}
        else:
            while chunk := list(islice(items, size)):
                yield each, (chunk,), {}


def _map_chunk(function: Callable[..., Any], chunk: Sequence[Any]) -> list[Any]:
    return map_all(function, chunk, is_star=False)


def _starmap_chunk(function: Callable[..., Any], chunk: Sequence[Any]) -> list[Any]:
    return map_all(function, chunk, is_star=True)
