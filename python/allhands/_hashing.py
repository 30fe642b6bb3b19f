"""Which values are equal to the cache: joblib's rule, and functions count by their code."""

import hashlib
import pickle
import sys
from contextlib import suppress
from types import FunctionType, ModuleType
from typing import Any

import cloudpickle
from joblib.hashing import Hasher, NumpyHasher

from allhands._wrapper import Wrapper, code_text


def digest(value: object, within: tuple[object, ...] = ()) -> str:
    """`within` are the functions whose closures are being hashed: one may hold itself."""

    def reduce(part: Any) -> Any:
        if isinstance(part, Wrapper):
            return list, ([part.func],)
        if isinstance(part, FunctionType):
            held = [] if part in within else closure(part, (*within, part))
            return list, ([part.__module__, part.__qualname__, code_text(part.__code__), held],)
        if isinstance(part, type) and (part.__module__ == "__main__" or "<" in part.__qualname__):
            # An executor has such a class, but not under its name.
            return list, ([part.__module__, part.__qualname__],)
        if isinstance(part, ModuleType):
            return list, (["module", part.__name__],)
        if isinstance(part, memoryview):
            return list, ([part.format, part.shape, bytes(part)],)
        return NotImplemented

    hasher = NumpyHasher("sha256", coerce_mmap=True) if "numpy" in sys.modules else Hasher("sha256")
    hasher.reducer_override = reduce
    return str(hasher.hash(value))


def closure(function: FunctionType, within: tuple[object, ...]) -> list[str]:
    # `lambda x, n=n:` holds a value too.
    values: list[object] = [*(function.__defaults__ or ()), function.__kwdefaults__]
    for cell in function.__closure__ or ():
        # The cell may be empty.
        with suppress(ValueError):
            values.append(cell.cell_contents)
    return [_held(value, within) for value in values]


def _held(value: object, within: tuple[object, ...]) -> str:
    """Every value that can travel with a function must count, or two calls would share a result."""
    with suppress(TypeError, pickle.PicklingError):
        return digest(value, within)
    with suppress(TypeError, pickle.PicklingError):
        return hashlib.sha256(cloudpickle.dumps(value)).hexdigest()
    # A lock, for example. Such a function travels by name, and this value is like a global.
    return ""
