"""Pickles the arguments of a call apart from its function.

The functions and classes among them that workers cannot import are its *definitions*. Those are
sent with the function, and the arguments refer to them by number.
"""

from contextvars import ContextVar
from typing import Any

from allhands._serialize import _nested_pickles, _script
from allhands._serialize._arrays import INLINE_BYTES_MAX, Arrays
from allhands._serialize._pickling import (
    DEFINITION_TYPES,
    Parcel,
    Pickler,
    is_of_multiprocessing,
    unpack,
)

#: A call with more definitions is pickled in one piece with its function.
DEFINITIONS_MAX = 16

_definitions: ContextVar[list[object]] = ContextVar("definitions")


class MissingDefinition(BaseException):
    """Raised when an argument contains a definition for which there is no room."""

    def __init__(self, value: object) -> None:
        self.value = value


class InputPickler(Pickler):
    """A pickler that also handles locks, queues and other `multiprocessing` objects."""

    def reduce_special(self, value: Any) -> Any:
        if is_of_multiprocessing(type(value)):
            from allhands._serialize import _multiprocessing

            return _multiprocessing.reduce(value, self.arrays)
        return super().reduce_special(value)


class ArgumentPickler(InputPickler):
    """Pickles arguments, and appends the definitions that it meets until there are `room`."""

    def __init__(self, arrays: Arrays, definitions: list[object], room: int = 0) -> None:
        super().__init__(arrays)
        self._definitions = definitions
        self._room = room

    def reduce_special(self, value: Any) -> Any:
        if not isinstance(value, DEFINITION_TYPES):
            return super().reduce_special(value)
        for place, known in enumerate(self._definitions):
            if known is value:
                return definition, (place,)
        if not _script.qualified_name(value) and super().reduce_special(value) is NotImplemented:
            return NotImplemented
        if len(self._definitions) >= self._room:
            raise MissingDefinition(value)
        self._definitions.append(value)
        return definition, (len(self._definitions) - 1,)

    def has_any(self, ids: frozenset[int]) -> bool:
        """Whether the pickle contains one of the objects with these ids."""
        return bool(ids) and not ids.isdisjoint(self.memo.copy())

    def needs_script(self, parcel: Parcel) -> bool:
        """Whether `parcel`, the last one, has a library's own pickle that names a global."""
        if self.length <= INLINE_BYTES_MAX and _nested_pickles.SCRIPT not in parcel[0]:
            return False
        return bool(_nested_pickles.global_names(one for _, one in self.memo.copy().values()))


def definition(place: int) -> object:
    return _definitions.get()[place]


def unpack_arguments(parcel: Parcel, definitions: list[object]) -> Any:
    token = _definitions.set(definitions)
    try:
        return unpack(parcel)
    finally:
        _definitions.reset(token)
