"""The keys that releases up to 0.1.5 gave the calls of cached functions. See `_fallback_keys.py`.

A key starts from the digest that allhands 0.1.0 used, so that results cached by that release stay
valid. Inputs which that digest overlooks, such as an array's mask, are collected as *notes* and
hashed on top. Most calls have no notes, so their key is the same as in 0.1.0.
"""

import enum
import functools
import hashlib
import inspect
import os
import pickle
import sys
import weakref
from collections import OrderedDict
from collections.abc import Callable, Iterable
from contextlib import suppress
from types import BuiltinFunctionType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any

import cloudpickle
import joblib
from joblib.hashing import Hasher, NumpyHasher

from allhands._caching._released_code import code_digests
from allhands._serialize import _deferred, _script, _tensors
from allhands._shipping._sources import is_installed
from allhands._wrapper import Wrapper

#: The side effects that cached calls had on a function or class. Maps each part of its state, such
#: as "closure", to the values (after the call, before the call).
_side_effects: weakref.WeakKeyDictionary[Any, dict[str, tuple[Any, Any]]] = (
    weakref.WeakKeyDictionary()
)

#: Maps the `id()` of each unpicklable value to the value and a unique random name to hash instead.
_unpicklable_names: dict[int, tuple[object, str]] = {}


class Key:
    """The cache key of a call: a hash of its function and arguments.

    `by_code`: hash the function's bytecode. False if the user gave `Cache(version=...)`.
    `is_source_hashed`: the function's source is hashed elsewhere, so this key need not cover the
    bytecode's flags and exception table.
    """

    def __init__(
        self, function: Any, arguments: dict[str, Any], *, by_code: bool, is_source_hashed: bool
    ) -> None:
        self.function = function
        self.is_source_hashed = is_source_hashed
        self._watched: list[tuple[Any, str, Callable[[], Any], Any]] = []
        self.is_legacy_key_valid = True
        scope = _HashScope(self)
        # The function is hashed too, because values captured by a closure, a partial or a bound
        # method affect the result as arguments do.
        if by_code or not isinstance(function, FunctionType):
            legacy_digest = scope.digest((arguments, function))
        else:
            legacy_digest = scope.digest((arguments, scope.closure(function)))
        self.digest = scope.with_notes(legacy_digest)
        #: A fallback key under which release 0.1.0 may have cached a valid result for this call.
        self.legacy_digest = legacy_digest if scope.notes and self.is_legacy_key_valid else None

    def stable_state(self, owner: object, part: str, read: Callable[[], Any]) -> Any:
        """Return the state of `owner` for hashing, ignoring changes that cached calls made to it.

        For example, a cached function may increment a counter in its closure. Hashing the current
        count would make every call a cache miss, so the original count is used.

        `owner`: a function or class.
        `part`: a label for the state to read, such as "closure" or "globals".
        `read`: a function that returns the current value of that state.
        """
        now = read()
        after, before = _side_effects.get(owner, {}).get(part, (None, None))
        value = before if after == now else now
        self._watched.append((owner, part, read, value))
        return value

    def record_side_effects(self) -> None:
        """Record a call's side effects on its own function, such as on a counter in its closure.

        Later cache keys ignore these changes, so that repeating the call still hits the cache.
        """
        for owner, part, read, before in self._watched[:]:
            with suppress(Exception):
                _side_effects.setdefault(owner, {})[part] = read(), before

    def is_own(self, function: object) -> bool:
        """Whether this cache key is for a call of `function`, or of a partial or method of it."""
        own = self.function
        while own is not function and isinstance(own, functools.partial | MethodType):
            own = own.__func__ if isinstance(own, MethodType) else own.func
        return own is function


class _HashScope:
    """Hashes values for a cache key, in two steps so that most keys of allhands 0.1.0 stay valid.

    First, `digest` hashes a value as 0.1.0 did, and collects in `notes` any data that 0.1.0
    ignored, such as an array's mask. Then `with_notes` adds that data, if any, to the hash.

    `within` holds the functions and classes that are being hashed, to stop at reference cycles.
    """

    #: For dicts of this type, the order of the items affects the hash.
    ordered: type[dict[Any, Any]] = OrderedDict

    def __init__(self, key: Key, within: tuple[object, ...] = (), is_own: bool = False) -> None:
        self.key = key
        self.within = within
        self.is_own = is_own
        self.notes: list[object] = []

    def digest(self, value: object) -> str:
        # NumPy's hasher imports NumPy, which a program without arrays should not wait for.
        hasher = _NotingNumpyHasher if "numpy" in sys.modules else _NotingHasher
        return str(hasher(self).hash(value))

    def with_notes(self, digest: str) -> str:
        if not self.notes:
            return digest
        return hashlib.sha256(repr((digest, self.notes)).encode()).hexdigest()

    def inner(self, owner: object, is_own: bool = False) -> "_HashScope":
        return type(self)(self.key, (*self.within, owner), is_own)

    def is_hashed_by_name(self, value: Any) -> bool:
        """Whether a class or a memoized function is hashed by its name alone."""
        return _script.is_importable(value)

    def module(self, module: ModuleType) -> list[object]:
        return ["module", module.__name__]

    def full_digest(self, value: object, owner: object = None) -> str:
        """Hash `value`, including data that the `digest` method ignores, such as an array's mask.

        `owner` is the object that contains `value`. It is used to detect reference cycles.
        """
        inner = self.inner(owner)
        return inner.with_notes(inner.captured_digest(value, is_global=False))

    def closure(self, function: FunctionType) -> list[str]:
        is_own = self.is_own or self.key.is_own(function)

        def read() -> tuple[list[str], list[object]]:
            # Default arguments can capture values just as closures do, as in `lambda x, n=n:`.
            values: list[object] = [*(function.__defaults__ or ()), function.__kwdefaults__]
            values += _script.cells(function).values()
            inner = self.inner(function, is_own)
            is_global = "<" not in function.__qualname__
            return [inner.captured_digest(value, is_global) for value in values], inner.notes

        captured, notes = self.key.stable_state(function, "closure", read) if is_own else read()
        self.notes += notes
        return captured

    def captured_digest(self, value: object, is_global: bool) -> str:
        """Hash a value that a function uses, such as a variable in its closure or a global.

        A value that cannot be pickled is represented by a random id, so other processes never get
        the same cache key. Unpicklable globals and `threading` objects are skipped instead.
        """
        if value is None:
            return _NONE_DIGEST
        noted = len(self.notes)
        with suppress(Exception):
            return self.digest(value)
        del self.notes[noted:]
        with suppress(Exception):
            return hashlib.sha256(cloudpickle.dumps(value)).hexdigest()
        if not is_global and type(value).__module__ not in ("_thread", "threading"):
            # The value cannot be pickled, so it gets a name unique to this process. Its contents
            # are hashed too, because they may change between calls.
            name = _unpicklable_names.setdefault(id(value), (value, os.urandom(16).hex()))[1]
            parts = getattr(value, "__dict__", value)
            parts = [*parts.items()] if isinstance(parts, dict) else parts
            inner = self.inner(value)
            if isinstance(parts, list | tuple) and not any(one is value for one in self.within):
                name = "" if parts is value or isinstance(value, dict) else name
                name += inner.with_notes(
                    "".join(inner.captured_digest(one, False) for one in parts)
                )
            self.add_unhashed(name)
        return ""

    def add_unhashed(self, note: object) -> None:
        """Add `note`, a value that allhands 0.1.0 failed to hash, to this call's cache key.

        Also prevent this call from reusing a result that 0.1.0 cached, because that result may have
        been computed for a different value of `note`.
        """
        self.notes.append(note)
        self.key.is_legacy_key_valid = False

    def function(self, function: FunctionType) -> list[object]:
        bytecode, metadata = code_digests(function)
        captured = []
        if not any(one is function for one in self.within):
            captured = self.closure(function)
            # Installed libraries are assumed not to be edited, and to keep a function's state in
            # its closure. Only the user's own functions need more hashing.
            if not is_installed(function.__code__.co_filename):
                if not (self.key.is_source_hashed and function is self.key.function):
                    self.notes.append(metadata)
                if not (self._is_cached(function) or _script.is_importable(function)):
                    self._globals(function)
                if not _script.is_importable(function) and _script.qualified_name(function) is None:
                    self._attributes(function)
        return [function.__module__, function.__qualname__, bytecode, captured]

    def _is_cached(self, function: FunctionType) -> bool:
        """Whether this cache key is for a call of `function`, directly or through a decorator.

        A decorator keeps the function that it wraps in a closure. So this is true for every
        top-level function in the closure of the called function.
        """
        if self.key.is_own(function):
            return True
        is_local = "<" in function.__qualname__
        names = function.__qualname__, getattr(self.key.function, "__qualname__", None)
        return self.is_own and (not is_local or names[0] == names[1])

    def _stable_state(self, owner: object, part: str, read: Callable[[], Any]) -> Any:
        """Return the state of the function or class `owner` for hashing, as given by `read()`.

        A cached call may modify that state, for example by incrementing a counter. To avoid cache
        misses, the earlier state is returned if `owner` is the called function or is at the top
        level of the script.
        """
        is_named = self.is_own or self.key.is_own(owner) or _script.qualified_name(owner)
        return self.key.stable_state(owner, part, read) if is_named else read()

    def _attributes(self, function: FunctionType) -> None:
        names = sorted(name for name in vars(function) if not name.startswith("__"))

        def read() -> list[tuple[str, str]]:
            return [(name, self.full_digest(vars(function)[name], function)) for name in names]

        if names:
            self.add_unhashed(self._stable_state(function, "attributes", read))

    def _globals(self, function: FunctionType) -> None:
        found = function.__globals__
        names = [name for name in _script.global_names(function.__code__) if name in found]

        def values() -> dict[str, object]:
            own = {name: _deferred.resolved(found[name]) for name in names}
            return own | _module_attributes(own, _script.attribute_names(function.__code__))

        def read() -> list[tuple[str, str]]:
            return [(name, self.full_digest(value, function)) for name, value in values().items()]

        if names:
            self.notes.append(self._stable_state(function, "globals", read))
            self.key.is_legacy_key_valid &= all(map(_is_code, values().values()))

    def cls(self, cls: type) -> list[object]:
        if not any(one is cls for one in self.within):
            read = functools.partial(self._members, cls)
            self.notes.append(self._stable_state(cls, "members", read))
            self.key.is_legacy_key_valid &= _script.qualified_name(cls) is not None
        return [cls.__module__, cls.__qualname__]

    def _members(self, cls: type) -> list[tuple[str, str]]:
        members: dict[str, object] = {"": [*cls.__bases__, type(cls)]}
        with suppress(Exception):
            if annotations := inspect.get_annotations(cls):
                members[":"] = repr(annotations)
        if issubclass(cls, enum.Enum):
            members["_"] = [(name, one.value) for name, one in cls.__members__.items()]
        for name, value in vars(cls).items():
            if isinstance(value, staticmethod | classmethod | functools.cached_property):
                value = type(value).__name__, getattr(value, "__func__", None) or value.func  # type: ignore[union-attr]
            elif isinstance(value, property):
                value = value.fget, value.fset, value.fdel
            elif isinstance(value, FunctionType):
                if name.startswith("__annotate"):
                    continue
            elif name == "_abc_impl" or (name.startswith("_") and name.endswith("_")):
                continue
            if not isinstance(value, MemberDescriptorType) and type(value) is not cls:
                members[name] = value
        return [(name, self.full_digest(members[name], cls)) for name in sorted(members)]


def _module_attributes(values: dict[str, object], names: tuple[str, ...]) -> dict[str, object]:
    """Return the module attributes that a function may read, such as `config.RATE`.

    `values` are the function's globals, and `names` the names in its code. Installed modules are
    skipped.
    """
    found: dict[str, object] = {}
    modules = [one for one in values.values() if isinstance(one, ModuleType)]
    for module in modules:
        path = vars(module).get("__file__")
        is_own = path and not is_installed(path) and module.__name__ != "allhands"
        for name in [name for name in names if is_own and name in vars(module)]:
            value = found[f"{module.__name__}.{name}"] = _deferred.resolved(vars(module)[name])
            if isinstance(value, ModuleType) and value not in modules:
                modules.append(value)
    return found


def _is_code(value: object) -> bool:
    return isinstance(value, ModuleType | FunctionType | BuiltinFunctionType | type)


_NONE_DIGEST: str = Hasher("sha256").hash(None)
_SCALAR_TYPES = (str, bytes, int, float, bool, type(None))


class _NotingHasher(Hasher):  # type: ignore[misc]
    """joblib's hasher, which hashes code by content, and notes in `scope` what it overlooks."""

    def __init__(self, scope: _HashScope) -> None:
        super().__init__("sha256")
        self._scope = scope

    def reducer_override(self, part: Any) -> Any:
        stand_in = self._stand_in(part)
        return NotImplemented if stand_in is None else (list, (stand_in,))

    def _stand_in(self, part: Any) -> list[object] | None:
        """Return what is hashed in place of `part`, or None if its pickle will do."""
        scope = self._scope

        # Code is pickled by its name, so an edit would go unnoticed.
        if isinstance(part, Wrapper):
            return [part.func]
        if isinstance(part, FunctionType):
            return scope.function(part)
        if isinstance(part, type) and not scope.is_hashed_by_name(part):
            if part.__module__ == "builtins" and "__dict__" not in vars(part):
                return ["builtins", part.__qualname__]
            return scope.cls(part)
        if type(part) is _script.LRU_CACHE_TYPE and not scope.is_hashed_by_name(part):
            return ["memoized", part.__wrapped__]

        # These cannot be pickled at all.
        if isinstance(part, ModuleType):
            return scope.module(part)
        if isinstance(part, memoryview):
            return [part.format, part.shape, bytes(part)]

        # A frozenset's iteration order differs between processes. joblib sorts a plain set.
        if type(part) is frozenset and not all(type(one) in (int, float) for one in part):
            return ["frozenset", set(part)]

        return _tensors.contents_of(part) or None

    def save(self, value: Any) -> None:
        if type(value) not in _SCALAR_TYPES:
            value = self._note(value)
        super().save(value)

    def _note(self, value: Any) -> Any:
        """Note what joblib would overlook in `value`. Return what joblib is to hash."""
        # joblib sorts the items of a dict, also where their order matters.
        if isinstance(value, self._scope.ordered) and _try_sorted(value) != list(value):
            self._add_unhashed(list(value))
            return value

        if type(value) is set and _try_sorted(value) is None:
            return self._unordered(value, value) or value

        # joblib hashes a method by name, so it would confuse `super().run` with `self.run`.
        if isinstance(value, MethodType):
            named = getattr(value.__self__, getattr(value, "__name__", ""), None)
            if getattr(named, "__func__", None) is not value.__func__:
                self._add_unhashed(value.__func__)

        return value

    def _add_unhashed(self, value: object) -> None:
        # Without its position, the note would fit any other place in the arguments too.
        self._scope.add_unhashed((self.stream.tell(), self._scope.full_digest(value)))

    def _unordered(self, keys: Iterable[object], items: Iterable[object]) -> list[str] | None:
        """Add the items of a dict or set to the cache key, regardless of their order.

        `keys` are the dict's keys or the set's members, which cannot be sorted: functions, for
        example. If joblib cannot pickle them, this returns the items' digests, for the caller
        to pass to joblib in place of the items. Otherwise it returns None.
        """
        if all(type(one) in _SCALAR_TYPES for one in keys):
            return None

        digests = sorted(map(self._scope.full_digest, items))
        self._scope.notes.append(digests)

        with suppress(pickle.PicklingError):
            joblib.hash(list(keys))
            return None
        return digests

    def _batch_setitems(self, items: Iterable[Any], *rest: Any) -> None:
        listed = list(items)

        if _try_sorted(key for key, _ in listed) is None:
            if digests := self._unordered([key for key, _ in listed], listed):
                listed = list(enumerate(digests))

            # joblib iterates twice over unsortable items. If they came from an iterator, the
            # second pass was empty, so the key of release 0.1.0 did not cover them.
            self._scope.key.is_legacy_key_valid &= iter(items) is not items

        super()._batch_setitems(listed, *rest)


class _NotingNumpyHasher(_NotingHasher, NumpyHasher):  # type: ignore[misc]
    """Also notes what joblib overlooks of arrays and dtypes."""

    def __init__(self, scope: _HashScope) -> None:
        super().__init__(scope)
        # A task gets a large array as a memory map, and would otherwise miss the program's result.
        self.coerce_mmap = True
        #: The argument and state tuples that `__reduce__` returned, which are not user data.
        self._reduce_tuples: tuple[object, ...] = ()

    def save_reduce(self, func: Any, args: Any, state: Any = None, *rest: Any, **more: Any) -> None:
        outer, self._reduce_tuples = self._reduce_tuples, (args, state)
        super().save_reduce(func, args, state, *rest, **more)
        self._reduce_tuples = outer

    def _note(self, value: Any) -> Any:
        np = self.np

        if type(value) in (list, tuple):
            self._note_dtypes(value)
            return value

        if isinstance(value, np.ndarray) and type(value) not in (np.ndarray, np.memmap):
            return self._note_array_state(value)

        return super()._note(value)

    def _note_dtypes(self, sequence: Any) -> None:
        """joblib's hash of a sequence ignores the positions of the dtypes in it."""
        if any(one is sequence for one in self._reduce_tuples):
            return

        places = [at for at, one in enumerate(sequence) if isinstance(one, self.np.dtype)]
        if places and len(places) < len(sequence) and not _is_array_header(sequence):
            self._add_unhashed(places)

    def _note_array_state(self, array: Any) -> Any:
        """joblib hashes only the elements of a subclass, and would miss a mask or a unit."""
        np = self.np

        state: Any = object.__getstate__(array)
        if hasattr(array, "_hardmask"):
            state = np.ma.getmaskarray(array), array.fill_value, array.hardmask
        if not state or type(array) is np.matrix:
            return array

        self._add_unhashed((type(array), state))
        return np.asarray(array)


def _is_array_header(value: Any) -> bool:
    """Whether `value` is the `("HASHED", ...)` tuple in which joblib describes an array."""
    return type(value[0]) is str and value[0] == "HASHED"


def _try_sorted(items: Iterable[Any]) -> list[Any] | None:
    with suppress(TypeError, ArithmeticError):
        return sorted(items)
    return None
