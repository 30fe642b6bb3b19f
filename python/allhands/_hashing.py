"""Which values are equal to the cache: joblib's rule, and functions count by their code."""

import pickle
import sys
from contextlib import suppress
from types import FunctionType
from typing import Any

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
        if isinstance(part, memoryview):
            return list, ([part.format, part.shape, bytes(part)],)
        return NotImplemented

    hasher = NumpyHasher("sha256", coerce_mmap=True) if "numpy" in sys.modules else Hasher("sha256")
    hasher.reducer_override = reduce
    return str(hasher.hash(value))


def closure(function: FunctionType, within: tuple[object, ...]) -> list[str]:
    held = []
    for cell in function.__closure__ or ():
        # An empty cell, a module or a lock says nothing about a result.
        with suppress(ValueError, TypeError, pickle.PicklingError):
            held.append(digest(cell.cell_contents, within))
    # `lambda x, n=n:` holds a value too.
    with suppress(TypeError, pickle.PicklingError):
        held.append(digest((function.__defaults__, function.__kwdefaults__), within))
    return held
