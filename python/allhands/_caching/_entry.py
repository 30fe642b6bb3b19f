"""Reads and writes the cache entry of one call, for `Memory`.

On a miss the caller *reserves* the key and computes the result. Others who need the same key wait
for that result: threads of this process on a future, other processes through the cluster.
"""

import functools
import os
import warnings
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from typing import Any, Literal

from allhands import _native
from allhands._errors import ClusterError, TaskCancelledError, TaskError
from allhands._serialize import _run_report
from allhands._serialize._arrays import Arrays
from allhands._serialize._pickling import Parcel, pack, unpack
from allhands._submit import _session
from allhands._worker import _nesting

#: How long a task keeps its slot while it waits for the cache. Freeing the slot at once would be
#: costly, because the next task in that slot needs another process.
LINGER_SECONDS = 0.5

#: How long the program waits for a large result to be uploaded to a worker. The upload cannot start
#: until a slot is free.
UPLOAD_SECONDS = 2.0

results_of = functools.cache(_native.Results)

#: The cache entries that a thread of this process is looking up or computing. Each has a future
#: that completes when that thread is done.
_claims: dict[str, Future[None]] = {}
os.register_at_fork(after_in_child=_claims.clear)


class Entry:
    """The cache entry of one call."""

    def __init__(self, function: _native.Function, name: str, key: str) -> None:
        self._results = results_of(function)
        self._name = name
        self._key = key
        self._id = f"{name} {key}"
        #: True if waiting for another caller would deadlock, as in a recursive call with the same
        #: key.
        self.must_not_wait = self._id in _nesting.computing.get()
        self._claim: Future[None] | None = None
        self._reservation: _native.Execution | None = None
        self._uploads = {} if _session.in_task() else _session.session().uploads()

    def claim(self) -> Future[None] | None:
        """Make this thread the only one in the process that looks up or computes this entry.

        If another thread already does, return a future that completes when that thread is done.
        """
        if self.must_not_wait:
            return None
        own: Future[None] = Future()
        own.set_running_or_notify_cancel()
        claim = _claims.setdefault(self._id, own)
        self._claim = own if claim is own else None
        return None if claim is own else claim

    def request(self, step: Literal["find", "reserve"]) -> _native.Execution:
        if self.must_not_wait or step == "find" or (self._results, self._key) in self._uploads:
            return self._results.ask(_options(), "find", self._key)
        self._reservation = self._results.ask(_options(), step, self._key)
        return self._reservation

    def response(self, request: _native.Execution) -> Parcel | None:
        """Wait for a cache lookup. Returns the pickled result, or None on a miss."""
        try:
            is_hit, parcel = _wait(request, None) or (False, None)
        except TaskCancelledError:
            raise
        except TaskError:
            # The workers that stored the result are gone, so this counts as a cache miss.
            return None
        if upload := self._uploads.get((self._results, self._key)):
            return upload[1]
        if is_hit:
            self._reservation = None
        return parcel if is_hit else None

    def find(self) -> Parcel | None:
        return self.response(self.request("find"))

    def exists(self, max_age_ms: int | None) -> bool:
        """Whether there is a result. Only a task fetches it to find out."""
        if _session.in_task():
            return self.find() is not None
        with suppress(ClusterError):
            age_ms = self._results.age_ms(self._key)
            return age_ms is not None and (max_age_ms is None or age_ms <= max_age_ms)
        return False

    def read(self, parcel: Parcel | None) -> tuple[Any] | None:
        """Unpickle a cached result as `(value,)`. Returns None if it is missing or unreadable."""
        try:
            return None if parcel is None else (unpack(parcel)[0],)
        except Exception as error:
            _warn(f"cannot read the cached result of {self._name}, so it is recomputed: {error!r}")
            return None

    @contextmanager
    def computing(self) -> Iterator[None]:
        token = _nesting.computing.set((*_nesting.computing.get(), self._id))
        try:
            yield
        finally:
            _nesting.computing.reset(token)

    def store(self, value: object, seconds: float) -> bool:
        """Store a result in the cache, and return whether that succeeded."""
        try:
            return self.write(value, seconds)
        except TaskCancelledError:
            raise
        except Exception as error:
            _warn(f"cannot cache the result of {self._name}: {error!r}")
            return False

    def write(self, value: object, seconds: float) -> bool:
        """Like `store`, but a failure is an exception."""
        data, arrays, executions = pack((value, None), Arrays(writable=True))
        if executions:
            return False

        parcel = _run_report.pack(seconds, None) + data, arrays, executions
        stored = self._results.store(_options(), self._key, parcel, seconds)
        self._reservation = None
        self._uploads.pop((self._results, self._key), None)

        if not _wait(stored, UPLOAD_SECONDS if arrays and not _session.in_task() else None):
            self._uploads[self._results, self._key] = stored, parcel
        return True

    def forget(self) -> None:
        self._uploads.pop((self._results, self._key), None)
        self._results.forget(self._key)

    def close(self) -> None:
        """Release the cache key, so that the next waiting caller can proceed."""
        try:
            if self._reservation is not None:
                with suppress(ClusterError):
                    self._reservation.cancel()
                    _wait(self._results.ask(_options(), "release", self._key), LINGER_SECONDS)
        finally:
            if self._claim is not None:
                _claims.pop(self._id, None)
                self._claim.set_result(None)


def _options() -> _native.Options:
    """Return the scheduling options for requests to the cache.

    A large result is written to the cache by a helper task. These options give that task the same
    surroundings as the program's other tasks, so it can reuse their executor processes.
    """
    now = None if _session.in_task() else _session.session().call_environment()
    if now is None:
        return _native.Options(_nesting.EXCLUSIVE)
    return _native.Options(now.at_start | now.surroundings | _nesting.EXCLUSIVE)


def _wait(step: _native.Execution, timeout: float | None) -> tuple[bool, Parcel] | None:
    if _session.in_task():
        step.linger(LINGER_SECONDS)
    # A cache step is never computed again, so the read needs no confirmation.
    ended = step.wait(timeout)
    return None if ended is None else ended[:2]


def _warn(text: str) -> None:
    from joblib.memory import CacheWarning

    warnings.warn(text, CacheWarning, stacklevel=5)
