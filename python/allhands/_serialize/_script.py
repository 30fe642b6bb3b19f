"""Namespaces for functions and classes that executor processes cannot import.

A *script* is a module whose functions are pickled by value: `__main__`, or one loaded by its path.
An executor process has a namespace for each, which lasts as long as the process.
"""

import dis
import functools
import inspect
import math
import re
import sys
import traceback
from collections import Counter
from types import CodeType, FunctionType, ModuleType
from typing import Any, TypeAlias

import cloudpickle

#: A script, and the names that lead from it to a function or class.
Place: TypeAlias = tuple[str, tuple[str, ...]]

#: The type of a function with `functools.cache`.
MEMOIZED: type[Any] = type(functools.cache(int))

#: Namespaces that are not those of a module of this process.
_received: dict[str, dict[str, Any]] = {}


def namespace(script: object) -> dict[str, Any] | None:
    """Return the globals of a module that is pickled by value, like `__main__`, or else None."""
    if script in ("__main__", "__mp_main__"):
        return _received.get("__main__") or vars(sys.modules["__main__"])
    if not isinstance(script, str):
        return None
    if script in _received:
        return _received[script]
    is_script = script in cloudpickle.list_registry_pickle_by_value() and script in sys.modules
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
    # IPython's `%run` removes the name.
    name = function.__globals__.get("__name__") or (
        "__main__" if function.__module__ == "__main__" else None
    )
    if name == "__mp_main__":
        # In a child that multiprocessing has spawned, `__main__` has only a copy of these.
        _received["__main__"] = function.__globals__
    if name == "__main__" and namespace(name) is not function.__globals__:
        # A file that IPython's `%run` or `runpy` has run.
        _received[name := f"__run_{id(function.__globals__)}__"] = function.__globals__
    return _canonical(name) if namespace(name) is function.__globals__ else None


def place_of(value: Any) -> Place | None:
    """Return (module name, qualified name) for a function or class of the user's script.

    Returns None if it is defined elsewhere, or cannot be looked up by that name.
    """
    script, name = getattr(value, "__module__", None), getattr(value, "__qualname__", None)
    if not isinstance(name, str) or namespace(script) is None:
        return None
    place = _canonical(script), tuple(name.split("."))
    return place if find(place) is value else None


def find(place: Place) -> Any:
    """Return the object that a (script name, qualified name) pair names, or None."""
    script, (first, *rest) = place
    found = (namespace(script) or {}).get(first)
    for name in rest:
        found = getattr(found, name, None) if isinstance(found, type) else None
    return found


def _canonical(script: Any) -> str:
    return "__main__" if script == "__mp_main__" else str(script)


@functools.lru_cache(maxsize=4096)
def global_names(code: CodeType) -> tuple[str, ...]:
    """The globals that a function reads or writes, including its nested definitions."""
    uses = ("LOAD_GLOBAL", "STORE_GLOBAL", "DELETE_GLOBAL", "LOAD_NAME")
    names = [one.argval for one in dis.get_instructions(code) if one.opname in uses]
    # pandas looks up `@name`, and `eval` any name.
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


@functools.lru_cache(maxsize=4096)
def may_fill_from_arguments(code: CodeType, name: str, is_dict: bool) -> bool:
    """Whether a function may store data derived from its arguments in the global `name`.

    True for `seen[x] = f(x)`, where `x` is an argument. False for a function that begins with
    `if model is None: model = load()`.
    """
    if name not in global_names(code):
        return False
    given = inspect.getargs(code)
    parameters = {*given.args, given.varargs, given.varkw}
    steps = list(dis.get_instructions(code))
    reads = [
        one.offset
        for one in steps
        if "LOAD_FAST" in one.opname or one.opname in ("LOAD_DEREF", "LOAD_CLOSURE")
        if parameters & {*(one.argval if isinstance(one.argval, tuple) else [one.argval])}
    ]
    inner = [one for one in code.co_consts if isinstance(one, CodeType)]
    if any(may_fill_from_arguments(one, name, is_dict) for one in inner):
        return True
    if not reads:
        return False
    if is_dict or _CHANGERS & {*code.co_names, *(one.opname for one in steps)}:
        return True
    stores = [one.offset for one in steps if (one.opname, one.argval) == ("STORE_GLOBAL", name)]
    jumps = [one for one in steps if one.opcode in dis.hasjrel]
    # The end of the block around each, or of the function.
    ends = [
        max((one.argval for one in jumps if one.offset < at <= one.argval), default=math.inf)
        for at in stores
    ]
    return reads[0] < max(ends, default=0) or any(name in assigned_names(one) for one in inner)


_CHANGERS = {"STORE_SUBSCR", "STORE_SLICE", "STORE_ATTR", "setdefault", "update", "append", "add"}


def may_be_reset(script: str, name: str, of_tasks: set[str]) -> bool:
    """Whether the program may assign or clear the global `name` between two `Parallel` calls.

    This is a guess, based on where the script's code uses `name`. `of_tasks` names the functions
    that run on workers, whose uses do not count. In a notebook the answer is always True, because
    any later cell could assign the global.
    """
    found = namespace(script) or {}
    if "__file__" not in found or "get_ipython" in found:
        return True
    others = [
        one for key, one in found.items() if type(one) is FunctionType and key not in of_tasks
    ]
    if any(one.__globals__ is found and name in global_names(one.__code__) for one in others):
        return True
    frames = [frame for frame, _ in traceback.walk_stack(sys._getframe())]
    return any(one.f_globals is found and name in _used_again(one.f_code) for one in frames)


@functools.lru_cache(maxsize=64)
def _used_again(code: CodeType) -> frozenset[str]:
    """Return the names of the globals that `code` may read or write more than once.

    A name counts if it appears twice, or in a loop, or if `code` is a function.
    """
    steps = list(dis.get_instructions(code))
    loops = [range(one.argval, one.offset) for one in steps if "BACKWARD" in one.opname]
    uses = [one for one in steps if one.opname.endswith(("_NAME", "_GLOBAL"))]
    counts = Counter(one.argval for one in uses)
    return frozenset(
        one.argval
        for one in uses
        if counts[one.argval] > 1
        or code.co_name != "<module>"
        or any(one.offset in loop for loop in loops)
    )


def attribute_names(code: CodeType) -> tuple[str, ...]:
    """All names in a function's code, including the attributes that it reads."""
    inner = (attribute_names(one) for one in code.co_consts if isinstance(one, CodeType))
    return sum(inner, code.co_names)


def subclass_names(script: str) -> list[str]:
    """Return the names of a script's classes that inherit from a class defined in a script."""
    classes = {
        name: one for name, one in (namespace(script) or {}).items() if isinstance(one, type)
    }
    return [name for name, one in classes.items() if any(map(place_of, one.__bases__))]


class _Main(ModuleType):
    @property
    def __file__(self) -> str:  # type: ignore[override]
        """Hide `__main__.__file__`, or multiprocessing's "spawn" would rerun the whole script."""
        raise AttributeError("__file__")


def adopt_spawned_main() -> None:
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
