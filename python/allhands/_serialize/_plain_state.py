"""Tells that a small task is unchanged, in a fraction of the time that pickling it takes."""

import operator
import sys
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any

import cloudpickle

from allhands._serialize import _script
from allhands._serialize._pickling import SCALAR_TYPES
from allhands._wrapper import Wrapper

#: Beyond these limits, a snapshot would save little time, or keep much memory.
OBJECTS_MAX = 512
STRING_LENGTH_MAX = 4096

_CONTAINERS = dict, list, tuple

_FUNCTION_ATTRIBUTES = operator.attrgetter(
    "__name__",
    "__qualname__",
    "__module__",
    "__doc__",
    "__defaults__",
    "__kwdefaults__",
    "__annotations__",
    "__dict__",
)


def is_atom(value: Any) -> bool:
    """Whether `value` is small and immutable, and refers to nothing."""
    kind = type(value)
    return kind in SCALAR_TYPES or (kind in (str, bytes) and len(value) <= STRING_LENGTH_MAX)


class Snapshot:
    """Every object that a value's pickle depends on, including the globals of the script.

    `is_complete` is false if they are too many, or if one could change unnoticed, as an array can.
    """

    def __init__(self, value: object) -> None:
        #: Mostly the ids of objects. A new module counts, as it may be a function's submodule.
        self._facts: list[object] = [len(sys.modules)]
        #: The objects that only their ids describe, which therefore must not be reused. The others
        #: are not kept alive, because they may grow.
        self._leaves: list[object] = []
        self.is_complete = not cloudpickle.list_registry_pickle_by_value() and self._collect(value)

    def matches(self, other: "Snapshot") -> bool:
        return self._facts == other._facts

    def _collect(self, root: object) -> bool:
        objects, seen = [root], set()
        for value in objects:
            if is_atom(value):
                self._leaves.append(value)
            elif id(value) not in seen:
                seen.add(id(value))
                parts = self._parts(value)
                if parts is None or len(objects) + len(parts) > OBJECTS_MAX:
                    return False
                if not parts and type(value) not in _CONTAINERS:
                    self._leaves.append(value)
                self._facts += id(value), type(value), len(parts)
                objects += parts
        self._facts += map(id, objects)
        return True

    def _parts(self, value: Any) -> list[Any] | None:
        """The objects that are pickled with `value`, or None if they are unknown."""
        kind = type(value)
        if kind in _CONTAINERS and len(value) <= OBJECTS_MAX:
            return [*value, *value.values()] if kind is dict else [*value]
        if kind is BuiltinFunctionType:
            return [] if type(value.__self__) is ModuleType else None
        if kind is ModuleType:
            return [] if sys.modules.get(value.__name__) is value else None
        is_task = kind.__module__ == "allhands._task" and issubclass(kind, Wrapper)
        if not (is_task or kind in (FunctionType, type)) or not hasattr(value, "__qualname__"):
            return None
        if _script.is_importable(value):
            return []
        place = _script.qualified_name(value)
        # A method is pickled with its class.
        if kind is type or (place and len(place[1]) > 1):
            return None
        self._facts.append(place)
        return [vars(value)] if is_task else self._function_parts(value)

    def _function_parts(self, function: FunctionType) -> list[Any] | None:
        code, found = function.__code__, function.__globals__
        script = _script.script_of(function)
        if script is None or "__subclasses__" in code.co_names:
            return None
        names = [name for name in _script.global_names(code) if name in found]
        cells = _script.cells(function)
        self._leaves.append(code)
        self._facts.append((id(code), script, found.get("__package__"), names, [*cells]))
        return [*_FUNCTION_ATTRIBUTES(function), *map(found.get, names), *cells.values()]
