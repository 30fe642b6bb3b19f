"""joblib's `Parallel` and `delayed`, at a cost for each chunk of calls instead of each call.

Everything happens on the caller's thread, which sleeps until a chunk ends.
"""

import math
import operator
import os
import time
import warnings
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing, contextmanager
from itertools import chain
from typing import Any, Literal, Self

from allhands import _chunks, _coroutines, _native, _session
from allhands._arrays import Folder
from allhands._calls import Call, Caller, Sent, name_of, named
from allhands._errors import TaskTimeoutError
from allhands._globals import Lifetime
from allhands._units import size_in_bytes


class Parallel:
    """Runs calls on the cluster. The arguments are those of `joblib.Parallel`, and these differ:

    n_jobs: at most so many calls at once; by default all slots. 1 runs them in this thread.
    backend, require: "threading" and "sharedmem" leave the calls to joblib's threads.
    verbose: any number above 0 shows a progress bar.
    pre_dispatch: how many chunks are with the cluster.
    prefer: with "threads" `n_jobs` may be more than the slots, which run several threads each.
    idle_worker_timeout: has no effect, workers decide that.
    """

    def __init__(
        self,
        n_jobs: int | None = None,
        backend: str | None = None,
        return_as: Literal["list", "generator", "generator_unordered"] = "list",
        verbose: int = 0,
        timeout: float | None = None,
        pre_dispatch: int | str = "2 * n_jobs",
        batch_size: int | Literal["auto"] = "auto",
        temp_folder: str | os.PathLike[str] | None = None,
        max_nbytes: int | str | None = "1M",
        mmap_mode: Literal["r", "r+", "w+", "c"] | None = "r",
        prefer: Literal["processes", "threads"] | None = None,
        require: Literal["sharedmem"] | None = None,
        *,
        initializer: Callable[..., object] | None = None,
        initargs: tuple[Any, ...] = (),
        idle_worker_timeout: float | None = None,
    ) -> None:
        _check(
            "backend",
            backend,
            None,
            "allhands",
            "loky",
            "multiprocessing",
            "threading",
            "sequential",
        )
        _check("return_as", return_as, "list", "generator", "generator_unordered")
        _check("mmap_mode", mmap_mode, None, "r", "r+", "w+", "c")
        _check("prefer", prefer, None, "processes", "threads")
        _check("require", require, None, "sharedmem")
        if batch_size != "auto" and not (hasattr(batch_size, "__index__") and batch_size > 0):
            raise ValueError(
                f"batch_size must be 'auto' or a positive integer, got: {batch_size!r}"
            )
        self.n_jobs = 1 if backend == "sequential" else -1 if n_jobs is None else int(n_jobs)
        self.return_as, self.verbose, self.timeout = return_as, verbose, timeout
        self.pre_dispatch, self.batch_size = pre_dispatch, batch_size
        self._temp_folder = temp_folder
        self._prefers_threads = prefer == "threads"
        self._shares_memory = backend == "threading" or require == "sharedmem"
        self._settings: dict[str, Any] = {
            "max_nbytes": size_in_bytes(max_nbytes),
            "mmap_mode": mmap_mode,
            "initializer": initializer,
            "initargs": initargs,
        }

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        """Executors stay for the next call anyway."""

    def __repr__(self) -> str:
        return f"Parallel(n_jobs={self.n_jobs})"

    def __call__(self, iterable: Iterable[Call]) -> Any:
        """The results, as `return_as` says. The first exception cancels the other calls."""
        if self._shares_memory:
            import joblib

            options = self.return_as, self.verbose, self.timeout, self.pre_dispatch, self.batch_size
            return joblib.Parallel(self.n_jobs, "threading", *options)(iterable)
        is_inline = _session.effective_n_jobs(self.n_jobs) == 1
        chunks = self._inline(iterable) if is_inline else self._on_cluster(iterable)
        if self.return_as == "list":
            with closing(chunks):
                return list(chain.from_iterable(chunks))
        results = _flatten(chunks)
        next(results)
        return results

    def _inline(self, calls: Iterable[Call]) -> Generator[list[Any], None, None]:
        if self._settings["initializer"] is not None:
            self._settings["initializer"](*self._settings["initargs"])
        with _progress(self.verbose, calls) as advance:
            yield []
            for function, args, kwargs in calls:
                yield [_coroutines.result(function(*args, **kwargs))]
                advance(1)

    def _on_cluster(self, calls: Iterable[Call]) -> Generator[list[Any], None, None]:
        """Nothing when the first chunks are sent, then the results of each chunk."""
        threads = self._threads()
        size = None if self.batch_size == "auto" else int(self.batch_size)
        caller = Caller(
            folder=Folder.of_joblib(self._temp_folder), lifetime=Lifetime.ROUND, **self._settings
        )
        run = _Run(caller, calls, size, threads)
        early: dict[int, list[Any]] = {}
        given = 0
        with _progress(self.verbose, calls) as advance, closing(run):
            run.send(self._window(threads))
            yield []
            since = time.monotonic()
            while run.running:
                left = None if self.timeout is None else since + self.timeout - time.monotonic()
                ended = run.wait(left)
                if not ended:
                    raise TaskTimeoutError(
                        f"the next result has not come within the timeout of {self.timeout} s"
                    )
                advance(sum(map(len, ended.values())))
                early |= ended
                run.send(self._window(threads))
                while early and (given in early or self.return_as == "generator_unordered"):
                    results = early.pop(given if given in early else next(iter(early)))
                    given += len(results)
                    yield results
                    since = time.monotonic()

    def _threads(self) -> int:
        """How many calls of a chunk run at once. It divides `n_jobs`, so that all jobs are used."""
        if not self._prefers_threads or self.n_jobs < 0:
            return 1
        slots = range(1, max(_session.slots(), 1) + 1)
        return self.n_jobs // max(used for used in slots if self.n_jobs % used == 0)

    def _window(self, threads: int) -> float:
        """How many chunks may be with the cluster."""
        jobs = _session.effective_n_jobs(self.n_jobs) // threads
        ahead: Any = self.pre_dispatch
        if ahead == "2 * n_jobs":
            ahead = 2 * jobs
        elif ahead == "all":
            ahead = math.inf
        elif isinstance(ahead, str):
            from joblib.parallel import eval_expr

            ahead = eval_expr(ahead.replace("n_jobs", str(jobs)))
        is_capped = self.n_jobs != -1 and _session.may_exceed(jobs)
        return float(max(min(ahead, jobs) if is_capped else ahead, 1))


class _Run:
    """The chunks of one call of `Parallel` that are with the cluster."""

    def __init__(
        self, caller: Caller, calls: Iterable[Call], size: int | None, threads: int
    ) -> None:
        self._caller, self._how = caller, (threads, size is not None)
        self._chunker = _chunks.Chunker(calls, size, threads)
        self._watch = _native.Watch()
        #: By the place of its first call: a chunk, its call, and the bytes that it took.
        self.running: dict[int, tuple[_chunks.Chunk, Sent, int]] = {}

    def send(self, window: float) -> None:
        while len(self.running) < window and (chunk := self._chunker.next()):
            item = chunk.items[0]
            first: Call = item if chunk.function is None else (chunk.function, (item,), {})
            name = name_of(first[0])
            before = self._caller.arrays.stored_bytes
            call = self._caller.pack(
                name, (_chunks.run, (chunk.function, chunk.items, *self._how), {})
            )
            text = self._caller.text(name, first, len(chunk.items))
            sent = self._caller.send(named(name, None), call, text)
            length = len(call.parcel[0]) + self._caller.arrays.stored_bytes - before
            self.running[chunk.start] = chunk, sent, length
            self._watch.add(chunk.start, sent.execution)

    def wait(self, timeout: float | None) -> dict[int, list[Any]]:
        """The results of the chunks that end next, by their places."""
        ended = {}
        for start in self._watch.wait(timeout):
            chunk, sent, length = self.running[start]
            outcome = sent.wait()
            del self.running[start]
            results = outcome.get()
            bytes_each = max(length / len(chunk.items), outcome.nbytes / len(results))
            self._chunker.measure(len(results), outcome.seconds, bytes_each)
            self._chunker.give_back(chunk.after(len(results)))
            ended[start] = results
        return ended

    def close(self) -> None:
        for _, sent, _ in self.running.values():
            sent.execution.cancel()


def _flatten(chunks: Generator[list[Any], None, None]) -> Generator[Any, None, None]:
    with closing(chunks):
        # Work begins with the call, not when the first result is asked for.
        yield next(chunks)
        yield from chain.from_iterable(chunks)


@contextmanager
def _progress(verbose: int, calls: Iterable[Call]) -> Iterator[Callable[[int], object]]:
    if verbose <= 0:
        yield lambda _: None
        return
    with warnings.catch_warnings():
        # A notebook without ipywidgets gets a bar of text, which is no reason to warn.
        warnings.simplefilter("ignore")
        from tqdm.auto import tqdm

    with tqdm(total=operator.length_hint(calls) or None, unit=" calls", miniters=1) as bar:
        yield bar.update


def _check(name: str, value: object, *allowed: object) -> None:
    if value not in allowed:
        raise ValueError(f"{name} must be one of {allowed}, not {value!r}")
