"""Sending a call, and reading its outcome. All ways to call stand on this."""

import functools
import hashlib
import math
import pickle
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeAlias

from allhands import _native, _output, _session
from allhands._arrays import INLINE_BYTES_MAX, Arrays
from allhands._errors import ClusterError
from allhands._pickling import Parcel, load_exception, pack, unpack, unpicklable

Call: TypeAlias = tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any]]

named = functools.cache(_native.Function)


def name_of(function: Any) -> str:
    """What people call a function."""
    # Partials, and the wrapper of scikit-learn.
    function = getattr(function, "func", None) or getattr(function, "function", None) or function
    name = str(getattr(function, "__qualname__", type(function).__qualname__))
    module = getattr(function, "__module__", None)
    return name if module in (None, "__main__", "builtins") else f"{module}.{name}"


class Caller:
    """Sends calls that have the same settings. `options` are those of `_native.Options`."""

    def __init__(
        self,
        *,
        max_nbytes: int | None = INLINE_BYTES_MAX,
        mmap_mode: str | None = "r",
        as_memmap: bool = False,
        initializer: Callable[..., object] | None = None,
        initargs: Sequence[object] = (),
        env: Mapping[str, str] | None = None,
        **options: Any,
    ) -> None:
        self.arrays = Arrays(
            math.inf if max_nbytes is None else max_nbytes,
            writable=mmap_mode != "r",
            as_memmap=as_memmap and mmap_mode is not None,
            parts=True,
            files=not _session.in_task(),
            same_machine=_session.is_embedded(),
        )
        self._inherited = _session.thread.inherited
        self._env, self._said = dict(env or {}), options
        self._initializer = self._inherited[1:] if self._inherited else []
        self._look_around()
        if initializer is not None:
            self._initialize(initializer, tuple(initargs))

    def _initialize(self, initializer: Callable[..., object], args: tuple[object, ...]) -> None:
        if not callable(initializer):
            raise TypeError("initializer must be a callable")
        parcel = self.pack(
            name_of(initializer), (initializer, args, {}), _session.REPEATED_BYTES_MAX
        )
        digest = hashlib.sha256(parcel[0])
        for array in parcel[1]:
            digest.update(array.map(False))
        # Calls with another initializer get other processes.
        self._env["ALLHANDS_PYTHON_INITIALIZER"] = digest.hexdigest()
        self._initializer = [parcel]
        self._look_around()

    def _look_around(self) -> None:
        self._modules = len(sys.modules)
        context, env = (self._inherited[0], {}) if self._inherited else _session.session().context()
        self._common = [context, *self._initializer]
        self._options = _native.Options(env | self._env, **self._said)

    def pack(
        self,
        name: str,
        call: Call,
        inline_bytes_max: int = INLINE_BYTES_MAX,
        retry_when: object = None,
    ) -> Parcel:
        if self._modules != len(sys.modules):
            self._look_around()
        main: dict[str, Any] = {}
        try:
            return pack(
                (call, main, retry_when), self.arrays, inline_bytes_max=inline_bytes_max, main=main
            )
        except Exception as error:
            raise unpicklable(f"the task to send it to the workers, a call of {name}", error)  # noqa: B904

    def send(
        self,
        function: _native.Function,
        call: Parcel,
        awaited: Sequence[_native.Execution] = (),
        key: str = "",
    ) -> _native.Execution:
        return function.submit(self._options, [call, *self._common], awaited, key)


def read(outcome: tuple[bool, Parcel]) -> tuple[Any, BaseException | None, float]:
    """A task's value, its exception, and how many seconds it took."""
    has_returned, parcel = outcome
    try:
        value, seconds, warned = unpack(parcel)
    except ClusterError as error:
        return None, error, 0
    except Exception as error:
        refusal = pickle.UnpicklingError(f"Could not unpickle the result of a task: {error!r}")
        refusal.__cause__ = error
        return None, refusal, 0
    try:
        _output.warn(warned)
    except Warning as error:
        if has_returned:
            return None, error, seconds
    return (value, None, seconds) if has_returned else (None, load_exception(*value), seconds)
