"""Namespaces for functions and classes that executor processes cannot import.

A *script* is a module whose functions are pickled by value: `__main__`, or one loaded by its path.
An executor process has a namespace for each, which lasts as long as the process.
"""

import dis
import functools
import re
import sys
from contextlib import suppress
from itertools import chain
from types import CodeType, FunctionType, ModuleType
from typing import Any, TypeAlias

import cloudpickle

from allhands._serialize._cloudpickle import BY_VALUE_MODULES, is_registered_by_value

#: Locates a function or class: (the script's module name, the parts of its qualified name).
QualifiedName: TypeAlias = tuple[str, tuple[str, ...]]

#: The type of a function with `functools.cache`.
LRU_CACHE_TYPE: type[Any] = type(functools.cache(int))

#: The globals of scripts that have no module object in this process, by script name.
_received: dict[str, dict[str, Any]] = {}


def namespace(script: object) -> dict[str, Any] | None:
    """Return the globals of a module that is pickled by value, like `__main__`, or else None."""
    if script in ("__main__", "__mp_main__"):
        return _received.get("__main__") or vars(sys.modules["__main__"])
    if not isinstance(script, str):
        return None
    if script in _received:
        return _received[script]
    is_script = script in BY_VALUE_MODULES and script in sys.modules
    return vars(sys.modules[script]) if is_script else None


def receive(script: str, package: str | None) -> dict[str, Any]:
    """Get or create the dict that holds a script's globals on a worker."""
    found = namespace(script)
    if found is None:
        found = _received[script] = {"__name__": script}
    found["__package__"] = package
    return found


def script_of(function: FunctionType) -> str | None:
    """The name of the script whose globals a function uses, or None."""
    # IPython's `%run` removes `__name__` from the globals.
    name = function.__globals__.get("__name__") or (
        "__main__" if function.__module__ == "__main__" else None
    )
    if name == "__mp_main__":
        # In a child that multiprocessing has spawned, `__main__` has only a copy of the real
        # globals.
        _received["__main__"] = function.__globals__
    if name == "__main__" and namespace(name) is not function.__globals__:
        # The function comes from a file that IPython's `%run` or `runpy` ran with separate globals.
        _received[name := f"__run_{id(function.__globals__)}__"] = function.__globals__
    return _canonical(name) if namespace(name) is function.__globals__ else None


def qualified_name(value: Any) -> QualifiedName | None:
    """Return (module name, qualified name) for a function or class of the user's script.

    Returns None if it is defined elsewhere, or cannot be looked up by that name.
    """
    script = getattr(value, "__module__", None)
    name = getattr(value, "__qualname__", None)
    if not isinstance(name, str) or namespace(script) is None:
        return None
    place = _canonical(script), tuple(name.split("."))
    return place if find(place) is value else None


def find(place: QualifiedName) -> Any:
    """Return the object that a (script name, qualified name) pair names, or None."""
    script, (first, *rest) = place
    found = (namespace(script) or {}).get(first)
    for name in rest:
        found = getattr(found, name, None) if isinstance(found, type) else None
    return found


def is_importable(value: Any) -> bool:
    """Whether another process finds a function or class under its name, in an imported module."""
    found: Any = sys.modules.get(value.__module__)
    for name in value.__qualname__.split("."):
        found = getattr(found, name, None)
    return found is value and namespace(value.__module__) is None


def is_at_top_of_module(value: Any) -> bool:
    """A quick test that is true for most of the functions and classes that are importable."""
    module = value.__module__
    return (
        getattr(sys.modules.get(module), value.__qualname__, None) is value
        and module not in ("__main__", "__mp_main__")
        and module not in _received
        and not (BY_VALUE_MODULES and is_registered_by_value(sys.modules[module]))
    )


def _canonical(script: Any) -> str:
    return "__main__" if script == "__mp_main__" else str(script)


@functools.lru_cache(maxsize=4096)
def global_names(code: CodeType) -> tuple[str, ...]:
    """The globals that a function reads or writes, including its nested definitions."""
    uses = ("LOAD_GLOBAL", "STORE_GLOBAL", "DELETE_GLOBAL", "LOAD_NAME")
    names = [one.argval for one in dis.get_instructions(code) if one.opname in uses]
    # Strings can refer to globals too: `@name` in a pandas query, and any name in `eval`.
    lookup = r"[^\W\d]\w*" if {"eval", "exec", "globals"} & {*names} else r"(?<=@)[^\W\d]\w*"
    for constant in code.co_consts:
        if isinstance(constant, str) and {"eval", "exec", "globals", "query"} & {*code.co_names}:
            names += re.findall(lookup, constant)
        if isinstance(constant, CodeType):
            names += global_names(constant)
    own = ("__name__", "__package__", "__builtins__", "__spec__", "__annotations__")
    return tuple(name for name in dict.fromkeys(names) if name not in own)


@functools.lru_cache(maxsize=4096)
def assigned_names(code: CodeType) -> tuple[str, ...]:
    return tuple(one.argval for one in dis.get_instructions(code) if one.opname == "STORE_GLOBAL")


def code_objects(code: CodeType) -> list[CodeType]:
    """Return `code` and all code objects nested in it. Cache keys depend on their order."""
    inner = (code_objects(one) for one in code.co_consts if isinstance(one, CodeType))
    return [code, *chain.from_iterable(inner)]


def attribute_names(code: CodeType) -> tuple[str, ...]:
    """All names in a function's code, including the attributes that it reads."""
    return tuple(name for one in code_objects(code) for name in one.co_names)


def cells(function: FunctionType) -> dict[str, object]:
    """The variables in a function's closure that have a value."""
    found = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):
            found[name] = cell.cell_contents
    return found


def attributes(value: object) -> dict[str, Any]:
    """The `__dict__` of an object, without running any of its code."""
    with suppress(Exception):
        if type(found := object.__getattribute__(value, "__dict__")) is dict:
            return found
    return {}


def subclass_names(script: str) -> list[str]:
    """Return the names of a script's classes that inherit from a class defined in a script."""
    classes = {
        name: one for name, one in (namespace(script) or {}).items() if isinstance(one, type)
    }
    return [name for name, one in classes.items() if any(map(qualified_name, one.__bases__))]


class _Main(ModuleType):
    @property
    def __file__(self) -> str:  # type: ignore[override]
        """Hide `__main__.__file__`, or multiprocessing's "spawn" would rerun the whole script."""
        raise AttributeError("__file__")


def register_spawned_main() -> None:
    """In a child that multiprocessing spawned, pickle the main script's functions by value.

    The script is called `__mp_main__` there, which workers cannot import.
    """
    main = sys.modules["__main__"]
    if main.__name__ == "__mp_main__":
        cloudpickle.register_pickle_by_value(main)


def clear_main() -> None:
    """Empty this process's `__main__`, so that it can hold the globals of the program's script."""
    main = sys.modules["__main__"]
    main.__class__ = _Main
    for name in vars(main).keys() - {"__name__", "__builtins__", "__spec__", "__loader__"}:
        del vars(main)[name]
