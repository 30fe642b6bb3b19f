"""Recognises the objects that forks share with their parent, and that a copy does not replace."""

import mmap
from contextlib import suppress
from itertools import islice
from typing import Any

from allhands._serialize import _script

_MODULES = "managers", "queues", "shared_memory", "sharedctypes", "synchronize"

#: How many objects inside a value are looked at.
OBJECTS_MAX = 200


def holds_shared(value: object) -> bool:
    """Whether `value` is shared, or is a container or object with a shared one near its top."""
    values = [value]
    # The list grows while it is read.
    for one in islice(values, OBJECTS_MAX):
        if is_shared(one):
            return True
        values += islice(_parts(one), OBJECTS_MAX)
    return False


def _parts(value: Any) -> list[object]:
    kind = type(value)
    if kind in (dict, list, tuple):
        with suppress(RuntimeError):
            return list(islice(value.values() if kind is dict else value, OBJECTS_MAX))
    # Functions, classes, modules and loggers lead to the whole program, and pools have own queues.
    package = str(kind.__module__).partition(".")[0]
    is_data = package not in ("allhands", "builtins", "concurrent", "logging", "multiprocessing")
    return list(_script.attributes(value).values()) if is_data else []


def is_shared(value: object) -> bool:
    """Whether `value` is a lock, queue or proxy of `multiprocessing`, or writable shared memory."""
    kind = type(value)
    if kind is memoryview or kind.__name__ == "ndarray":
        with suppress(ValueError):
            return is_shared(getattr(value, "obj" if kind is memoryview else "base"))
    if kind is mmap.mmap:
        with suppress(ValueError), memoryview(value) as view:  # type: ignore[arg-type]
            return not view.readonly
    if type(kind).__module__ == "_ctypes":
        return hasattr(value, "_wrapper")
    package, _, module = str(kind.__module__).partition(".")
    return package == "multiprocessing" and module in _MODULES


def unshared_text(name: str) -> str:
    return (
        f"tasks do not share {name} with the program or with each other, since each process gets "
        "its own. Pass it in `initargs`, or keep the pool on this machine with the option `local`"
    )
