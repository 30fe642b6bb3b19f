"""`concurrent.futures.Executor` on the cluster."""

import atexit
import multiprocessing
import os
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent import futures
from concurrent.futures.process import BrokenProcessPool
from functools import cached_property, partial
from itertools import chain
from types import BuiltinFunctionType, CodeType, FunctionType
from typing import Any, ParamSpec, TypeVar, Unpack

from allhands import _native, _policy
from allhands._errors import ClusterError
from allhands._serialize._globals import Lifetime
from allhands._shipping import _library_globals
from allhands._submit import _session, _warnings
from allhands._submit._calls import Call, Caller, name_of
from allhands._submit._chunking import chunked
from allhands._submit._executor_map import ExecutorMap
from allhands._submit._pool import FuturePool, concurrency_limit, executor_pools
from allhands._submit._processes import Process, Processes
from allhands._worker._shutdown import ShutdownPipes

P = ParamSpec("P")
T = TypeVar("T")

#: An executor shows the ids of at most this many processes, since each id needs one.
PROCESS_IDS_MAX = 64

#: Built-in functions have no code, and no globals to send.
_STANDS_FOR_BUILTINS = compile("", "", "exec")

_is_exiting = False


@atexit.register
def _wait_at_exit() -> None:
    """Wait for pending futures at exit, as the standard library's executors do."""
    global _is_exiting
    for pool in list(executor_pools):
        if isinstance(getattr(sys, "last_value", None), KeyboardInterrupt):
            pool.cancel(running=True)
        else:
            pool.wait()
    _is_exiting = True


# Libraries ask whether an executor is of this class. Nothing of its implementation is used.
class Executor(futures.ProcessPoolExecutor):
    """A replacement for `concurrent.futures.ProcessPoolExecutor` that runs on the cluster.

    Its processes are not forks of the program. They get the common settings of Python and of a few
    libraries, such as the decimal context. A call that needs a lock or an open file which its
    process cannot share fails. Repeat in an `initializer` what the script has set up by calling a
    library, such as seeding a random generator:

    >>> import allhands, mimetypes
    >>> def prepare():
    ...     mimetypes.add_type("text/x-recipe", ".dish")
    >>> with allhands.Executor(initializer=prepare) as executor:
    ...     executor.submit(mimetypes.guess_type, "soup.dish").result()
    ('text/x-recipe', None)

    Each process imports the program's own modules that the script has imported, and keeps its
    globals from call to call. If a process dies, only its own future fails, and the executor stays
    usable.

    It differs from `ProcessPoolExecutor` in these smaller ways:

    * A future counts as running as soon as its call is sent, which is ahead of time. While calls
      take less than 10 ms, up to 128 are sent for each slot, or 16 if `max_workers` limits them.
    * On a cluster, some calls are also sent for workers that may yet join. Cancelling the pending
      future of such a call may stop it midway.
    * A call that cannot be pickled gives a warning at once, and ends its `map`.
    * On a cluster, `max_workers` limits the calls that run at once, not the number of processes.
    * With `max_workers=1`, all calls run in a single process. On a cluster, they may move to a new
      one if a worker is lost, the leader changes, or the program changes its directory or its code.
      The first call there fails, unless an earlier one has. If the calls keep no state, call
      `allhands.exempt("single process")`.
    * Calls that a task makes lack the common settings, since they run in other processes. So does
      an `allhands.task` function that has options of its own.

    Parameters
    ----------
    max_workers : int, optional
        The maximum number of calls that run at once. The default is all slots of the cluster.
        Without a cluster it may exceed the cores, unless `init` has set `slots`.
    mp_context : multiprocessing context, optional
        Does not start the processes: workers do. If its start method is "fork", tasks get the
        program's warning filters, its hash seed and what it has changed in its own modules.
    initializer : callable, optional
        Runs once in each process, before its first call. If it raises an exception, the futures
        fail with `BrokenProcessPool`.
    initargs : tuple
        The arguments of `initializer`.
    max_tasks_per_child : int, optional
        Replace each process after this many calls.
    **policy
        `resources`, `retries`, `timeout` and the other policy options of `allhands.task`. They
        apply to each call.

    Raises
    ------
    TypeError, ValueError
        If an option is unknown or invalid.
    ClusterError
        If it is created inside a task. Use `Parallel` or `allhands.task` there.

    Examples
    --------
    >>> import allhands
    >>> with allhands.Executor(max_workers=2) as executor:
    ...     executor.submit(pow, 2, 10).result(), list(executor.map(abs, [-1, -2]))
    (1024, [1, 2])
    """

    #: What the user has written, for messages: this class, and its first argument.
    _NAME = "Executor"
    _SIZE_OPTION = "max_workers"
    #: Whether the standard class would still fork if it had to replace its processes.
    _FORKS_REPLACEMENTS = False
    #: Whether the program has asked for the standard class.
    _IS_UNPORTED = False

    def __init__(
        self,
        max_workers: int | None = None,
        mp_context: object = None,
        initializer: Callable[..., object] | None = None,
        initargs: tuple[Any, ...] = (),
        *,
        max_tasks_per_child: int | None = None,
        **policy: Unpack[_policy.Policy],
    ) -> None:
        settings = _policy.read(self._NAME, policy)
        if max_workers is not None and max_workers <= 0:
            raise ValueError("max_workers must be greater than 0")
        if max_tasks_per_child is not None and not isinstance(max_tasks_per_child, int):
            raise TypeError("max_tasks_per_child must be an integer")
        if max_tasks_per_child is not None and max_tasks_per_child <= 0:
            raise ValueError("max_tasks_per_child must be >= 1")
        if _session.entered is not None:
            raise ClusterError(
                f"cannot create an allhands.{self._NAME} inside a task: waiting for its calls "
                "would block a slot that they need. Instead, use allhands.Parallel or "
                "@allhands.task"
            )

        # A unique id gives this executor its own processes, free of other calls' state. Programs
        # rely on a single worker keeping its globals, so then all calls are pinned to one process.
        pool = os.urandom(8).hex()
        self._shutdown_pipes = ShutdownPipes() if _session.is_embedded() else None
        surroundings = _native.Surroundings(
            pool=pool,
            tasks_max=int(max_tasks_per_child or -1),
            affinity=int(pool, 16) if max_workers == 1 else None,
            shutdown_pipes=self._shutdown_pipes.pipes if self._shutdown_pipes else [],
        )

        settings |= concurrency_limit(max_workers)
        caller = Caller(
            mmap_mode="c",
            initializer=initializer,
            initargs=initargs,
            surroundings=surroundings,
            lifetime=Lifetime.PROCESS,
            has_own_processes=True,
            reads_all_results=True,
            workers=max_workers or 0,
            workers_option=self._SIZE_OPTION,
            is_like_fork=self._would_fork(mp_context, max_tasks_per_child),
            is_unported=self._IS_UNPORTED,
            **settings,
        )
        # Keep the processes alive for pending futures, even if the executor is garbage-collected.
        caller.arrays.in_use[id(self._shutdown_pipes)] = self._shutdown_pipes
        self._pool = FuturePool(caller, 1 if max_workers == 1 else settings.get("n_jobs"))
        self._pool.id = pool
        self._limit = max_workers
        self._replaces_processes = max_tasks_per_child is not None
        self._lock = threading.RLock()
        self._is_shut_down = False
        self._may_chunk = not _policy.has_per_call_options(settings)
        #: The number of `map` calls that are currently reading their input iterables.
        self._feeding_maps = 0
        #: The code of the last plain function that was called. A method would hold its object.
        self._last_code: CodeType | None = None
        self._initializer_modules = _library_globals.modules_of(initializer)
        executor_pools.add(self._pool)

    @classmethod
    def _would_fork(cls, context: object, tasks_per_child: int | None) -> bool:
        may_fork = tasks_per_child is None or cls._FORKS_REPLACEMENTS
        return may_fork and _start_method(context) == "fork"

    @property
    def _max_workers(self) -> int:
        """The maximum number of calls that run at once. Libraries like dask read this attribute."""
        return self._limit or max(_session.base_slots(), 1)

    @property
    def _processes(self) -> dict[int, Process]:  # type: ignore[override]
        """Programs end a stuck call through this attribute of the standard executor."""
        shown = self._stand_ins.current[:PROCESS_IDS_MAX]
        return {one.pid: one for one in shown if one.is_alive()}

    @cached_property
    def _stand_ins(self) -> Processes:
        processes = Processes(self._max_workers, partial(self._end_calls, self._pool))
        if self._is_shut_down and self._pool.wait(timeout=0):
            processes.end()
        return processes

    def _end_stand_ins(self) -> None:
        if "_stand_ins" in vars(self):
            self._stand_ins.end()

    @staticmethod
    def _end_calls(pool: FuturePool) -> bool:
        pool.break_down(BrokenProcessPool("the program has killed the processes of this executor"))
        return True

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> futures.Future[T]:
        """Schedule `fn(*args, **kwargs)` without waiting for it.

        Parameters
        ----------
        fn : callable
            The function to run.
        *args, **kwargs
            Its arguments.

        Returns
        -------
        concurrent.futures.Future
            It counts as running, and cannot be cancelled, once its turn for a slot has come.

        Raises
        ------
        RuntimeError
            If the executor was shut down.
        BrokenProcessPool
            If the initializer has failed.

        Examples
        --------
        >>> import allhands
        >>> with allhands.Executor() as executor:
        ...     executor.submit(int, "ff", base=16).result()
        255
        """
        return self._submit((fn, args, kwargs))

    def _submit(
        self, call: Call, done: Callable[[Any], object] | None = None, *, is_awaited: bool = False
    ) -> futures.Future[Any]:
        with self._lock:
            self._check_open()
            self._before_calls(call[0])
            try:
                if self._feeding_maps:
                    # An unfinished `map` may have stored copies of arrays that have since changed.
                    self._pool.caller.arrays.forget()
                self._pool.caller.check_files(is_single_call=True)
                refuse = partial(self._refuse, is_awaited)
                return self._pool.submit(name_of(call[0]), call, done, on_unsendable=refuse)
            finally:
                self._pool.caller.arrays.forget()

    def _open_map(
        self,
        chunksize: int,
        *,
        is_self_contained: bool = False,
        is_whole: bool = False,
        is_awaited: bool = False,
    ) -> ExecutorMap:
        with self._lock:
            self._check_open()
            mapping = self._pool.map(chunksize, is_self_contained, is_whole, self._lock)
        mapping.on_unsendable = partial(self._refuse, is_awaited)
        return mapping

    def _before_calls(self, function: Callable[..., Any]) -> None:
        """Send what the installed modules of `function` would have in a fork."""
        is_plain = type(function) is FunctionType and not vars(function)
        code = function.__code__ if is_plain else None
        if type(function) is BuiltinFunctionType:
            code = _STANDS_FOR_BUILTINS
        caller = self._pool.caller
        if (code is None or code is not self._last_code) and caller.is_like_fork:
            with self._lock:
                self._fork()
                caller.send_globals_of(
                    self._initializer_modules + _library_globals.modules_of(function)
                )
                self._last_code = code

    def _fork(self) -> None:
        """`_unchanged/_pools.py` takes here what a fork would inherit now."""

    def _refuse(self, is_awaited: bool, error: Exception) -> None:
        """Tell of a call that cannot be sent: the program may wait for its effect instead."""
        if not is_awaited:
            _warnings.tell_once(f"a call will not run. {error}")

    def _feed(self, mapping: ExecutorMap, calls: Iterator[Call], chunks: int | None) -> None:
        with self._lock:
            self._check_open()
            self._feeding_maps += 1
        try:
            self._pool.feed(mapping, calls, chunks)
        finally:
            with self._lock:
                self._feeding_maps -= 1
                self._pool.caller.arrays.forget()

    def _check_open(self) -> None:
        if self._pool.broken is not None:
            raise type(self._pool.broken)(*self._pool.broken.args)
        if _is_exiting:
            raise RuntimeError("cannot schedule new futures after interpreter shutdown")
        if self._is_shut_down:
            raise RuntimeError("cannot schedule new futures after shutdown")

    def map(
        self,
        fn: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int = 1,
        buffersize: int | None = None,
    ) -> Iterator[T]:
        """Apply `fn` to each item in parallel, like the built-in `map`.

        Parameters
        ----------
        fn : callable
            The function to run.
        *iterables
            One iterable for each argument of `fn`.
        timeout : float, optional
            The time limit for all results, in seconds from this call.
        chunksize : int
            How many calls a process gets at a time.
        buffersize : int, optional
            The maximum number of submitted chunks whose results have not been taken. By default
            all items are submitted at once.

        Returns
        -------
        iterator
            The results, in order. It raises a call's exception in place of its result, and
            `TimeoutError` when `timeout` expires.

        Raises
        ------
        ValueError
            If `chunksize` or `buffersize` is less than 1.
        RuntimeError
            If the executor was shut down.

        Examples
        --------
        >>> import allhands
        >>> with allhands.Executor() as executor:
        ...     list(executor.map(pow, [2, 3, 4], [2, 2, 2], chunksize=2))
        [4, 9, 16]
        """
        if chunksize < 1:
            raise ValueError("chunksize must be >= 1.")
        if buffersize is not None and buffersize < 1:
            raise ValueError("buffersize must be None or > 0")
        deadline = None if timeout is None else time.monotonic() + timeout

        def calls() -> Iterator[Call]:
            kwargs: dict[str, Any] = {}
            for row in zip(*iterables, strict=False):
                # The executor may have been shut down while the input iterator was blocking.
                if self._is_shut_down:
                    self._check_open()
                yield fn, row, kwargs

        self._check_open()
        self._before_calls(fn)
        pool = self._pool
        source, calls_per_task = chunked(calls(), chunksize if self._may_chunk else 1)
        mapping = self._open_map(chunksize // calls_per_task, is_self_contained=calls_per_task > 1)
        if all(type(one) in (list, tuple, range) for one in iterables):
            mapping.run.set_listed()
        self._feed(mapping, source, buffersize)

        def results() -> Iterator[T]:
            values = mapping.results(
                deadline, lambda: self._feed(mapping, source, 1), lambda: pool.is_idle(mapping)
            )
            try:
                yield from values if calls_per_task == 1 else chain.from_iterable(values)
            finally:
                values.close()
                pool.close(mapping)

        return results()

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Stop accepting calls. Leaving a `with` block does this too.

        Parameters
        ----------
        wait : bool
            Whether to wait until the submitted calls have finished.
        cancel_futures : bool
            Whether to cancel the calls that do not count as running yet.

        Examples
        --------
        >>> import allhands
        >>> executor = allhands.Executor()
        >>> future = executor.submit(pow, 2, 3)
        >>> executor.shutdown()
        >>> future.done()
        True
        """
        with self._lock:
            self._is_shut_down = True
            self._pool.caller.release_fork()
        if cancel_futures:
            self._pool.cancel(running=False)
        try:
            if wait:
                self._end()
            elif self._shutdown_pipes or "_stand_ins" in vars(self):
                threading.Thread(target=self._end, name="allhands-end", daemon=True).start()
        except KeyboardInterrupt:
            self._pool.cancel(running=True)
            raise
        self._pool.release()
        if wait:
            _warnings.raise_unread(self._pool.token)

    def _end(self) -> None:
        self._pool.wait()
        self._pool.caller.release()
        self._end_stand_ins()
        if self._shutdown_pipes:
            self._shutdown_pipes.stop_processes()

    def kill_workers(self) -> None:
        """Cancel all calls, even running ones, and shut down. `terminate_workers` is an alias.

        Examples
        --------
        >>> import time, allhands
        >>> executor = allhands.Executor()
        >>> future = executor.submit(time.sleep, 60)
        >>> executor.kill_workers()
        >>> type(future.exception()).__name__
        'TaskCancelledError'
        """
        self._pool.cancel(running=True)
        self.shutdown(wait=False)

    terminate_workers = kill_workers

    def __exit__(self, kind: type[BaseException] | None, *rest: object) -> None:
        # Unlike a local process pool, workers do not receive Ctrl-C, so cancel their tasks.
        if kind is KeyboardInterrupt:
            self._pool.cancel(running=True)
        self.shutdown(wait=kind is not KeyboardInterrupt)


def _start_method(context: Any) -> str:
    chosen = getattr(context, "get_start_method", multiprocessing.get_start_method)(allow_none=True)
    return chosen or multiprocessing.get_all_start_methods()[0]
