"""Hashes the state of an object, to detect whether it has changed."""

import copyreg
import hashlib
import marshal
import pickle
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any

from allhands._serialize import _tensors

#: Objects from these packages are not inspected: pickling one could run a lazy database query, or
#: would capture only a cache.
OPAQUE_PACKAGES = frozenset({"allhands", "django", "_pytest", "weakref", "_weakrefset"})

#: marshal is tried on longer containers. It is far quicker, and as portable, for plain data.
MARSHALLED_ITEMS_MIN = 1000


class _StatePickler(pickle.Pickler):
    """Pickles a value for hashing. An unpicklable object, such as a lock, adds only its type."""

    def __init__(self, write: Callable[[Any], None], is_own: Callable[[Any], bool]) -> None:
        super().__init__(SimpleNamespace(write=write), 5)
        self._is_own = is_own
        #: For each class, the ids of the globals of its library module. Such singletons, like
        #: `os.environ`, are not inspected.
        self._singletons: dict[int, set[int]] = {}

    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        if value is list:
            return NotImplemented
        if id(kind) not in self._singletons:
            home = None if self._is_own(kind) else sys.modules.get(kind.__module__)
            self._singletons[id(kind)] = {*map(id, getattr(home, "__dict__", {}).values())}
        parts: list[Any] = [kind.__name__]
        with suppress(Exception):
            if issubclass(kind, type | FunctionType | ModuleType):
                parts.append(vars(value).get("__name__") or value.__qualname__)
                if kind is FunctionType and self._is_own(value):
                    parts += value.__code__.co_firstlineno, value.__defaults__, value.__kwdefaults__
                    parts += vars(value), [cell.cell_contents for cell in value.__closure__ or ()]
            elif kind.__module__.partition(".")[0] in OPAQUE_PACKAGES or kind.__name__ == "memmap":
                pass
            elif contents := _tensors.contents_of(value):
                parts += contents
            elif id(value) not in self._singletons[id(kind)]:
                by_table = copyreg.dispatch_table.get(kind)
                reduced = by_table(value) if by_table else value.__reduce_ex__(5)
                reduced = (reduced,) if isinstance(reduced, str) else reduced
                parts += [reduced[:3], *(list(items or ()) for items in reduced[3:5])]
        return list, (), None, iter(parts)


class _PortablePickler(_StatePickler):
    """Omits what differs between processes: the order of sets, and the identity of strings."""

    names: Mapping[int, str]

    def persistent_id(self, value: Any) -> Any:
        if id(value) in self.names:
            return self.names[id(value)].encode()
        if type(value) in (dict, list, set, tuple) and len(value) > MARSHALLED_ITEMS_MIN:
            with suppress(ValueError):
                return marshal.dumps(value, 2)
        if type(value) is set or type(value) is frozenset:
            return sorted(digest_of(one, self._is_own) for one in value)
        return value.encode(errors="surrogatepass") if type(value) is str else None


def digest_of(
    value: object,
    is_own: Callable[[Any], bool],
    is_portable: bool = False,
    names: Mapping[int, str] = {},
) -> bytes:
    """Return a digest of the pickle of `value`, or `b""` if it is nested too deeply to pickle.

    `is_own` says whether a function or class belongs to the user's program. Such a function is
    hashed with its defaults, attributes and closure. `is_portable` makes the digest comparable
    between processes, which is slower. Objects with ids in `names` then count by name.
    """
    digest = hashlib.sha256()
    kind = _PortablePickler if is_portable else _StatePickler
    pickler = kind(lambda data: digest.update(pickle.PickleBuffer(data).raw()), is_own)
    if isinstance(pickler, _PortablePickler):
        pickler.names = names
    with suppress(Exception):
        pickler.dump(value)
        return digest.digest()
    return b""
