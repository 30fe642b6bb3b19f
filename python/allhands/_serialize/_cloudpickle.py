"""Every private name of cloudpickle that allhands uses, and how it pickles a function by value.

A new release of cloudpickle may change these names, so `pyproject.toml` caps its version.
"""

from collections.abc import Callable, Iterable
from types import CodeType, FunctionType, ModuleType
from typing import Any

from cloudpickle import cloudpickle

from allhands._serialize import _deferred

#: The classes that are pickled by value have ids, by which a process recognises those that it has.
ID_OF_CLASS = cloudpickle._DYNAMIC_CLASS_TRACKER_BY_CLASS
CLASS_OF_ID = cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID
ensure_class_id: Callable[[type], str] = cloudpickle._get_or_create_tracker_id

#: The names of the modules that were passed to `register_pickle_by_value`.
BY_VALUE_MODULES: set[str] = cloudpickle._PICKLE_BY_VALUE_MODULES
is_registered_by_value: Callable[[ModuleType], bool] = cloudpickle._is_registered_pickle_by_value
is_pickled_by_reference: Callable[[Any], bool] = cloudpickle._should_pickle_by_reference

#: The classes that have no importable name, such as that of a function.
BUILTIN_TYPES = cloudpickle._BUILTIN_TYPE_NAMES
REDUCERS: dict[type, Callable[[Any], Any]] = cloudpickle.Pickler._dispatch_table

#: Makes a class that is no enum, without its attributes.
make_skeleton_class = cloudpickle._make_skeleton_class
#: Unlike `cell_contents`, this has a value for an empty cell too.
cell_value: Callable[[Any], object] = cloudpickle._get_cell_contents


class Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    def _dynamic_function_reduce(self, function: FunctionType) -> Any:
        args, state = self._function_getnewargs(function), _state_of(function)
        return cloudpickle._make_function, args, state, None, None, cloudpickle._function_setstate


def _state_of(function: FunctionType) -> tuple[dict[str, Any], dict[str, Any]]:
    """cloudpickle's own version fails on some annotations, and finds submodules slowly."""
    found = function.__globals__
    names = cloudpickle._extract_code_globals(function.__code__)
    used = {name: found[name] for name in names if name in found}
    cells = map(cell_value, function.__closure__ or ())
    # Names are copied, so that the pickle does not depend on which strings Python has interned.
    slots = {
        "__name__": "".join(function.__name__),
        "__qualname__": "".join(function.__qualname__),
        "__annotations__": _deferred.annotations(function),
        "__kwdefaults__": function.__kwdefaults__,
        "__defaults__": function.__defaults__,
        "__module__": function.__module__,
        "__doc__": function.__doc__,
        "__closure__": function.__closure__,
        "_cloudpickle_submodules": submodules(function.__code__, [*used.values(), *cells]),
        "__globals__": used,
    }
    return {"".join(name): value for name, value in vars(function).items()}, slots


def submodules(code: CodeType, used: Iterable[object]) -> list[ModuleType]:
    """Return the imported submodules of the packages in `used` that `code` can name.

    A function that uses `xml.dom` after `import xml.dom` needs that submodule on the worker too.
    """
    packages = [
        one.__name__
        for one in map(_deferred.resolved, used)
        if isinstance(one, ModuleType) and getattr(one, "__package__", None)
    ]
    found: list[ModuleType] = []
    while packages:
        names = [f"{package}.{name}" for package in packages for name in code.co_names]
        imported = {name: one for name in names if (one := _deferred.module(name)) is not None}
        found += imported.values()
        packages = list(imported)
    return found
