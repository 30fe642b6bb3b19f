"""Converts values to *parcels*: a pickle, plus handles on the arrays and tasks it refers to.

Pickles in users' caches name functions of this module, so those functions must keep their names and
parameters.
"""

import copyreg
import enum
import functools
import hashlib
import importlib
import io
import marshal
import math
import os
import pickle
import sys
import typing
import weakref
from collections.abc import Callable, Container, Iterable
from contextlib import suppress
from contextvars import ContextVar
from types import CodeType, FunctionType, ModuleType
from typing import Any, TypeAlias

from allhands._by_class import cached_by_class
from allhands._errors import ClusterError
from allhands._native import Array, Execution, is_plain
from allhands._serialize import _cloudpickle, _deferred, _libraries, _script
from allhands._serialize._arrays import INLINE_BYTES_MAX, SCALAR_CONVERSIONS, Arrays, AttachedArrays
from allhands._serialize._cloudpickle import CLASS_OF_ID, ID_OF_CLASS
from allhands._serialize._tensors import TensorReducer
from allhands._wrapper import Wrapper

Parcel: TypeAlias = tuple[bytes, list[Array], list[Execution]]

#: Values of these types need none of the special handling in `pack`.
SCALAR_TYPES = frozenset({type(None), bool, int, float})

#: The types of functions and classes, which can be looked up by name in a module.
DEFINITION_TYPES = (FunctionType, type, _script.LRU_CACHE_TYPE, Wrapper)

#: The modules of the classes that `reduce_stdlib_object` knows.
STDLIB_MODULES = "annotationlib", "functools", "typing"

#: The size limit for a class or function definition that is sent with a result, in case the
#: receiver does not have it.
FALLBACK_BYTES_MAX = 1 << 20

_unpacking: ContextVar[Parcel] = ContextVar("unpacking")


class Pickler(_cloudpickle.Pickler):
    """Extends cloudpickle with out-of-band arrays and better support for scripts."""

    def __init__(self, arrays: Arrays, file: io.BytesIO | None = None) -> None:
        self.arrays = arrays
        self._file = file or io.BytesIO()
        self._named: tuple[list[Array], list[Execution]] = [], []
        self._buffers: list[Array] = []
        # cloudpickle chains these two, which makes looking up each object's class slow.
        self.dispatch_table = copyreg.dispatch_table | _cloudpickle.REDUCERS
        # A bound method as callback would form a reference cycle, and delay freeing the pickled
        # values.
        super().__init__(self._file, 5, functools.partial(_is_inline, arrays, self._buffers))

    def pack(
        self, value: object, inline_bytes_max: float = INLINE_BYTES_MAX, prefix: bytes = b""
    ) -> Parcel:
        """Pickle `value`. Writing a `prefix` here saves copying a large pickle once more."""
        self._file.write(prefix)
        self.dump(value)
        data = self._file.getvalue()
        named, executions = self._named
        self.length = len(data) - len(prefix)
        is_large = self.length > inline_bytes_max
        if self._buffers or is_large:
            own = memoryview(data)[len(prefix) :] if prefix and is_large else data[len(prefix) :]
            outer = Reduced(_inner, None if is_large else own, len(named), self.arrays.writable)
            named += [*self._buffers, self.arrays.put_once(own)] if is_large else self._buffers
            data = prefix + pickle.dumps(outer)
        return data, named, executions

    def reset(self) -> None:
        """Forget the last value. Making a new pickler takes longer than pickling a small one."""
        self.clear_memo()
        self._file.seek(0)
        self._file.truncate()
        self._named = [], []
        self._buffers.clear()
        self.__dict__.pop("_tensors", None)

    @functools.cached_property
    def _tensors(self) -> TensorReducer:
        return TensorReducer(self.arrays)

    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        if _is_ordinary(kind):
            return NotImplemented
        if (kind is FunctionType or kind is type) and _script.is_at_top_of_module(value):
            return NotImplemented
        return self.arrays.reduce_small(value) or self.reduce_special(value)

    def reduce_special(self, value: Any) -> Any:
        """Like `reducer_override`, for the types that `_is_ordinary` does not leave to pickle."""
        kind = type(value)
        if kind is Array or kind is Execution:
            named: list[Any] = self._named[kind is Execution]
            named.append(value)
            return _named, (kind is Execution, len(named) - 1)
        if reduce := _libraries.REDUCERS.get((kind.__module__, kind.__name__)):
            return reduce(value, self.arrays)
        if kind is CodeType:
            # cloudpickle drops the file's name, which tracebacks need.
            return marshal.loads, (_marshalled(value, id(value)),)
        if kind is memoryview:
            return self.arrays.reduce_view(value)
        if kind.__module__ == "numpy" and kind.__name__ in ("ndarray", "memmap"):
            return self.arrays.reduce_ndarray(value)
        if kind.__module__ in ("torch", "torch.storage") and not issubclass(kind, type):
            return self._tensors.reduce(value)
        if issubclass(kind, ModuleType) and _is_imported_with_own_class(value):
            return importlib.import_module, (value.__name__,)
        if type(kind).__name__ == "_DTypeMeta" and value.char in ("g", "G"):
            return _long_double, (os.uname().machine, pickle.dumps(value))
        if _deferred.is_annotate_function(value):
            return _deferred.reduce_annotate_function(value)
        if kind is _deferred.LAZY_IMPORT_TYPE:
            return _deferred.reduce_lazy_import(value)
        if kind.__module__ in STDLIB_MODULES and not issubclass(kind, type):
            return reduce_stdlib_object(value)
        if kind.__module__ == "dataclasses" and kind.__name__ in ("_MISSING_TYPE", "_KW_ONLY_TYPE"):
            return getattr, (sys.modules["dataclasses"], kind.__name__[1:].removesuffix("_TYPE"))
        reduced = super().reducer_override(value)
        if reduced is NotImplemented:
            return reduced
        if kind is FunctionType and value.__code__ is _SINGLEDISPATCH_CODE:
            default = value.__wrapped__
            registry = dict(value.registry)
            return functools.singledispatch, (default,), registry, None, None, _register
        if isinstance(value, type) and len(reduced) > 2:
            return self.reduce_class(value, *reduced)
        return reduced

    def reduce_class(self, cls: type, make: Any, args: Any, state: Any, *rest: Any) -> Any:
        """Add what cloudpickle loses when it pickles a class by value.

        That is `__qualname__`, `__slots__` and the attributes of enum members. Also keep the
        script's metaclass and `__init_subclass__` from running again on unpickling.
        """
        # Drop the cache that pickle adds to a class when it first pickles an instance.
        state[0].pop("__slotnames__", None)
        if make is _cloudpickle.make_skeleton_class:
            args[3]["__qualname__"] = cls.__qualname__
            # A `NamedTuple` does not allow `__slots__` to be set.
            if "__slots__" in vars(cls) and not issubclass(cls, tuple):
                args[3]["__slots__"] = vars(cls)["__slots__"]
            if _init_subclass_hooks(cls.__mro__[1:]) or _is_script_class(type(cls)):
                args = (Reduced(functools.partial, _unannounced, type(cls)), *args[1:])
        elif issubclass(cls, enum.Enum):
            own = {one._name_: _attributes_of_member(one) for one in cls.__members__.values()}
            state = state[0], (state[1], own)
            rest = None, None, functools.partial(_fill_enum, rest[-1])
        return make, args, state, *rest


@cached_by_class
def _is_ordinary(kind: type) -> bool:
    """Whether none of our picklers treats the instances of `kind` in its own way."""
    return not (
        kind in (Array, Execution, CodeType, memoryview, object, _deferred.LAZY_IMPORT_TYPE)
        or issubclass(kind, (*DEFINITION_TYPES, ModuleType))
        or kind.__module__ in ("torch", "torch.storage", "dataclasses", *STDLIB_MODULES)
        or kind.__name__
        in ("ndarray", "memmap", *SCALAR_CONVERSIONS, "LongDoubleDType", "CLongDoubleDType")
        or kind.__name__.startswith("dtype[")
        or (kind.__module__, kind.__name__) in _libraries.REDUCERS
        or is_of_multiprocessing(kind)
        # A proxy, as some decorators return one, may pass for a function.
        or any("__class__" in vars(base) for base in kind.__mro__[:-1])
    )


def is_of_multiprocessing(kind: type) -> bool:
    return str(kind.__module__).startswith("multiprocessing.") or type(kind).__module__ == "_ctypes"


def _long_double(machine: str, dtype: bytes) -> Any:
    if machine != os.uname().machine:
        raise ClusterError(f"a longdouble from {machine} has another format here: use float64")
    return pickle.loads(dtype)


def _is_imported_with_own_class(module: ModuleType) -> bool:
    """cloudpickle sends a module by name only if its class is exactly `ModuleType`."""
    return type(module) is not ModuleType and sys.modules.get(module.__name__) is module


def _is_script_class(cls: type) -> bool:
    return _script.namespace(cls.__module__) is not None


def _init_subclass_hooks(classes: Iterable[type]) -> dict[type, Any]:
    own = {cls: vars(cls).get("__init_subclass__") for cls in classes if _is_script_class(cls)}
    return {cls: hook for cls, hook in own.items() if hook}


def _unannounced(metaclass: Any, name: str, bases: tuple[type, ...], members: Any) -> Any:
    """Create an empty class without running the script's metaclass or `__init_subclass__`.

    Both ran when the program defined the class, and the attributes that they set are in the pickle.
    """
    hooks = _init_subclass_hooks({one for base in bases for one in base.__mro__})
    library: Any = next(one for one in metaclass.__mro__ if not _is_script_class(one))
    try:
        for base in hooks:
            type.__delattr__(base, "__init_subclass__")
        cls = library.__new__(metaclass, name, bases, members)
        library.__init__(cls, name, bases, members)
        return cls
    finally:
        for base, hook in hooks.items():
            type.__setattr__(base, "__init_subclass__", hook)


def _attributes_of_member(member: enum.Enum) -> dict[str, Any]:
    """What the enum's `__init__` has set, and a value that the program may have changed."""
    own = {name: one for name, one in vars(member).items() if not name[0] == name[-1] == "_"}
    is_constant = type(member._value_) in (*SCALAR_TYPES, str, bytes)
    return own if is_constant else own | {"_value_": member._value_}


def _fill_enum(fill: Callable[[type, Any], object], cls: Any, state: Any) -> None:
    attributes, (slots, members) = state
    fill(cls, (attributes, slots))
    for name, own in members.items():
        member = cls[name]
        earlier = member._value_
        vars(member).update(own)
        # An enum finds a member by its value in this table, unless the value has no hash.
        with suppress(TypeError, KeyError):
            cls._value2member_map_[member._value_] = cls._value2member_map_.pop(earlier)


_SINGLEDISPATCH_CODE = functools.singledispatch(int).__code__  # type: ignore[attr-defined]


def _register(dispatcher: Any, registry: dict[type, Any]) -> None:
    for kind, function in registry.items():
        dispatcher.register(kind, function)


def _is_inline(arrays: Arrays, buffers: list[Array], buffer: pickle.PickleBuffer) -> bool:
    if buffer.raw().nbytes <= arrays.inline_bytes_max:
        return True
    if isinstance(arrays, AttachedArrays):
        arrays.buffers.append(buffer.raw())
    else:
        buffers.append(arrays.put_once(buffer.raw()))
    return False


@functools.lru_cache(maxsize=1024)
def _marshalled(code: CodeType, _identity: int) -> bytes:
    """Serialize a code object so that the same code gives the same bytes.

    Pass `id(code)` as `_identity`. Without it, this function's `lru_cache` would confuse code
    objects that compare equal but come from different files.
    """
    try:
        return marshal.dumps(code, 2)
    except ValueError:
        # From Python 3.14, a constant may be a slice, which marshal format 2 cannot hold. Newer
        # formats are only a fallback, because their output depends on reference counts.
        return marshal.dumps(code)


def reduce_stdlib_object(value: Any) -> Any:
    """Pickle what cloudpickle cannot: `cached_property`, `lru_cache`, `NewType`, type aliases."""
    kind = type(value)
    if kind is functools.cached_property:
        return kind, (value.func,), {"attrname": value.attrname}
    if kind is _script.LRU_CACHE_TYPE and not _is_importable(value):
        state = {name: one for name, one in vars(value).items() if name != "cache_parameters"}
        return _memoized, (value.__wrapped__, value.cache_parameters()), state
    if kind is typing.NewType and not _is_importable(value):
        return kind, (value.__name__, value.__supertype__), {"__module__": "__main__"}
    if (kind.__module__, kind.__name__) == ("annotationlib", "ForwardRef"):
        return _deferred.reduce_forward_reference(value)
    if kind.__name__ == "TypeAliasType" and not _is_importable(value):
        return _type_alias, (value.__name__, _deferred.value_of_alias(value))
    return NotImplemented


def _is_importable(value: Any) -> bool:
    name = getattr(value, "__qualname__", None) or getattr(value, "__name__", "<")
    return "<" not in name and _script.namespace(value.__module__) is None


def _memoized(function: Callable[..., Any], parameters: dict[str, Any]) -> Any:
    return functools.lru_cache(**parameters)(function)


def _type_alias(name: str, value: object) -> Any:
    return getattr(typing, "TypeAliasType")(name, value)  # noqa: B009


class _ClassPreservingPickler(Pickler):
    """Pickles class definitions so that a process which already has the class keeps its own.

    Plain cloudpickle would overwrite the attributes of the existing class on unpickling.
    """

    def reduce_class(self, cls: type, make: Any, args: Any, state: Any, *rest: Any) -> Any:
        make, args, state, *_, fill = super().reduce_class(cls, make, args, state, *rest)
        return *reduce_unless_defined(cls, make, args), (fill, state), None, None, _fill


class ResultPickler(_ClassPreservingPickler):
    """Pickles a result, referring to the script's functions and classes by name.

    Their definitions are included as a fallback, for a process that does not have those names.
    """

    #: The ids of the classes that the reader is known to have.
    known_classes: Container[str | None] = ()
    #: The fallbacks that earlier results have pickled, if they may be used again.
    spares: dict[Any, Parcel | None] | None = None

    def reduce_special(self, value: Any) -> Any:
        if not isinstance(value, DEFINITION_TYPES) or not (place := _script.qualified_name(value)):
            return super().reduce_special(value)
        is_class = isinstance(value, type)
        is_known = is_class and ID_OF_CLASS.get(value) in self.known_classes
        spare = None if is_known else self._spare(value)
        identity = ID_OF_CLASS.get(value) if is_class else None
        return _definition, (place, identity, getattr(value, "_fields", None), spare)

    def _spare(self, value: Any) -> Parcel | None:
        spares = {} if self.spares is None else self.spares
        if value not in spares:
            pickler = _ClassPreservingPickler(Arrays(math.inf), BoundedBuffer())
            try:
                spare = pickler.pack(value, math.inf)
            except Exception:
                spare = None
            if spare and (spare[1] or spare[2]):
                # Handles must not outlive their task.
                return spare
            spares[value] = spare
        return spares[value]


class BoundedBuffer(io.BytesIO):
    """A buffer that raises `OverflowError` when it would exceed `FALLBACK_BYTES_MAX`."""

    def write(self, data: Any, /) -> int:
        if self.tell() + memoryview(data).nbytes > FALLBACK_BYTES_MAX:
            raise OverflowError
        return super().write(data)


skeleton_classes: weakref.WeakSet[type] = weakref.WeakSet()


def reduce_unless_defined(cls: type, make: Any, args: Any) -> tuple[Any, Any]:
    """Have `make(*args)` run only in a process that lacks `cls`. cloudpickle always runs it."""
    return _class, (ID_OF_CLASS[cls], make, args)


def _class(identity: str, make: Callable[..., type], args: tuple[Any, ...]) -> Any:
    """Return the class with this cloudpickle id. If it is unknown, create it without attributes."""
    cls = CLASS_OF_ID.get(identity)
    if cls is None:
        skeleton_classes.add(cls := make(*args))
    return cls


def _fill(cls: type, how: tuple[Callable[[type, Any], object], Any]) -> None:
    """Set the attributes of a class that `_class` has just created. Others stay unchanged."""
    if cls in skeleton_classes:
        skeleton_classes.remove(cls)
        how[0](cls, how[1])


def _definition(
    place: _script.QualifiedName, identity: str | None, fields: object, spare: Parcel | None
) -> Any:
    """Unpickle a class or function of the script, reusing this process's definition if it has one.

    `identity`: cloudpickle's id for the class, which is looked up first.
    `place`: the module and name, looked up next. Unlike the id, they survive a program restart.
    `spare`: the pickled definition, which is loaded if both lookups fail.
    """
    own = CLASS_OF_ID.get(identity) or _script.find(place)
    if isinstance(own, DEFINITION_TYPES) and getattr(own, "_fields", None) == fields:
        return own
    if spare is None:
        raise AttributeError(
            f"cannot find {'.'.join(place[1])} in {place[0]}: this process does not define it, "
            "and its definition could not be pickled. Move it to an importable module"
        )
    return unpack(spare)


def _class_of_main(name: str, pickled: bytes) -> Any:
    """Load a class of `__main__` from a result that release 0.1.0 cached."""
    own = _script.find(("__main__", (name,)))
    if isinstance(own, type) and not hasattr(own, "_fields"):
        return own
    copy = pickle.loads(pickled)
    return own if isinstance(own, type) and vars(own).get("_fields") == copy._fields else copy


def pack(value: object, arrays: Arrays, inline_bytes_max: float = INLINE_BYTES_MAX) -> Parcel:
    """Pickle a value, such as a task's result, and store its large arrays in `arrays`.

    Plain cloudpickle would overwrite the attributes of the script's classes in the process that
    unpickles the value. This pickle reuses those classes unchanged.
    """
    return ResultPickler(arrays).pack(value, inline_bytes_max)


def dumps(value: object, spares: dict[Any, Parcel | None] | None = None) -> bytes:
    """Pickle a value to self-contained bytes: even large arrays stay inside the pickle."""
    # Making a pickler takes ten times as long as pickling such a value.
    if is_plain(value) or (type(value) is type and _script.is_at_top_of_module(value)):
        return pickle.dumps(value, 5)

    pickler = ResultPickler(Arrays(math.inf))
    pickler.spares = spares
    data, arrays, executions = pickler.pack(value, math.inf)
    if arrays or executions:
        raise pickle.PicklingError(
            "cannot pickle an Execution outside a task's arguments or result"
        )
    return data


def unpack(parcel: Parcel, buffers: Iterable[Any] | None = None) -> Any:
    """Unpickle what `pack` returned. `buffers` are the pickle's out-of-band buffers, if any."""
    if not parcel[1] and not parcel[2]:
        return pickle.loads(parcel[0], buffers=buffers)
    token = _unpacking.set(parcel)
    try:
        return pickle.loads(parcel[0], buffers=buffers)
    finally:
        _unpacking.reset(token)


def digest_of(parcel: Parcel) -> bytes:
    """Hash a parcel, to detect changes. Digests are comparable only within this process."""
    data, arrays, executions = parcel
    named = [one.fingerprint() for one in arrays] + [one.id().encode() for one in executions]
    return hashlib.sha256(b"".join([data, *named])).digest()[:16]


class Reduced:
    """Unpickles as `function(*arguments)`."""

    def __init__(self, function: Callable[..., object], *arguments: object) -> None:
        self._call = function, arguments

    def __reduce__(self) -> Any:
        return self._call


def _inner(data: bytes | None, first_buffer: int, writable: bool) -> Any:
    """Unpickle a value whose large buffers were sent separately, as shared arrays.

    `data` is the pickle, or None if the pickle itself was sent as the last of those arrays.
    """
    arrays = _unpacking.get()[1]
    buffers = (array.map(writable) for array in arrays[first_buffer:])
    return pickle.loads(data or arrays[-1].map(False), buffers=buffers)


def _named(is_execution: bool, place: int) -> Array | Execution:
    """Return the array or execution handle at index `place` in the parcel being unpickled."""
    _, arrays, executions = _unpacking.get()
    return executions[place] if is_execution else arrays[place]


def blame_global(error: Exception, name: str) -> None:
    """Record that `error` comes from pickling this global, unless it comes from an inner one."""
    if unpicklable_global(error) is None:
        vars(error)["_allhands_global"] = name
        error.add_note(f"in the global {name!r}")


def unpicklable_global(error: BaseException | None) -> str | None:
    """Return the name of the global that `error` was blamed on."""
    return None if error is None else vars(error).get("_allhands_global")


def would_run_in_fork(error: BaseException) -> bool:
    """Whether `error` refuses a call for something that a forked process would have inherited."""
    cause = error.__cause__
    return unpicklable_global(cause) is not None or getattr(cause, "needs_same_machine", False)


def result_pickling_error(error: Exception) -> Exception:
    """Like `pickling_error`, for a task's result. The mark travels with the error."""
    refusal = pickling_error("the result of the task", error)
    vars(refusal)["_allhands_is_of_result"] = True
    return refusal


def is_result_pickling_error(error: BaseException) -> bool:
    return "_allhands_is_of_result" in vars(error)


def pickling_error(what: str, error: Exception) -> Exception:
    """Wrap an error from pickling `what` in a `PicklingError` with advice for the user."""
    if isinstance(error, ClusterError):
        return error
    name = unpicklable_global(error)
    place = "" if name is None else f", in the global {name!r}"
    advice = getattr(error, "advice", None) or (
        "Open files, connections and locks cannot be sent to another process: create them where "
        "they are used"
    )
    refusal = pickle.PicklingError(f"Could not pickle {what}: {error!r}{place}. {advice}")
    refusal.__cause__ = error
    return refusal
