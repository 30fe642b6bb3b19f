"""joblib's `Parallel`. Each call is a task of the cluster.

Everything happens on the caller's thread, which sleeps until outcomes arrive.
"""

import functools
import math
import operator
import os
import threading
import time
import warnings
from collections.abc import Callable, Generator, Iterable, Iterator, Sized
from contextlib import closing, contextmanager, suppress
from datetime import timedelta
from itertools import chain
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, Self, Unpack

from allhands import _joblib_config, _native, _policy
from allhands._caching._cache import is_usable
from allhands._errors import ClusterError, TaskTimeoutError
from allhands._serialize._arrays import ArrayDirectory
from allhands._serialize._globals import Lifetime
from allhands._shipping import _launcher
from allhands._submit import _coroutines, _reduce, _session, _warnings
from allhands._submit._call_encoding import CallEncoder
from allhands._submit._calls import Call, Caller, decode_outcome, name_of, native_function
from allhands._submit._chunking import chunked
from allhands._submit._context import own_variables
from allhands._submit._unread import Unread
from allhands._units import seconds, size_in_bytes
from allhands._worker import _nesting

if TYPE_CHECKING:
    from allhands._caching._resume import CallHasher

#: The index of a call, with either its exception or the results of consecutive calls from there on.
IndexedOutcome = tuple[int, list[Any] | BaseException]

#: A limit on the calls in flight that is high enough never to be reached.
UNLIMITED = 1 << 40

NAME_BYTES_MAX = 128

_UNSET: Any = ...


class Parallel:
    """Run many calls in parallel on the cluster, like `joblib.Parallel`.

    Call the object with an iterable of `delayed(function)(arguments)`. Each call runs as a task in
    another process: on the cluster that `ALLHANDS_CLUSTER` names, or else on this machine.
    A slot is room for one running task, usually a core. Times are seconds or a `timedelta`.
    Options that are left out come from `joblib.parallel_config`, if that has set them.

    Calls that run in the caller's own thread ignore `timeout`. If a module makes calls during its
    import, a task that imports it runs them one after the other.

    Parameters
    ----------
    n_jobs : int, optional
        The maximum number of calls that run at once. The default, -1, uses all slots, and -2 all
        but one. 1 runs the calls in this thread, for debugging, unless a policy is set.
        Without a cluster it may exceed the cores, unless `init` has set `slots`.
    backend : str or joblib backend, optional
        "allhands" and "loky" use the cluster, and "sequential" means `n_jobs=1`. Any other, such
        as "threading", is left to joblib.
    return_as : {"list", "generator", "generator_unordered"}
        Return a list, a generator in the order of the calls, or a generator in the order of
        completion. A generator submits more calls as you take its results.
    verbose : int
        Any number above 0 shows a progress bar.
    timeout : float or timedelta, optional
        The longest wait for the next result. With `retries`, `on_error="collect"` or `fail_after`,
        it limits each run of a call instead.
    pre_dispatch : int or str
        How many batches are submitted ahead: a number, "all", or an expression like "3 * n_jobs".
        The default adapts to the duration of the calls.
    batch_size : int or "auto"
        How many calls a process gets at a time. "auto" adapts to the duration of the calls.
    temp_folder : str or path, optional
        The directory for large arrays. The default is `JOBLIB_TEMP_FOLDER`, or else `TMPDIR`.
    max_nbytes : int, str or None
        Arrays above this size, by default "1M", are stored once and memory-mapped by the tasks.
    mmap_mode : {"r", "r+", "w+", "c", None}
        How tasks map those arrays: "r", the default, is read-only. "c" and None are
        copy-on-write. So are "r+" and "w+".
    prefer : {"processes", "threads"}, optional
        With "threads", calls run on threads of this process. If another option needs tasks, such as
        `backend="loky"` or `retries`, they change copies of its objects instead. An `n_jobs` above
        the slots then means threads in one process on each worker.
    require : {"sharedmem"}, optional
        Run the calls on joblib's threads in this process, so that they share its objects.
    initializer : callable, optional
        Runs once in each process, before its first call: for example, to load a model.
    initargs : tuple
        The arguments of `initializer`.
    idle_worker_timeout : float, optional
        Ignored, with a warning. Workers decide when idle processes exit.
    on_error : {"raise", "collect"}
        "raise" raises the first exception and cancels the other calls. "collect" returns each
        exception in place of its result, and the other calls continue.
    fail_after : int, optional
        Collect exceptions, but raise the first one when this many calls have failed.
    name : str, optional
        Makes the run resumable under this name. A program that is started again gets the
        finished results, waits for the running calls, and runs only the missing and failed ones.
        On a cluster, the calls that were sent go on when the program is gone. A call is the same
        only if its arguments and its code are, as for `Memory.cache`. In a task, the name is only
        shown in the dashboard.
    keep : float or timedelta, optional
        How long the results of a named run are used after they were computed. The default is a
        week. They are in the result cache, which evicts them sooner if it is full.
    **policy
        retries : how often a call runs again after an exception or a timeout, or a `Retries`.
        resources : what each call needs, like `{"cpus": 2, "memory": "4G", "gpu": 1}`.
        deadline : the time limit for all calls together, including waits and retries.
        queue_timeout : the longest time that a call may wait for a slot.
        priority : calls with a higher number start first. The default is 0.
        idempotent : `False` fails a call whose process or worker is lost, instead of rerunning it.
        speculate : `True` starts a call again on an idle worker if it takes far longer than others.
        replicas : how many workers keep each large result, from 1 to 8.
        group : a label for `allhands.cancel_group`.
        env : a dict of environment variables for the calls.
        record : `False` keeps the calls out of the cluster's timeline.

    Raises
    ------
    ValueError
        If an option has an invalid value, or a policy is combined with shared memory.
    TypeError
        If an option is unknown or has the wrong type.

    Examples
    --------
    >>> from math import sqrt
    >>> from allhands import Parallel, delayed
    >>> Parallel(n_jobs=2)(delayed(sqrt)(n * n) for n in range(4))
    [0.0, 1.0, 2.0, 3.0]

    Keep going after an exception:

    >>> results = Parallel(on_error="collect")(delayed(int)(text) for text in ["1", "x"])
    >>> [type(result).__name__ for result in results]
    ['int', 'ValueError']

    Prepare each process once:

    >>> def load(value):
    ...     global factor
    ...     factor = value
    >>> def scale(n):
    ...     return factor * n
    >>> Parallel(initializer=load, initargs=(10,))(delayed(scale)(n) for n in range(3))
    [0, 10, 20]
    """

    n_dispatched_tasks = n_completed_tasks = 0
    n_tasks: int | None = None
    # This default is on the class, because a new instance attribute would change existing cache
    # keys.
    _backend: Any = None

    def __init__(
        self,
        n_jobs: int | None = None,
        backend: Any = None,
        return_as: Literal["list", "generator", "generator_unordered"] = "list",
        verbose: int = _UNSET,
        timeout: float | timedelta | None = None,
        pre_dispatch: int | str = "2 * n_jobs",
        batch_size: int | Literal["auto"] = "auto",
        temp_folder: str | os.PathLike[str] | None = None,
        max_nbytes: int | str | None = _UNSET,
        mmap_mode: Literal["r", "r+", "w+", "c"] | None = _UNSET,
        prefer: Literal["processes", "threads"] | None = None,
        require: Literal["sharedmem"] | None = None,
        *,
        initializer: Callable[..., object] | None = None,
        initargs: tuple[Any, ...] = (),
        idle_worker_timeout: float | None = None,
        on_error: Literal["raise", "collect"] = "raise",
        fail_after: int | None = None,
        name: str | None = None,
        keep: float | timedelta | None = None,
        **policy: Unpack[_policy.SharedPolicy],
    ) -> None:
        # Only this call's own arguments can conflict with a policy, not those of `parallel_config`.
        requires_threads = backend == "threading" or require == "sharedmem"

        config = _joblib_config.configured()
        n_jobs = config.get("n_jobs") if n_jobs is None else n_jobs
        verbose = config.get("verbose", 0) if verbose is _UNSET else verbose
        max_nbytes = config.get("max_nbytes", "1M") if max_nbytes is _UNSET else max_nbytes
        mmap_mode = config.get("mmap_mode", "r") if mmap_mode is _UNSET else mmap_mode
        prefer = prefer or config.get("prefer")
        require = require or config.get("require")

        backend = _backend_for(require, backend or config.get("backend"))
        kind = _joblib_config.kind_of(backend)
        if kind not in ("allhands", "sequential", "threading") and (kind != "loky" or prefer):
            self._backend = backend

        _check_choice("return_as", return_as, "list", "generator", "generator_unordered")
        _check_choice("mmap_mode", mmap_mode, None, "r", "r+", "w+", "c")
        _check_choice("prefer", prefer, None, "processes", "threads")
        _check_choice("require", require, None, "sharedmem")
        _check_choice("on_error", on_error, "raise", "collect")
        _check_counts(fail_after, batch_size)

        # Cache keys hash these attributes, so a new or renamed one would lose stored results.
        self.n_jobs = 1 if kind == "sequential" else -1 if n_jobs is None else int(n_jobs)
        self.return_as = return_as
        self.verbose = verbose
        self.timeout = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
        self.pre_dispatch = pre_dispatch
        self.batch_size = batch_size
        self._temp_folder = temp_folder or config.get("temp_folder")

        self._prefers_threads = prefer == "threads"
        self._shares_memory = kind == "threading"
        _warnings.warn_ignored(
            "these calls need threads", prefer=requires_threads and prefer == "processes"
        )

        _check_name(name, keep)
        self._name = name
        self._keep = None if keep is None else seconds("keep", keep)
        #: The number of failed calls at which the first exception is raised. None means never.
        self._fail_after = fail_after or (None if on_error == "collect" else 1)

        # This rejects a misspelt option. Those of a backend may be meant for others, and pass.
        _policy.read("Parallel", policy, _policy.SharedPolicy)
        _warnings.warn_ignored(
            "workers end idle processes", idle_worker_timeout=idle_worker_timeout
        )
        given = _joblib_config.options_of(backend, {**policy})
        self._policy = _policy.read_known("Parallel", given)

        # A timeout of the wait would end the whole run, where the user wants it to go on.
        if self.timeout is not None and ("retries" in self._policy or self._fail_after != 1):
            self._policy["timeout"] = self.timeout

        if requires_threads and self._needs_tasks():
            raise ValueError(
                "cannot use name, on_error, fail_after or policy options such as retries with "
                'backend="threading" or require="sharedmem"'
            )

        if initializer is None and "initializer" in given:
            initializer = given["initializer"]
            initargs = given.get("initargs", ())
        self._settings: dict[str, Any] = {
            "max_nbytes": size_in_bytes(max_nbytes),
            "mmap_mode": mmap_mode,
            "initializer": initializer,
            "initargs": initargs,
        }

    def __getstate__(self) -> dict[str, Any]:
        """Omit the progress counters, which must not affect cache keys that hash this object."""
        progress = "n_tasks", "n_dispatched_tasks", "n_completed_tasks"
        return {name: value for name, value in vars(self).items() if name not in progress}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        """Do nothing: processes are reused between calls, with or without `with`."""

    def __repr__(self) -> str:
        return f"Parallel(n_jobs={self.n_jobs})"

    def __call__(self, iterable: Iterable[Call]) -> Any:
        """Run the calls and return their results.

        Parameters
        ----------
        iterable : iterable
            The calls, each made by `delayed(function)(arguments)`.

        Returns
        -------
        list or generator
            The results, in the form that `return_as` selects.

        Raises
        ------
        Exception
            The first exception of a call, with the remote traceback as its cause. The other calls
            are cancelled.
        TaskError
            If a call times out, crashes or is cancelled.
        pickle.PicklingError
            If a function, an argument or a result cannot be pickled.
        ClusterError
            If the cluster cannot be reached.

        Examples
        --------
        >>> from allhands import Parallel, delayed
        >>> results = Parallel(return_as="generator")(delayed(pow)(2, n) for n in range(4))
        >>> next(results), list(results)
        (1, [2, 4, 8])
        """
        self.n_tasks = len(iterable) if isinstance(iterable, Sized) else None
        self.n_dispatched_tasks = self.n_completed_tasks = 0
        if backend := self._joblib_backend():
            return self._run_with_joblib(backend, iterable, self.return_as)
        chunks = self._chunks(iterable)
        if self.return_as == "list":
            with closing(chunks):
                return functools.reduce(operator.iadd, chunks, list[Any]())
        results = _flatten(chunks)
        next(results)
        return results

    def reduce(
        self, calls: Iterable[Call], function: Callable[[Any, Any], Any], initial: Any = _UNSET
    ) -> Any:
        """Run the calls and combine their results on the workers, like `functools.reduce`.

        Parameters
        ----------
        calls : iterable
            The calls, each made by `delayed(function)(arguments)`.
        function : callable
            Combines two neighbouring results, in order. It must be associative.
        initial : optional
            A value that is placed before the results. It is the result if there are no calls.

        Returns
        -------
        object
            The combined value.

        Raises
        ------
        Exception
            The first exception of a call or of `function`. The other calls are cancelled.
        TaskTimeoutError
            If no task finishes within the `timeout`.
        TypeError
            If there are no calls and no `initial`.

        Examples
        --------
        >>> from operator import add
        >>> from allhands import Parallel, delayed
        >>> Parallel().reduce((delayed(pow)(n, 2) for n in range(4)), add)
        14
        """
        if self._name or self._fail_after != 1:
            _warnings.warn_once(
                "reduce ignores name, on_error and fail_after: call Parallel instead"
            )
        is_lazy = self.return_as != "list"
        _warnings.warn_ignored(
            "reduce gets only one value", verbose=self.verbose, return_as=is_lazy
        )
        if backend := self._joblib_backend():
            values = self._run_with_joblib(
                backend, calls, "generator" if backend == "threading" else "list"
            )
        elif self._is_inline():
            self._prepare_inline()
            values = (_coroutines.result(f(*a, **k)) for f, a, k in calls)
        else:
            caller = self._caller(is_single=True)
            timeout = self._time_left(time.monotonic())
            values = _reduce.reduce(caller, calls, function, timeout, self._timeout_error)
        return functools.reduce(function, values, *([] if initial is _UNSET else [initial]))

    def print_progress(self) -> None:
        """Do nothing. A subclass may override this, which is called whenever a call has finished.

        As in joblib, it can read `n_completed_tasks`, `n_dispatched_tasks` and `n_tasks`.

        Examples
        --------
        >>> from allhands import Parallel, delayed
        >>> class Counting(Parallel):
        ...     def print_progress(self):
        ...         print(self.n_completed_tasks, "of", self.n_tasks)
        >>> results = Counting()([delayed(abs)(-1), delayed(abs)(-2)])
        1 of 2
        2 of 2
        """

    def _needs_tasks(self) -> bool:
        return bool(self._policy or self._fail_after != 1 or self._name)

    def _joblib_backend(self) -> Any:
        """Return the backend with which joblib is to run the calls, if any."""
        backend = "threading" if self._shares_memory else self._backend
        kind = _joblib_config.kind_of(backend)
        if kind in ("allhands", "loky"):
            needs = self._needs_tasks() or self._settings["initializer"] or kind == "loky"
            is_wanted = self._prefers_threads and (self.n_jobs != 1 or not self._is_inline())
            return is_wanted and _joblib_config.may_use_threads(needs) and "threading"

        has_env = kind == "multiprocessing" and _session.has_env()
        if self._needs_tasks() or has_env:
            raise ValueError(
                f"cannot use name, on_error, fail_after, init(env=...) or options such as retries "
                f"with the backend {kind!r}, from backend= or parallel_config. With "
                'backend="loky", the calls run in other processes, on copies of your objects'
            )
        if kind == "multiprocessing" and _session.has_cluster():
            _warnings.warn_once(
                "these calls run on this machine and not on the cluster, because they use joblib's "
                "backend 'multiprocessing'. To move them, leave out that backend"
            )
        return backend

    def _run_with_joblib(self, backend: Any, calls: Iterable[Call], return_as: str) -> Any:
        from allhands._joblib import Delegate

        if backend == "threading" and self._settings["initializer"]:
            _warnings.warn_once(
                "initializer is ignored, since threads start no process: call it first"
            )
        options = self.verbose, self.timeout, self.pre_dispatch, self.batch_size, self._temp_folder
        settings = dict(self._settings)
        if settings["initializer"] is None:
            # Third-party backends may reject these two options, so omit them when they are unused.
            del settings["initializer"], settings["initargs"]
        return Delegate(self.n_jobs, backend, return_as, *options, **settings).run(self, calls)

    def _count(self, calls: int) -> None:
        if getattr(self.print_progress, "__func__", None) is _DEFAULT_PRINT_PROGRESS:
            self.n_completed_tasks += calls
            return
        for _ in range(calls):
            self.n_completed_tasks += 1
            self.print_progress()

    def _count_chunk(self, chunk: Any) -> Any:
        self.n_dispatched_tasks += len(chunk[0])
        return chunk

    def _is_inline(self) -> bool:
        """Whether to run the calls in this thread: `n_jobs` is 1 and no option needs a worker."""
        is_one = _session.effective_n_jobs(self.n_jobs) == 1
        needs_cluster = self._policy or self._is_resumable()
        return is_one and not (needs_cluster and _session.effective_n_jobs(2) == 2)

    def _is_resumable(self) -> bool:
        """Whether the run can be resumed: it has a name, and was not started by a task."""
        return self._name is not None and _session.entered is None

    def _run_files(self) -> _native.RunFiles | None:
        if not (self._is_resumable() and is_usable()):
            return None
        paths = _session.session().files.current()
        return _native.RunFiles(
            str(self._name), paths, _launcher.script_path(), not _session.is_embedded()
        )

    def _digests(self, caller: Caller, files: _native.RunFiles | None) -> "CallHasher | None":
        if files is None:
            return None
        from allhands._caching._resume import CallHasher, Settings

        env = caller.current_setup().surroundings.variables
        env = {name: value for name, value in env.items() if not name.startswith("ALLHANDS_")}
        initializer = self._settings["initializer"], self._settings["initargs"]

        # joblib sets this one, and may or may not be imported at another start.
        variables = [one for one in own_variables() if one[0] != b"KMP_INIT_AT_FORK"]
        settings = Settings(env, variables, initializer, _session.outputs())
        return CallHasher(str(self._name), settings, files)

    def _chunks(self, calls: Iterable[Call]) -> Generator[list[Any], None, None]:
        """Run the calls and yield their results, several at a time, as lists.

        The first list is empty, so that `next()` can start the work without waiting for a result.
        """
        progress = _Progress()
        if self._is_inline():
            pieces = self._run_inline(calls)
        elif _session.in_task() and _nesting.is_deep():
            pieces = self._run_chained(calls)
        else:
            pieces = self._run_streamed(calls, progress)
        buffered: dict[int, list[Any]] = {}
        given = 0
        failures = list[BaseException]()
        with progress.shown(self.verbose, calls), closing(pieces):
            next(pieces)
            yield []
            since = time.monotonic()
            while arrived := pieces.send(self._time_left(since)):
                for index, piece in arrived:
                    if isinstance(piece, BaseException) and self._fail_after:
                        failures.append(piece)
                        if len(failures) >= self._fail_after:
                            raise failures[0]
                    buffered[index] = piece if isinstance(piece, list) else [piece]
                    progress.advance(len(buffered[index]))
                    self._count(len(buffered[index]))
                del arrived, piece
                while buffered and (given in buffered or self.return_as == "generator_unordered"):
                    results = buffered.pop(given if given in buffered else next(iter(buffered)))
                    given += len(results)
                    progress.held_results -= len(results)
                    yield results
                    since = time.monotonic()

    def _time_left(self, since: float) -> float | None:
        if self.timeout is None or "timeout" in self._policy:
            return None
        return since + self.timeout - time.monotonic()

    def _timeout_error(self) -> TaskTimeoutError:
        return TaskTimeoutError(f"no result arrived within the timeout of {self.timeout} s")

    def _prepare_inline(self) -> None:
        _warnings.warn_ignored(
            _joblib_config.INLINE_REASON, **self._policy | {"timeout": self.timeout}
        )
        if self._settings["initializer"]:
            self._settings["initializer"](*self._settings["initargs"])

    # The next three generators each run the calls and yield lists of outcomes. They receive the
    # timeout for each wait through `send()`, and yield an empty list when they are done.

    def _run_inline(
        self, calls: Iterable[Call]
    ) -> Generator[list[IndexedOutcome], float | None, None]:
        self._prepare_inline()
        yield []
        for index, (function, args, kwargs) in enumerate(calls):
            self.n_dispatched_tasks += 1
            try:
                piece: IndexedOutcome = index, [_coroutines.result(function(*args, **kwargs))]
            except Exception as error:
                piece = index, error
            yield [piece]
        yield []

    def _run_chained(
        self, calls: Iterable[Call]
    ) -> Generator[list[IndexedOutcome], float | None, None]:
        """Run deeply nested calls one at a time, so that they can reuse the caller's process."""
        caller = self._caller(is_single=True)
        timeout = yield []
        for index, call in enumerate(calls):
            self.n_dispatched_tasks += 1
            name = name_of(call[0])
            sent = caller.send(native_function(name, None), caller.pack(name, call))
            if (outcome := sent.wait(timeout)) is None:
                sent.execution.cancel()
                raise self._timeout_error()
            timeout = yield [(index, [outcome.value] if outcome.error is None else outcome.error)]
        yield []

    def _run_streamed(
        self, iterable: Iterable[Call], progress: "_Progress"
    ) -> Generator[list[IndexedOutcome], float | None, None]:
        is_sequence = type(iterable) in (list, tuple)
        total = operator.length_hint(iterable)
        tasks = self._tasks(iterable)

        caller = self._caller(is_single=False, size=tasks.batch_size)
        files = self._run_files()
        digests = self._digests(caller, files)
        name = self._name if digests or not self._is_resumable() else None

        # A resumable run is sent ahead like a list, since only sent calls outlive the program.
        ahead = self._in_flight_limit(is_sequence or bool(digests), tasks.batch_size)
        run = _native.Run(caller.run_options(), name, self._keep, files, ahead)

        is_complete = False
        try:
            if is_sequence:
                run.set_listed()
            if total:
                run.expect(-(-total // tasks.calls_per_task))

            encoder = CallEncoder(
                caller,
                run,
                tasks.batch_size,
                is_sequence=is_sequence,
                is_self_contained=tasks.calls_per_task > 1,
                digests=digests,
            )
            stream = _Stream(self, run, encoder, tasks, progress)
            yield from stream.outcomes()

            is_complete = True
            yield []
        finally:
            # The caller gets none of an incomplete list's results, so keep the run resumable.
            if self.return_as == "list" and not is_complete:
                run.fail()

            run.cancel()
            if files:
                files.end(is_complete)
            caller.release()

    def _tasks(self, iterable: Iterable[Call]) -> "_Tasks":
        # The calls of one task fail and are retried together, which these options do not allow.
        may_chunk = not _policy.has_per_call_options(self._policy) and self._fail_after == 1
        wanted = (self._batch_size() or 1) if may_chunk else 1

        calls, calls_per_task = chunked(iter(iterable), wanted)
        if calls_per_task == 1:
            return _Tasks(calls, calls_per_task, self._batch_size())

        # A chunk is a whole batch already.
        return _Tasks(map(self._count_chunk, calls), calls_per_task, batch_size=1)

    def _caller(self, *, is_single: bool, size: int | None = None) -> Caller:
        jobs = _session.effective_n_jobs(self.n_jobs)
        ahead = self._pre_dispatch()
        cap = ahead if ahead is not None and ahead < jobs else _session.cluster_n_jobs(self.n_jobs)
        threads = self._has_threads() and not is_single
        return Caller(
            directory=ArrayDirectory.from_temp_folder(self._temp_folder),
            lifetime=Lifetime.ROUND if threads else Lifetime.CALL,
            workers=0 if threads else max(min(self.n_jobs, ahead or jobs), 0),
            is_keyed=self._name is not None,
            reads_all_results=self._name is None and not is_single and not _session.in_task(),
            may_share=threads,
            threads=threads,
            n_jobs=min(jobs, ahead or jobs) if threads else cap,
            cap=_native.Cap(),
            batch_size=None if threads else self._batch_size() if is_single else size,
            **self._settings,
            **self._policy,
        )

    def _has_threads(self) -> bool:
        return self._prefers_threads and self.n_jobs > max(_session.base_slots(), 1)

    def _batch_size(self) -> int | None:
        return None if self.batch_size == "auto" else int(self.batch_size)

    def _pre_dispatch(self) -> int | None:
        """The number of batches to submit ahead, or None for the adaptive default."""
        ahead: Any = self.pre_dispatch
        if _joblib_config.is_default_pre_dispatch(ahead):
            return None
        if isinstance(ahead, str) and ahead != "all":
            from joblib.parallel import eval_expr

            ahead = eval_expr(ahead.replace("n_jobs", str(_session.effective_n_jobs(self.n_jobs))))
        return UNLIMITED if ahead == "all" else max(int(min(ahead, UNLIMITED)), 1)

    def _in_flight_limit(self, is_sequence: bool, size: int | None) -> tuple[int, int, bool, bool]:
        """Convert `pre_dispatch` to a limit on the calls in flight, as `_native.Run` takes it."""
        batches = self._pre_dispatch()
        # Unlike a generator, a list can be read to its end at once without side effects.
        if batches == UNLIMITED or (batches is None and is_sequence and self.return_as == "list"):
            return 0, UNLIMITED, True, False
        if batches is not None:
            return 0, batches * (size or 1), size is None, False
        if _session.in_task():
            # Inside a task, the Rust extension does not know the number of slots.
            jobs = _session.effective_n_jobs(self.n_jobs)
            return 0, 2 * (size or 1) * jobs, True, not _session.is_embedded()
        return 2 * (size or 1), 0, True, True


_DEFAULT_PRINT_PROGRESS = Parallel.print_progress


class _Tasks(NamedTuple):
    """The calls of a `Parallel`, as the cluster gets them."""

    #: One call for each task. It may stand for a chunk of the user's calls.
    calls: Iterator[Call]
    calls_per_task: int
    #: How many tasks a process gets at a time. None adapts to their duration.
    batch_size: int | None


class _Stream:
    """Sends the tasks of a running `Parallel` as there is room, and yields their outcomes."""

    def __init__(
        self,
        parallel: Parallel,
        run: _native.Run,
        encoder: CallEncoder,
        tasks: _Tasks,
        progress: "_Progress",
    ) -> None:
        self._parallel = parallel
        self._run = run
        self._encoder = encoder
        self._tasks = tasks
        self._progress = progress
        self._reader = _OutcomeReader(run, tasks.calls_per_task)
        self._has_more = True

        # A list keeps all results anyway, and `pre_dispatch` counts only unfinished calls.
        self._limits_held_results = (
            parallel.return_as == "generator" and parallel._pre_dispatch() is None
        )

    def outcomes(self) -> Generator[list[IndexedOutcome], float | None, None]:
        """Yield an empty list once the run has begun, and then the outcomes as they arrive."""
        self._feed()
        # A generator may not be read for a while, so send as many calls as allowed now.
        while self._has_more and self._parallel.return_as != "list" and self._run.room():
            self._feed()
        timeout = yield []

        deadline = math.inf
        while self._has_more or self._reader.has_pending():
            if arrived := self._reader.read():
                # Send more calls before yielding, so that workers stay busy in the meantime.
                if all(type(piece) is list for _, piece in arrived):
                    self._feed()
                timeout = yield arrived
                deadline = math.inf

                # Otherwise the results would stay in memory during the next wait.
                del arrived
                continue

            # The cluster takes no further call, so those that are left would never get an outcome.
            if self._has_more and (refusal := self._run.refusal()):
                for index, _ in enumerate(self._tasks.calls, self._run.counts()[0]):
                    yield [(index * self._tasks.calls_per_task, refusal)]
                return

            self._feed()
            now = time.monotonic()
            if self._has_more and self._run.room() and now < deadline:
                continue

            # The time counts from the first wait, so a slow source of calls does not use it up.
            if timeout is not None:
                deadline = min(deadline, now + timeout)
            self._wait(deadline - now)

    def _feed(self) -> None:
        """Send some more calls, if any are left."""
        if not self._has_more:
            return

        calls_per_task = self._tasks.calls_per_task
        if self._limits_held_results:
            self._run.set_held_results(self._progress.held_results // calls_per_task)

        self._has_more = self._encoder.feed(self._tasks.calls)
        if not self._has_more:
            self._run.complete(False)

        # The calls of chunks are counted as they are read.
        if calls_per_task == 1:
            self._parallel.n_dispatched_tasks = self._run.counts()[0]
        if not self._has_more:
            self._progress.set_total(self._parallel.n_dispatched_tasks)

    def _wait(self, seconds_left: float) -> None:
        # Workers that join meanwhile need calls, even if no outcome arrives.
        pause = min(seconds_left, self._run.until_growth_check())
        if not self._reader.wait(pause) and pause == seconds_left:
            raise self._parallel._timeout_error()


class _OutcomeReader:
    """Receives the results and exceptions of a running `Parallel` from the cluster.

    `calls_per_task` is the number of calls per task.
    `wait_all` receives all outstanding results, and keeps them until `read` is called.
    """

    def __init__(self, run: _native.Run, calls_per_task: int) -> None:
        self._run = run
        self._calls_per_task = calls_per_task
        self._lock = threading.RLock()
        self._buffered: list[tuple[int, Any]] = []
        self._unread = Unread()
        _session.streams[id(self)] = self

    def has_pending(self) -> bool:
        with self._lock:
            return bool(self._buffered or self._run.counts()[1])

    def read(self) -> list[IndexedOutcome]:
        with self._lock:
            read = self._buffered + self._run.read()
            self._buffered = []
            if self._unread.count:
                self._unread.mark_read()
                self._unread = Unread()
        _warnings.warn()
        pieces = [(index * self._calls_per_task, decode_outcome(piece)) for index, piece in read]
        if self._calls_per_task == 1:
            return pieces
        return [(at, [*chain(*piece)] if type(piece) is list else piece) for at, piece in pieces]

    def wait(self, timeout: float | None) -> bool:
        with self._lock:
            return bool(self._buffered) or self._run.wait(timeout)

    def wait_all(self) -> None:
        # Another thread may cancel the run.
        with self._lock, suppress(ClusterError):
            while self._run.counts()[1]:
                self._run.wait(None)
                for index, piece in self._run.read():
                    self._buffered.append((index, piece))
                    self._unread.add(piece)


def _flatten(chunks: Generator[list[Any], None, None]) -> Generator[Any, None, None]:
    with closing(chunks):
        # `Parallel.__call__` consumes this item, to start the work before any result is requested.
        yield next(chunks)
        yield from chain.from_iterable(chunks)


class _Progress:
    """The progress of one run, and its bar if it has one."""

    def __init__(self) -> None:
        self._bar: Any = None
        #: The number of results that have arrived, but were not yielded yet.
        self.held_results = 0

    @contextmanager
    def shown(self, verbose: int, calls: Iterable[Call]) -> Iterator[None]:
        if verbose <= 0:
            yield
            return
        with warnings.catch_warnings():
            # tqdm warns that it falls back to a text bar in a notebook without ipywidgets.
            warnings.simplefilter("ignore")
            from tqdm.auto import tqdm

        self._bar = tqdm(total=operator.length_hint(calls) or None, unit=" calls", miniters=1)
        with self._bar:
            yield

    def advance(self, calls: int) -> None:
        self.held_results += calls
        if self._bar is not None:
            self._bar.update(calls)

    def set_total(self, calls: int) -> None:
        if self._bar is not None and self._bar.total != calls:
            self._bar.total = calls
            self._bar.refresh()


def _backend_for(require: str | None, backend: Any) -> Any:
    """Return `backend`, or threads if it lacks the shared memory that `require` asks for."""
    if not require or _joblib_config.kind_of(backend) == "sequential":
        return backend
    return backend if getattr(backend, "supports_sharedmem", False) else "threading"


def _check_counts(fail_after: int | None, batch_size: int | Literal["auto"]) -> None:
    if fail_after is not None and fail_after < 1:
        raise ValueError(f"fail_after must be at least 1, not {fail_after}")
    if batch_size != "auto" and not (hasattr(batch_size, "__index__") and batch_size > 0):
        raise ValueError(f"batch_size must be 'auto' or a positive integer, got: {batch_size!r}")


def _check_name(name: str | None, keep: object) -> None:
    if name is not None and not 0 < len(name.encode()) <= NAME_BYTES_MAX:
        raise ValueError(f"name must be 1 to {NAME_BYTES_MAX} bytes long, not {name!r}")
    if keep is not None and name is None:
        raise ValueError("cannot keep the results of a run without a name: pass name= too")


def _check_choice(name: str, value: object, *allowed: object) -> None:
    if value not in allowed:
        raise ValueError(f"{name} must be one of {allowed}, not {value!r}")
