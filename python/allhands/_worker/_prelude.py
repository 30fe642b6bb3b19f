"""Unpickles on a worker, once, the function and globals that the calls of a batch share.

joblib and process pools give each call a fresh copy of its function, including the closure or the
bound object. To match that, the function is unpickled again if a call has modified it.
"""

import io
import pickle
import struct
import sys
from collections import deque
from collections.abc import Callable
from contextvars import ContextVar
from time import perf_counter
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any, NamedTuple

from allhands._serialize import _installer, _script
from allhands._serialize._arrays import INLINE_BYTES_MAX
from allhands._serialize._pickling import Parcel
from allhands._worker import _nesting
from allhands._wrapper import as_scheduled

#: A bundle's number in its run, and a call's place in it.
PLACE = struct.Struct("<QI")

#: Quick calls may share their objects, as in one of joblib's batches, which take this long.
SHARED_SECONDS_MAX = 0.2
#: What new copies for such calls may cost: so many seconds, and this share of the time.
FIRST_SECONDS, SHARE_OF_TIME = 0.02, 0.02


class Prelude(NamedTuple):
    function: Callable[..., Any] | None
    definitions: list[object]
    retry_when: Any
    ancestry: _nesting.Ancestry | None
    #: Whether even quick calls must not see each other's changes.
    is_exact: bool


_definitions: ContextVar[list[object]] = ContextVar("definitions")


def definition(place: int) -> object:
    return _definitions.get()[place]


class Loaded:
    """The unpickled function and globals that the calls of one `Parallel` or `map` share.

    `load` is the function that unpickles. `is_alone`: this process runs only one call at a time.
    """

    def __init__(
        self, parcels: list[Parcel], load: Callable[[Parcel], Any], is_alone: bool
    ) -> None:
        self.parcels, self._load, self._is_alone = parcels, load, is_alone
        self._credit, self._since = FIRST_SECONDS, perf_counter()
        #: The seconds that the latest copies took.
        self._took = deque([0.0], maxlen=3)
        #: Its number with the count of assignments to globals after it was read, and its calls.
        self._bundle: tuple[object, list[Any]] = None, []
        self._is_changing = False
        self._read()
        function = self.prelude.function
        self._has_state = is_alone and function is not None and has_state(function)
        self._state = _state_of(function) if self._has_state else b""

    def _read(self) -> None:
        self.prelude = Prelude(*self._load(self.parcels[0]))
        self._assignments, self._is_used = _installer.assignments, False

    def restore_globals(self) -> None:
        """Reload the batch's globals if the calls of another batch have replaced them."""
        if self._assignments != _installer.assignments:
            self._read()
            self._state = _state_of(self.prelude.function) if self._has_state else b""

    def function(self) -> Callable[..., Any]:
        """Return the function to call. If a call changes its state, the next gets a fresh copy."""
        return self._call if self._has_state else self._unchanged()

    def _call(self, /, *args: Any, **kwargs: Any) -> Any:
        return as_scheduled(self._unchanged())(*args, **kwargs)

    def _unchanged(self) -> Callable[..., Any]:
        if self._has_state and self._is_used and self._is_due():
            begun = perf_counter()
            # A function that has changed once is not compared again.
            self._is_changing |= self._state is None
            if self._is_changing or _state_of(self.prelude.function) != self._state:
                self._is_changing = True
                self._read()
            self._spend(begun)
        self._is_used = True
        assert self.prelude.function is not None
        return self.prelude.function

    def _is_due(self) -> bool:
        passed = perf_counter() - self._since
        is_affordable = self._credit + SHARE_OF_TIME * passed > 0
        return is_affordable or passed > SHARED_SECONDS_MAX or self.prelude.is_exact

    def _spend(self, begun: float) -> None:
        now = perf_counter()
        credit = min(self._credit + SHARE_OF_TIME * (begun - self._since), FIRST_SECONDS)
        # A busy machine or the garbage collector may prolong a copy: that must not change results.
        self._took.append(now - begun)
        self._credit, self._since = credit - min(self._took), now

    def call_of(self, parcel: Parcel, place: bytes) -> Any:
        """Unpickle the function and the arguments of one call."""
        if not place:
            token = _definitions.set(self.prelude.definitions)
            try:
                function, args, kwargs = self._load(parcel)
            finally:
                _definitions.reset(token)
            return self._unchanged() if function is None else function, args, kwargs
        number, index = PLACE.unpack(place)
        version, calls = self._bundle
        if version != (number, _installer.assignments) or calls[index] is None:
            calls = self._load(parcel)
        elif self._is_alone and self._is_due():
            begun = perf_counter()
            calls = self._load(parcel)
            self._spend(begun)
        call, calls[index] = calls[index], None
        version = number, _installer.assignments
        self._bundle = (version, calls) if index + 1 < len(calls) else (None, [])
        return call


def has_state(function: Any) -> bool:
    """Whether a function carries mutable state: a closure, defaults or a bound object."""
    if isinstance(function, BuiltinFunctionType):
        return not isinstance(function.__self__, ModuleType | type | None)
    if isinstance(function, FunctionType):
        inside = function.__closure__ or function.__defaults__ or function.__kwdefaults__
        return not _is_named(function) and bool(inside)
    return not _is_named(function)


def _is_named(value: Any) -> bool:
    """Whether `value` is a class, a module, or a function that can be looked up by its name."""
    module = sys.modules.get(getattr(value, "__module__", None) or "")
    found = getattr(module, str(getattr(value, "__qualname__", "")), None)
    return isinstance(value, type | ModuleType) or found is value or bool(_script.place_of(value))


class _StatePickler(pickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        if value is int or value is list:
            return NotImplemented
        if isinstance(value, type | ModuleType | FunctionType) and _is_named(value):
            return int, (id(value),)
        if isinstance(value, FunctionType):
            cells = [cell.cell_contents for cell in value.__closure__ or ()]
            inside = cells, value.__defaults__, value.__kwdefaults__, vars(value)
            return list, (), None, iter(inside)
        return NotImplemented


def _is_compared(buffer: pickle.PickleBuffer) -> bool:
    view = memoryview(buffer)
    if not view.readonly and view.nbytes > INLINE_BYTES_MAX:
        raise OverflowError("cannot check a function's state for changes: a buffer is too large")
    return not view.readonly


def _state_of(function: object) -> bytes | None:
    """A pickle of a function's state, to detect changes. None if it cannot be pickled."""
    file = io.BytesIO()
    try:
        _StatePickler(file, 5, buffer_callback=_is_compared).dump(function)
    except Exception:
        return None
    return file.getvalue()
