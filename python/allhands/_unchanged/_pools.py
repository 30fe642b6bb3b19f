"""Our pools, for code that has asked for standard ones and may rely on more of a fork."""

import pickle
import sys
from collections.abc import Callable
from types import CodeType, FunctionType
from typing import Any, NamedTuple

from allhands import _futures, _process_pool, _user_code
from allhands._serialize._pickling import unpicklable_global
from allhands._shipping import _library_globals
from allhands._submit import _warnings
from allhands._submit._pool import FuturePool, executor_pools
from allhands._unchanged._options import Options


class Origin(NamedTuple):
    #: The name of the module that has made the pool.
    maker: str
    initializer: object


class Executor(_futures.Executor):
    _IS_UNPORTED = True

    #: A program that calls `type(pool)` makes one without `_begin`.
    _origin = Origin("__main__", None)
    _has_forked = False
    #: The code of the last plain function that was called. A method would keep its object alive.
    _last_code: CodeType | None = None

    def _begin(self, options: Options, origin: Origin, given: dict[str, Any]) -> None:
        self.__init__(**_sized(given, "max_workers", options), **options.policy)  # type: ignore[misc]
        self._adopt(origin)

    def _adopt(self, origin: Origin) -> None:
        self._origin = origin
        self._pool.on_waiting = _tell_of_idle_slots

    def _fork(self) -> None:
        """Take what a fork would inherit now."""
        caller = self._pool.caller
        with self._lock:
            if caller.is_like_fork and not self._has_forked:
                self._has_forked = True
                caller.fork(self._origin.maker, forks_again=self._replaces_processes)
                caller.send_globals_of(_library_globals.modules_of(self._origin.initializer))

    def _before_calls(self, function: Callable[..., Any]) -> None:
        is_plain = type(function) is FunctionType and not vars(function)
        code = function.__code__ if is_plain else None
        if (code is None or code is not self._last_code) and self._pool.caller.is_like_fork:
            with self._lock:
                self._fork()
                self._pool.caller.send_globals_of(_library_globals.modules_of(function))
                self._last_code = code

    def _refuse(self, is_awaited: bool, error: Exception) -> None:
        """Raise at once if a standard pool might have run the call: nothing expects its failure."""
        is_in_global = unpicklable_global(error.__cause__) is not None
        if not (is_in_global or getattr(error.__cause__, "needs_same_machine", False)):
            super()._refuse(is_awaited, error)
            return
        maker = self._origin.maker
        refusal = pickle.PicklingError(
            f"{error}. To keep this pool on this machine, use `python -m allhands --local {maker}` "
            f"or `allhands.pools(local={maker!r})`"
        )
        if _user_code.thread.serves:
            # An `imap` is fed by a thread of ours, whose error only its results show.
            super()._refuse(False, refusal)
        raise refusal from error.__cause__


class _PoolExecutor(Executor, _process_pool.PoolExecutor):
    pass


class Pool(_process_pool.Pool):
    _EXECUTOR = _PoolExecutor
    _executor: _PoolExecutor

    def _begin(self, options: Options, origin: Origin, given: dict[str, Any]) -> None:
        self.__init__(**_sized(given, "processes", options), **options.policy)  # type: ignore[misc]
        self._executor._adopt(origin)
        # Unlike an executor, the standard pool forks before its first call.
        self._executor._fork()


def _sized(given: dict[str, Any], name: str, options: Options) -> dict[str, Any]:
    return given if given.get(name) is not None else given | {name: options.default_size()}


def _tell_of_idle_slots(pool: FuturePool) -> None:
    size, slots = pool.window.running_max, pool.window.slots
    if size is None or pool.unfinished_calls() <= size:
        return
    busy = [one for one in list(executor_pools) if one.unfinished_calls()]
    used = sum((one.window.running_max or slots) * one.caller.cpus for one in busy)
    if 2 * used < slots and _warnings.is_new("idle slots"):
        # A warning would make the program fail under `-W error`.
        print(
            f"allhands: calls are waiting, but a pool of size {size} uses only "
            f"{size * pool.caller.cpus} of the cluster's {slots} slots. Give it more processes, or "
            "leave out their number",
            file=sys.stderr,
        )
