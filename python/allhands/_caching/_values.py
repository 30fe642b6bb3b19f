"""Describes a value by its contents, so that equal values in any process get equal digests.

A *form* is a nest of tuples, strings and numbers. Objects are taken apart as pickle would do it.
Functions, classes and modules are left to the caller, because pickle has only their names.
"""

import copyreg
import enum
import functools
import hashlib
import io
import logging
import os
import pickle
import sys
import threading
import weakref
from collections import OrderedDict
from collections.abc import Callable, Collection
from contextlib import suppress
from contextvars import ContextVar
from types import (
    BuiltinFunctionType,
    CodeType,
    FunctionType,
    GeneratorType,
    MappingProxyType,
    MethodType,
    ModuleType,
)
from typing import Any, NamedTuple, Protocol

from allhands._caching._code import digest_of, facts_of
from allhands._serialize import _deferred, _libraries, _script, _tensors
from allhands._wrapper import Wrapper

SCALAR_TYPES = frozenset({type(None), bool, int, float, complex, str, bytes, type(...)})

#: The members of a set are put in order by this many levels of their contents.
SORTING_DEPTH = 4


class Role(enum.IntEnum):
    """Where a value was found. That decides what counts of an object that cannot be pickled."""

    #: It is an error.
    ARGUMENT = enum.auto()
    #: Its identity, so other processes compute again. A lock counts by its type.
    CAPTURED = enum.auto()
    #: The same, but files and connections count by their names.
    GLOBAL = enum.auto()
    #: Its type and attributes, since the statement that has made it is in the key.
    COMPUTED_AT_IMPORT = enum.auto()


class Holdings(NamedTuple):
    """What values hold that their forms do not show, but that a call may read."""

    #: The paths of open files and databases.
    files: set[str]
    #: The user's functions that have a `functools.cache`.
    caches: list[Any]
    #: The objects that cannot be pickled, and count by the statement that has made them.
    opaque: list[object]


class Definitions(Protocol):
    holdings: Holdings

    def refer(self, definition: Any) -> object:
        """Return the form of a function, class or module."""

    def note_library(self, module: object) -> None:
        """Note that the value depends on code in the module with this name."""


class Describer:
    """Describes one value. `is_ordered`: whether the order of a plain dict counts."""

    def __init__(self, definitions: Definitions, role: Role, is_ordered: bool = True) -> None:
        self._definitions = definitions
        self._role = role
        self._is_ordered = is_ordered
        #: By `id()`: what stands for an object that is met again, and the object, to keep its id.
        self._met: dict[int, tuple[object, object]] = {}
        self._mutable_count = 0

    def form(self, value: Any) -> object:
        kind: Any = type(value)
        if kind in SCALAR_TYPES:
            return value
        if kind is tuple:
            return "tuple", self._forms(value)
        if kind is FunctionType or issubclass(kind, type | ModuleType):
            return self._definitions.refer(value)
        if met := self._met.get(id(value)):
            return met[0]

        # This ends cycles, and tells one list in two places from two equal lists.
        count = self._mutable_count
        self._met[id(value)] = ("again", count), value
        self._mutable_count += 1
        form = self._contents(value, kind)

        # Whether equal dates or arrays are one object depends on how they have travelled.
        if kind.__hash__ not in (None, object.__hash__) or hasattr(kind, "__array_interface__"):
            self._met[id(value)] = form, value
        return form

    def _forms(self, values: Collection[Any]) -> tuple[object, ...]:
        if SCALAR_TYPES.issuperset(map(type, values)):
            return tuple(values)
        return tuple([self.form(one) for one in tuple(values)])

    def _contents(self, value: Any, kind: Any) -> object:
        if kind is list:
            return "list", self._forms(value)
        if kind is dict or kind is MappingProxyType:
            return "dict", *self._items(value, self._is_ordered)
        if kind is set or kind is frozenset:
            return kind.__name__, self._forms(self._sorted(value))
        if kind is MethodType or kind is BuiltinFunctionType:
            return self._method(value)

        numpy = sys.modules.get("numpy")
        if numpy and issubclass(kind, getattr(numpy, "ndarray", ())):
            return self._array(value, numpy)

        holdings = self._definitions.holdings
        if kind is _script.LRU_CACHE_TYPE:
            holdings.caches.append(value)
        if (parts := _stand_in(value, kind)) is not None:
            return "special", self.form(parts)
        if self._role >= Role.CAPTURED and (name := _handle_name(value, self._role, holdings)):
            return "handle", name

        try:
            reduce = copyreg.dispatch_table.get(kind)
            reduced: Any = reduce(value) if reduce else kind.__reduce_ex__(value, 4)
        except RecursionError:
            raise
        except Exception as error:
            return self._unpicklable(value, kind, error)
        return (
            self._named(value, reduced) if type(reduced) is str else self._reduced(value, reduced)
        )

    def _items(self, mapping: Any, is_ordered: bool) -> tuple[object, object]:
        if is_ordered:
            return self._forms(mapping.keys()), self._forms(mapping.values())
        keys = self._sorted(mapping)
        return self._forms(keys), self._forms([mapping[key] for key in keys])

    def _sorted(self, members: Collection[Any]) -> list[Any]:
        """Put members in an order that does not depend on their hashes or addresses."""
        kinds = set(map(type, members))
        if kinds == {str} or kinds == {int}:
            return sorted(members)
        return sorted(members, key=_sorting_key)

    def _method(self, method: Any) -> object:
        owner = method.__self__
        is_builtin = type(method) is BuiltinFunctionType
        if is_builtin and (owner is None or type(owner).__name__ in _OWNERS_OF_FUNCTIONS):
            self._definitions.note_library(method.__module__)
            return "builtin", method.__module__, method.__qualname__

        function = self.form(method.__name__ if is_builtin else method.__func__)
        return "method", function, self.form(owner)

    def _array(self, array: Any, numpy: Any) -> object:
        self._definitions.note_library("numpy")
        plain = numpy.asarray(array)
        dtype = plain.dtype
        is_simple = dtype.kind in "biufcmMSU" and dtype.metadata is None
        layout = dtype.str if is_simple else self.form(dtype), plain.shape

        if dtype.hasobject:
            elements = self.form(plain.ravel().tolist())
        else:
            is_turned = plain.flags.f_contiguous and not plain.flags.c_contiguous
            flat = numpy.ascontiguousarray(plain.T if is_turned else plain).reshape(-1)
            elements = is_turned, hashlib.sha256(flat.view("u1") if flat.nbytes else b"").digest()

        # A task gets a large array as a memory map.
        if type(array) in (numpy.ndarray, numpy.memmap):
            return "array", layout, elements

        state: object = object.__getstate__(array)
        if hasattr(array, "_hardmask"):
            state = numpy.ma.getmaskarray(array), array.fill_value, array.hardmask
        return "array", layout, elements, self.form((type(array), state))

    def _named(self, value: Any, name: str) -> object:
        """Describe an object that pickle would look up in its module."""
        self._definitions.note_library(getattr(value, "__module__", None) or _home_of(value, name))
        # Decorators such as `jax.jit` return one.
        wrapped = getattr(value, "__wrapped__", None)
        return "named", name, self.form((type(value), wrapped))

    def _reduced(self, value: Any, reduced: tuple[Any, ...]) -> object:
        make, arguments, state, elements, items = (*reduced, None, None, None)[:5]
        if isinstance(value, set | frozenset):
            arguments = (frozenset(value),)
        # Reading `__dict__` makes an empty one appear in the pickle of a partial.
        if type(value) is functools.partial:
            state = value.func, value.args, value.keywords, vars(value)

        parts = [self.form(make), self.form(arguments), self.form(state)]
        if elements is not None:
            parts.append(self._forms(list(elements)))
        if items is not None:
            is_ordered = self._is_ordered or type(value).__module__ != "collections"
            parts.append(self._pairs(list(items), is_ordered or isinstance(value, OrderedDict)))
        return "object", *parts

    def _pairs(self, pairs: list[Any], is_ordered: bool) -> object:
        return ("pairs", self._forms(pairs)) if is_ordered else self._items(dict(pairs), False)

    def _unpicklable(self, value: Any, kind: type, error: Exception) -> object:
        if self._role is Role.ARGUMENT:
            message = f"cannot hash an argument for the cache, since it has no pickle: {error!r}"
            raise pickle.PicklingError(f"{message}. Leave its parameter out of the key") from error

        # Nothing shows how far a generator has got.
        if kind is GeneratorType:
            return os.urandom(16)

        identity = b""
        if self._role is not Role.COMPUTED_AT_IMPORT:
            identity = _identities.setdefault(id(value), (os.urandom(16), value))[0]
        else:
            self._definitions.holdings.opaque.append(value)
        return "unpicklable", identity, self.form((kind, _script.attributes(value)))


#: A random name for each unpicklable object, by its `id()`. The object is kept, to keep its id.
_identities: dict[int, tuple[bytes, object]] = {}

#: The types of the `__self__` of a compiled function that is no method.
_OWNERS_OF_FUNCTIONS = "module", "PyCapsule"


def _stand_in(value: Any, kind: type) -> tuple[object, ...] | None:
    """What counts of an object whose pickle fails, hides code, or differs between processes."""
    if issubclass(kind, Wrapper):
        return "wrapper", value.func, getattr(value, "_bound", ())
    if issubclass(kind, logging.Logger):
        return "logger", value.name
    if issubclass(kind, threading.local):
        return kind, vars(value)
    if value is os.environ:
        return ("environ",)
    if parts := _STAND_INS.get(kind):
        return kind.__name__, parts(value)

    package = str(kind.__module__).partition(".")[0]
    if package == "allhands" and kind.__name__ == "Caching":
        return "caching", value.name
    # Its state differs at each start.
    if kind.__name__ in ("Random", "RandomState") and _libraries.is_hidden_generator(value):
        return "generator", kind
    if package == "numba" and "py_func" in _script.attributes(value):
        return "numba", kind, value.py_func, getattr(value, "targetoptions", None)
    if package == "typing" and kind.__name__ == "TypeAliasType":
        return "alias", _deferred.value_of_alias(value)
    if package in ("typing", "annotationlib") and kind.__name__ == "ForwardRef":
        return "reference", value.__forward_arg__
    if contents := _tensors.contents_of(value):
        return kind, *contents
    return None


_STAND_INS: dict[type, Callable[[Any], object]] = {
    bytearray: lambda data: hashlib.sha256(data).digest(),
    memoryview: lambda view: (view.format, view.shape, hashlib.sha256(bytes(view)).digest()),
    CodeType: lambda code: facts_of(code).digest,
    staticmethod: lambda method: method.__func__,
    classmethod: lambda method: method.__func__,
    property: lambda member: (member.fget, member.fset, member.fdel),
    functools.cached_property: lambda member: member.func,
    _script.LRU_CACHE_TYPE: lambda function: function.__wrapped__,
    weakref.ref: lambda reference: reference(),
    ContextVar: lambda variable: (variable.name, variable.get(None)),
    type({}.keys()): list,
    type({}.values()): list,
    type({}.items()): list,
}

#: The classes, by module, that only carry output or calls, or that keep threads apart.
_PLUMBING = {
    "_thread": ("lock", "RLock"),
    "multiprocessing.synchronize": ("Lock", "RLock", "Semaphore", "BoundedSemaphore"),
    "concurrent.futures.thread": ("ThreadPoolExecutor",),
    "concurrent.futures.process": ("ProcessPoolExecutor",),
    "allhands._futures": ("Executor",),
    "allhands._process_pool": ("Pool",),
    "loguru._logger": ("Logger",),
    "tqdm.std": ("tqdm",),
    "rich.console": ("Console",),
    "logging": ("Handler",),
    "ssl": ("SSLContext",),
}


def _handle_name(value: Any, role: Role, holdings: Holdings) -> object:
    """What counts of an object that stands for something outside the process, or None."""
    kind = type(value)
    for base in kind.__mro__:
        if base.__name__ in _PLUMBING.get(base.__module__, ()):
            return base.__name__
    if role < Role.GLOBAL:
        return None

    if issubclass(kind, io.IOBase) and not issubclass(kind, io.StringIO | io.BytesIO):
        is_standard = value is sys.stdout or value is sys.stderr
        name = "" if is_standard else str(getattr(value, "name", id(value)))
        with suppress(Exception):
            holdings.files.update([name] if value.readable() and os.path.isfile(name) else [])
        return "file", name

    if kind.__module__ == "sqlite3":
        with suppress(Exception):
            connection = getattr(value, "connection", value)
            files = [*map(_sqlite_file, connection.execute("pragma database_list"))]
            holdings.files.update(f"{file}{end}" for file in files if file for end in ("", "-wal"))
            return "sqlite", str(files)

    # What another database holds is beyond any record, but not which database it is.
    if hasattr(kind, "cursor") and hasattr(kind, "commit") and role is Role.GLOBAL:
        with suppress(Exception):
            return "database", str(getattr(value, "dsn", None) or value.info.dsn)
    return None


def _sqlite_file(row: Any) -> object:
    return row["file"] if isinstance(row, dict) else row[2]


def _home_of(value: object, name: str) -> str | None:
    """The extension module that has `value`. A ufunc of SciPy does not know it."""
    if id(value) not in _homes:
        found = ((key, _script.attributes(one)) for key, one in list(sys.modules.items()))
        homes = (
            key
            for key, names in found
            if names.get(name) is value and str(names.get("__file__")).endswith(".so")
        )
        _homes[id(value)] = next(homes, None), value
    return _homes[id(value)][0]


_homes: dict[int, tuple[str | None, object]] = {}


def _sorting_key(value: object) -> bytes:
    return digest_of(value if type(value) in SCALAR_TYPES else _Sketcher().form(value))


class _Sketcher(Describer):
    """Describes only the surface of a value, and notes nothing."""

    def __init__(self) -> None:
        super().__init__(self, Role.COMPUTED_AT_IMPORT)
        self._depth = 0
        self.holdings = Holdings(set(), [], [])

    def form(self, value: Any) -> object:
        if self._depth > SORTING_DEPTH:
            return None
        self._depth += 1
        form = super().form(value)
        self._depth -= 1
        return form

    def _sorted(self, members: Collection[Any]) -> list[Any]:
        # A member of the set may lead back to the set.
        is_plain = SCALAR_TYPES.issuperset(map(type, members))
        return super()._sorted(members) if is_plain else []

    def refer(self, definition: Any) -> object:
        if type(definition) is not FunctionType:
            return getattr(definition, "__qualname__", None) or definition.__name__
        captured = self.form((definition.__defaults__, *_script.cells(definition).values()))
        return definition.__qualname__, facts_of(definition.__code__).digest, captured

    def note_library(self, module: object) -> None:
        pass
