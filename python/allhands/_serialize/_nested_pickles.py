"""Finds the script's globals that a `bytes` object needs, if a library has pickled it itself.

pickle names a function of the script. dill writes its code, and names only the script. Both expect
the task to have the script, as a fork has.
"""

import io
import pickle
import sys
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Self

from allhands._serialize import _script

#: `src/plain.rs` leaves the bytes that contain this, and end as a pickle does, to a pickler.
SCRIPT = b"__main__"


def global_names(objects: Iterable[object]) -> list[str]:
    """The globals of the script that the pickles among `objects` name."""
    names: list[str] = []
    for one in objects:
        if type(one) is bytes and one.endswith(pickle.STOP) and SCRIPT in one:
            # The bytes need not be a pickle.
            with suppress(Exception):
                _NameReader(one, names).load()
    return list(dict.fromkeys(names))


class _Inert:
    """Stands for any class or function, and for what it returns."""

    def __new__(cls, /, *_args: object, **_kwargs: object) -> Self:
        return super().__new__(cls)

    def __call__(self, /, *_args: object, **_kwargs: object) -> "_Inert":
        return _Inert()

    __setstate__ = __setitem__ = append = extend = add = __call__


class _NameReader(pickle.Unpickler):
    """Reads a pickle without running any code that it names."""

    def __init__(self, data: bytes, names: list[str]) -> None:
        super().__init__(io.BytesIO(data), buffers=iter(bytes, None))
        self._names = names
        self._script_globals: dict[str, Any] = {}

    def find_class(self, module: str, name: str) -> Any:
        match module, name:
            case ("__main__", "__dict__") | ("__builtin__" | "builtins", "__main__"):
                return self._script_globals
            case "__main__", _:
                self._names.append(name.partition(".")[0])
            case "dill._dill", "_create_function":
                return self._note_function
            case ("dill._dill", "_create_code") | ("_codecs", "encode"):
                # These only build a value. Old protocols write bytes with the second.
                return getattr(sys.modules[module], name)
        return _Inert

    def _note_function(self, code: Any, its_globals: object, *_: object) -> _Inert:
        if its_globals is self._script_globals:
            self._names += _script.global_names(code)
        return _Inert()

    def persistent_load(self, _: object) -> _Inert:
        return _Inert()
