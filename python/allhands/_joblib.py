"""joblib's backend "allhands". Each of joblib's batches is one task.

This module also does the reverse: `Delegate` lets joblib run the calls of an `allhands.Parallel`
that selects another backend.
"""

import multiprocessing
import pickle
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from joblib import (
    Parallel,
    ParallelBackendBase,
    register_parallel_backend,
    wrap_non_picklable_objects,
)
from joblib.parallel import (
    AutoBatchingMixin,
    FallbackToBackend,
    SequentialBackend,
    ThreadingBackend,
)

from allhands import _joblib_config, _native, _policy
from allhands._errors import TaskTimeoutError
from allhands._serialize._arrays import ArrayDirectory
from allhands._serialize._globals import Lifetime
from allhands._submit import _coroutines, _session, _warnings
from allhands._submit._calls import Call, Caller, name_of, validate_call
from allhands._submit._chunking import run_all
from allhands._submit._pool import Future, FuturePool
from allhands._submit._window import AHEAD_MIN


class AllhandsBackend(AutoBatchingMixin, ParallelBackendBase):  # type: ignore[misc]
    supports_retrieve_callback = True
    supports_inner_max_num_threads = True

    #: The queue of batches for the one `joblib.Parallel` that this backend object serves.
    _pool: FuturePool | None = None
    _is_own = False

    def __reduce__(self) -> Any:
        return _nested, (self.nesting_level,)

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        return _session.effective_n_jobs(1 if n_jobs is None else n_jobs)

    def configure(self, n_jobs: int = 1, parallel: Any = None, **options: Any) -> int:
        effective = self.effective_n_jobs(n_jobs)
        if effective == 1:
            _warnings.warn_ignored(_joblib_config.INLINE_REASON, False, **self.backend_kwargs)
            raise FallbackToBackend(SequentialBackend(nesting_level=self.nesting_level))
        if not self._is_own and parallel is not None:
            # Every `Parallel` in a `with` block gets the same backend object. Give each a private
            # copy, so that aborting one does not cancel the batches of the others.
            own = type(self)(
                nesting_level=self.nesting_level,
                inner_max_num_threads=self.inner_max_num_threads,
                **self.backend_kwargs,
            )
            own._is_own = True
            raise FallbackToBackend(own)
        options = _joblib_config.options_of(self, options)
        supported = ("max_nbytes", "mmap_mode", "initializer", "initargs")
        self._settings = {name: options[name] for name in supported if name in options}
        self._settings["directory"] = ArrayDirectory.from_temp_folder(options.get("temp_folder"))
        self._policy = _policy.read_known("allhands.joblib", options)
        needs_processes = self._policy or options.get("initializer")
        if options.get("prefer") == "threads" and _joblib_config.may_use_threads(needs_processes):
            raise FallbackToBackend(ThreadingBackend(nesting_level=self.nesting_level))
        self._settings["workers"] = max(n_jobs, 0)
        self._n_jobs = n_jobs
        self.parallel = parallel
        return effective

    def start_call(self) -> None:
        n_jobs = _session.cluster_n_jobs(self._n_jobs)
        settings = self._settings | self._policy
        if n_jobs != -1:
            settings |= {"n_jobs": n_jobs, "cap": _native.Cap()}
        caller = Caller(
            as_memmap=True,
            lifetime=Lifetime.CALL,
            reads_all_results=not _session.in_task(),
            **settings,
        )
        self._pool = FuturePool(caller, n_jobs if n_jobs > 0 else None)
        # joblib submits more batches as earlier ones finish, so the total is not known yet.
        self._pool.expect_more(True)
        #: The number of batches in flight beyond those that joblib would have submitted.
        self._extra_batches = 0
        self._has_had_extra_batches = False
        if self.parallel is not None and not _session.is_embedded():
            self.parallel.dispatch_next = self._replace_finished_batch
            if _joblib_config.is_default_pre_dispatch(self.parallel.pre_dispatch):
                self._pool.submit_more = partial(self._submit_extra_batch, self._pool)

    def _submit_extra_batch(self, pool: FuturePool) -> bool:
        """Submit a batch for slots that joblib does not know. Returns False if there is none."""
        parallel = self.parallel
        with parallel._lock:
            if pool is not self._pool or parallel._aborting or parallel._original_iterator is None:
                return False
            self._extra_batches += 1
            self._has_had_extra_batches = True
            self._dispatch_next()
        if parallel._aborting:
            pool.wake()
        return True

    def _replace_finished_batch(self) -> None:
        """Stand in for joblib's `dispatch_next`, which would keep the extra batches up for ever.

        Their size would then be unbounded, because later batches may be much larger.
        """
        if self._extra_batches and (pool := self._pool) and pool.has_surplus():
            self._extra_batches -= 1
        else:
            self._dispatch_next()

    def _dispatch_next(self) -> None:
        type(self.parallel).dispatch_next(self.parallel)
        self._report_end_of_input()

    def _report_end_of_input(self) -> None:
        if self.parallel._original_iterator is None and (pool := self._pool):
            pool.expect_more(False)

    def compute_batch_size(self) -> int:
        return (
            1 if _policy.has_per_call_options(self._policy) else int(super().compute_batch_size())
        )

    def batch_completed(self, batch_size: int, duration: float) -> None:
        """Record the duration of a finished batch.

        On a slow network, also send an extra batch to keep the workers busy.
        """
        parallel = self.parallel
        pool = self._pool
        # Discount the time spent queueing behind the extra batches. joblib would count it as
        # computation, and choose too small a batch size.
        if pool and self._has_had_extra_batches:
            duration = min(duration, AHEAD_MIN * pool.last_call_seconds + pool.window.round_trip)
        elif pool:
            duration /= pool.in_flight_factor()
        super().batch_completed(batch_size, duration)
        is_default = _joblib_config.is_default_pre_dispatch(parallel.pre_dispatch)
        if is_default and pool and pool.is_starved():
            with parallel._lock:
                if parallel._original_iterator is not None:
                    parallel.dispatch_next()

    def stop_call(self) -> None:
        pool, self._pool = self._pool, None
        if pool is not None:
            with suppress(AttributeError):
                del self.parallel.dispatch_next
            pool.cancel(running=True)
            pool.release()
            pool.caller.release()
            pool.caller.arrays.forget()

    def submit(
        self, func: Any, callback: Callable[[Future], object] | None = None
    ) -> Future | None:
        # A completion callback may still submit a batch after the `Parallel` was aborted.
        pool = self._pool
        if pool is None:
            return None
        return pool.submit(name_of(func.items[0][0]), (_run, (func,), {}), callback, func.items)

    def retrieve_result_callback(self, out: Future) -> Any:
        return out.result()

    @contextmanager
    def retrieval_context(self) -> Iterator[None]:
        """Block until the batches finish, instead of letting joblib poll for them.

        A task that polls occupies a core which its nested calls may need. Blocking frees that core.
        """
        parallel = self.parallel
        pool = self._pool
        self._report_end_of_input()
        waits = _session.in_task() or (not parallel.return_generator and parallel.timeout is None)
        if pool and waits and not pool.wait(lambda: parallel._aborting, parallel.timeout):
            raise TaskTimeoutError(f"no task finished within {parallel.timeout} s")
        yield

    def abort_everything(self, ensure_ready: bool = True) -> None:
        self.stop_call()

    def terminate(self) -> None:
        self.stop_call()
        self._settings = {}
        self.reset_batch_stats()

    def get_nested_backend(self) -> tuple["AllhandsBackend", None]:
        return _nested((self.nesting_level or 0) + 1), None


class Delegate(Parallel):  # type: ignore[misc]
    """Runs the calls of an `allhands.Parallel` with joblib, and reports the progress back to it."""

    def run(self, owner: Any, calls: Iterable[Call]) -> Any:
        self._owner = owner
        if getattr(self._backend, "uses_threads", False):
            calls = ((_awaited, validate_call(call), {}) for call in calls)
        elif _joblib_config.kind_of(self._backend) == "multiprocessing":
            calls = ((_forked, (_picklable(validate_call(call)),), {}) for call in calls)
        try:
            return self(calls)
        except multiprocessing.TimeoutError as error:
            raise (
                error if self.timeout is None or error.args else owner._timeout_error()
            ) from None

    def print_progress(self) -> None:
        super().print_progress()
        self._owner.n_dispatched_tasks = self.n_dispatched_tasks
        self._owner._count(self.n_completed_tasks - self._owner.n_completed_tasks)


def _awaited(function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
    return _coroutines.result(function(*args, **kwargs))


def _forked(call: Call) -> Any:
    return _picklable(_awaited(*call))


def _picklable(value: object) -> Any:
    """Wrap `value` for cloudpickle if plain pickle fails. Earlier releases accepted lambdas."""
    try:
        pickle.dumps(value, 5, buffer_callback=lambda _: False)
    except (pickle.PicklingError, AttributeError, TypeError):
        return wrap_non_picklable_objects(value, keep_wrapper=False)
    return value


def _run(batch: Any) -> Any:
    # Calling the batch sets joblib's backend for nested calls.
    batch.items = [(run_all, (batch.items,), {})]
    return batch()[0]


def _nested(level: int | None) -> AllhandsBackend:
    return AllhandsBackend(nesting_level=level)


register_parallel_backend("allhands", AllhandsBackend)
