"""`with allhands.pools():`, in which a new pool of the standard library becomes one of ours.

Libraries have imported the standard classes long before, under any name. So the block replaces
their `__init__`, which changes the class of the new object.
"""

import functools
import inspect
import multiprocessing.pool
import os
import pickle
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from typing import Any

from allhands import _user_code
from allhands._submit import _session, _warnings
from allhands._unchanged import _lambdas, _pools
from allhands._unchanged._differences import Difference
from allhands._unchanged._options import Options

#: The options of the open blocks of all threads. The latest one holds.
_blocks: list[Options] = []
_lock = threading.Lock()
os.register_at_fork(
    before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_lock.release
)


@contextmanager
def pools(
    n_jobs: int | None = -1,
    *,
    initializer: Callable[..., object] | None = None,
    initargs: Iterable[Any] = (),
    local: str | Iterable[str] = (),
    **policy: Any,
) -> Iterator[None]:
    """Run each new `multiprocessing.Pool` and `ProcessPoolExecutor` on the cluster, inside `with`.

    Use it for libraries that make their own pool. The block holds for all threads. Thread pools,
    subclasses and pools that were made before stay as they are. Without a cluster and without
    options, so does a pool that would fork. `python -m allhands` does the same for a whole program,
    and for joblib too. It also gives all calls the program's hash seed.

    A `Pool` counts as forked when it is made, and an executor at its first call. To end a stuck
    call, kill the pool's processes through `multiprocessing.active_children()`,
    `executor._processes` or `terminate_workers()`. Killing one ends all calls of that pool.

    Parameters
    ----------
    n_jobs : int or None
        The size of each pool that sets none. -1 uses all slots.
    initializer : callable, optional
        Runs once in each process, before the pool's own initializer.
    initargs : tuple
        The arguments of `initializer`.
    local : str or iterable of str
        Modules or packages whose pools stay as they are. The script is `"__main__"`.
    **policy
        The policy options of `allhands.task`, such as `resources`, `retries` and `timeout`, and
        joblib's `inner_max_num_threads`. An unknown option is ignored with a warning.

    Examples
    --------
    >>> import allhands, multiprocessing
    >>> with allhands.pools(retries=2), multiprocessing.Pool() as pool:
    ...     isinstance(pool, allhands.Pool), pool.map(abs, [-1, -2])
    (True, [1, 2])
    """
    options = Options.read(n_jobs, initializer, initargs, local, **policy)
    begin(options)
    try:
        yield
    finally:
        _end(options)


def begin(options: Options) -> None:
    with _lock:
        if not _blocks:
            for interception in _INTERCEPTIONS:
                interception.begin()
        _blocks.append(options)


def _end(options: Options) -> None:
    with _lock:
        _blocks[:] = [one for one in _blocks if one is not options]
        if not _blocks:
            for interception in _INTERCEPTIONS:
                interception.end()


class _Interception:
    """Makes the new instances of the class `standard` instances of `ours`."""

    def __init__(self, standard: Any, ours: type[_pools.Pool | _pools.Executor]) -> None:
        self._standard = standard
        self._ours = ours

    def begin(self) -> None:
        original = self._standard.__init__

        @functools.wraps(original)
        def initialize(pool: Any, /, *args: Any, **kwargs: Any) -> None:
            blocks = _blocks[-1:]
            if not (blocks and self._take_over(pool, blocks[0], args, kwargs)):
                original(pool, *args, **kwargs)

        self._original = original
        self._standard.__init__ = self._replacement = initialize

    def end(self) -> None:
        # Another library may have wrapped our function since, which then passes everything on.
        if self._standard.__init__ is self._replacement:
            self._standard.__init__ = self._original

    def _take_over(self, pool: Any, options: Options, args: Any, kwargs: Any) -> bool:
        """Initialize `pool`, or return False if the standard class is to do that as usual."""
        # A daemonic process may have no pool, and some libraries rely on that error.
        if isinstance(pool, multiprocessing.pool.ThreadPool) or _is_daemonic():
            return False
        maker = _user_code.calling_module()
        if options.is_local(maker):
            return False

        given = inspect.signature(self._original).bind(pool, *args, **kwargs).arguments
        del given["self"]
        # Nothing is more exact than a fork, or quicker.
        needs_tasks = _session.has_cluster() or _session.has_env() or not options.is_empty()
        if not needs_tasks and self._ours._would_standard_fork(given):
            _lambdas.allow()
            return False
        if type(pool) is not self._standard:
            name = f"{type(pool).__module__}.{type(pool).__qualname__}"
            _tell_local(maker, f"it is of the subclass {name}")
            return False
        if _session.entered is not None:
            _tell_local(maker, "a task has made it")
            return False

        own = given.get("initializer")
        given["initializer"], given["initargs"] = options.initializer_before(
            own, given.get("initargs", ())
        )
        pool.__class__ = self._ours
        try:
            pool._begin(options, maker, given, own)
        except pickle.PicklingError as error:
            cause = f"its initializer cannot be sent: {error.__cause__ or error}"
        except Difference as difference:
            cause = str(difference)
        else:
            return True

        vars(pool).clear()
        pool.__class__ = self._standard
        self._original(pool, **given)
        _tell_local(maker, cause)
        return True


def _is_daemonic() -> bool:
    return multiprocessing.current_process().daemon


def _tell_local(maker: str, cause: str) -> None:
    pool = "the script's pool" if maker == "__main__" else f"the pool of {maker}"
    _warnings.tell_once(f"{pool} stays a standard one on this machine, because {cause}")


_INTERCEPTIONS = (
    _Interception(multiprocessing.pool.Pool, _pools.Pool),
    _Interception(ProcessPoolExecutor, _pools.Executor),
)
