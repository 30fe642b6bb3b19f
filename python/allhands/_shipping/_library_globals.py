"""Gives tasks the globals of an installed module, which libraries set before they fork.

Unlike with the user's own modules, nobody has seen this one's values at its import. So the program
sends them all, and each process takes those that differ from its own.
"""

import functools
import pkgutil
import sys
import warnings
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from importlib import import_module
from pathlib import PurePath
from types import FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple, TypeAlias

from allhands._serialize import _deferred, _libraries, _script
from allhands._serialize._arguments import ArgumentPickler, unpack_arguments
from allhands._serialize._arrays import INLINE_BYTES_MAX, Arrays
from allhands._serialize._fork import THREAD_LOCK_REDUCERS
from allhands._serialize._globals import CallSerializer
from allhands._serialize._pickling import Parcel, Reduced, unpack
from allhands._serialize._state_digest import digest_of
from allhands._shipping import _settings
from allhands._shipping._sources import is_installed
from allhands._wrapper import Applied

#: A global or an attribute of a class, as in `package.module:Class.name`.
Name: TypeAlias = str

_ABSENT = object()


class Value(NamedTuple):
    #: All names of this object in the module, and if it is mutable in the rest of its package.
    names: list[Name]
    digest: bytes
    #: The pickles of the value and of the definitions in it, or why it has none.
    pickled: tuple[Parcel, Parcel | None] | str
    #: The module's other globals that it contains.
    needs: list[Name]


class Library(NamedTuple):
    module: str
    values: list[Value]


def modules_of(function: Any) -> list[str]:
    """The installed modules, outside the standard library, whose code a call of `function` runs."""
    names: list[object] = []
    functions = [function] * (not _libraries.only_sets_tqdm_lock(function))
    for one in functions:
        if type(one) is Applied:
            parts = [one.args[0]]
        elif isinstance(one, functools.partial):
            parts = [one.func]
        elif type(one) is MethodType:
            owner = one.__self__
            parts = [one.__func__, owner if isinstance(owner, type) else type(owner)]
        else:
            is_function = type(one) is FunctionType
            names.append(one.__globals__.get("__name__") if is_function else _module_of(one))
            parts = [_script.attributes(one).get("__wrapped__")]
        functions += [part for part in parts if not any(part is seen for seen in functions)]
    return [name for name in names if isinstance(name, str) and is_library(name)]


def _module_of(value: object) -> object:
    return value.__module__ if isinstance(value, type) else type(value).__module__


def is_library(module: str) -> bool:
    file = _script.attributes(sys.modules.get(module)).get("__file__")
    is_foreign = module.partition(".")[0] not in (*sys.stdlib_module_names, "allhands")
    return (
        is_foreign
        and isinstance(file, str)
        and is_installed(file)
        and not _script.namespace(module)
    )


def take(module: str, serializer: CallSerializer) -> Library:
    found = dict(_values(module))
    names: dict[int, list[Name]] = {}
    for name, value in found.items():
        names.setdefault(id(value), []).append(name)
    in_package = _names_in_package(module)
    instances = _instances(found)
    values = []
    for identity, own in names.items():
        value = found[own[0]]
        if _is_instance(value) or _is_container(value):
            own = list(dict.fromkeys(own + in_package.get(identity, [])))
        pickler = _ValuePickler(serializer.arrays, value, instances)
        try:
            parcel = pickler.pack(_by_name(value) or value)
            definitions = pickler.definitions
            pickled: Any = (
                parcel,
                serializer.pack(definitions, INLINE_BYTES_MAX) if definitions else None,
            )
        except Exception as error:
            pickled = repr(error)
        values.append(Value(own, _digest(module, value, instances), pickled, pickler.needs))
    return Library(module, values)


def apply(library: Library, may_overwrite: bool) -> None:
    """Give this process the program's values. Without `may_overwrite`, only warn of differences."""
    import_module(library.module)
    here = dict(_values(library.module))
    instances = _instances(here)
    replaced = set[Name]()
    pending = {name: value for value in library.values for name in value.names}
    in_package = functools.cache(functools.partial(_names_in_package, library.module))

    def follow(value: Value) -> None:
        for name in value.names:
            del pending[name]
        for name in value.needs:
            if name in pending:
                follow(pending[name])
        own = {
            name: here.get(name, _ABSENT) for name in value.names if _is_in(library.module, name)
        }
        if shared := [name for name, one in own.items() if _settings.is_shared(one)]:
            _warn(_settings.unshared_text(_dotted(shared[0])))
            return
        # A digest has only the names of the other globals, so it does not show their replacement.
        is_comparable = value.digest and replaced.isdisjoint(value.needs)
        equal = [
            one
            for one in own.values()
            if is_comparable and _digest(library.module, one, instances) == value.digest
        ]
        if len(equal) == len(own):
            return
        try:
            if not may_overwrite:
                raise ValueError("the pool's initializer has already run, and may have set it")
            new = equal[0] if equal else _load(value, in_package)
            _assign(value, new)
            replaced.update(name for name, one in own.items() if one is not new)
        except Exception as error:
            _warn(
                f"cannot send the program's value of {_dotted(value.names[0])} to tasks: {error}. "
                "Set it in an initializer"
            )

    while pending:
        follow(next(iter(pending.values())))


def _load(value: Value, in_package: Callable[[], dict[int, list[Name]]]) -> object:
    """Unpickle a value. If it is a changed state of this process's object, update that instead."""
    if isinstance(value.pickled, str):
        raise ValueError(value.pickled)
    parcel, definitions = value.pickled
    new = unpack_arguments(parcel, unpack(definitions) if definitions else [])
    own = _find(value.names[0])
    # An object with further names is not the one that the program has under these.
    if type(own) is not type(new) or not {*in_package().get(id(own), ())} <= {*value.names}:
        return new
    if own is new:
        raise ValueError("its pickle has only its name")
    if _is_container(own):
        own.clear()
        (own.extend if isinstance(own, list | deque) else own.update)(new)
    elif not _is_instance(own) or type(own) is object:
        return new
    _script.attributes(own).update(_script.attributes(new))
    return own


def _assign(value: Value, new: object) -> None:
    for name in value.names:
        module, _, path = name.partition(":")
        owner, _, last = path.rpartition(".")
        if module in sys.modules:
            setattr(_find(f"{module}:{owner}"), last, new)


def _find(name: Name) -> Any:
    module, _, path = name.partition(":")
    found: Any = sys.modules[module]
    for part in filter(None, path.split(".")):
        found = vars(found).get(part, _ABSENT)
    return found


def _values(module: str) -> Iterator[tuple[Name, object]]:
    """The module's globals and the attributes of its classes, without what the import defines."""
    namespaces = [("", vars(sys.modules[module]))]
    for prefix, namespace in namespaces:
        for name, value in list(namespace.items()):
            if name.startswith("__") or name == "_abc_impl" or _is_of_installation(value):
                continue
            if _home_of(value) == f"{module}:{prefix}{name}":
                is_plain_class = isinstance(value, type) and not hasattr(value, "_member_map_")
                namespaces += [(f"{prefix}{name}.", vars(value))] if is_plain_class else []
            elif not (prefix and _is_descriptor(value, module)):
                yield f"{module}:{prefix}{name}", value


def _is_of_installation(value: object) -> bool:
    """A worker may have the package at another path, and its imports at other stages."""
    is_path = type(value) is str or issubclass(type(value), PurePath)
    return is_installed(str(value)) if is_path else type(value) is _deferred.LAZY_IMPORT_TYPE


def _is_descriptor(value: Any, module: str) -> bool:
    """Whether an attribute of a class is a property or the like, and no function assigned later."""
    function = value.__func__ if type(value) in (staticmethod, classmethod) else value
    if type(function) is FunctionType:
        return str(function.__module__).partition(".")[0] == module.partition(".")[0]
    return hasattr(type(value), "__get__")


def _home_of(value: Any) -> Name | None:
    """The name under which an import finds a module, or a function or class."""
    if issubclass(type(value), ModuleType):
        name = _script.attributes(value).get("__name__")
        return f"{name}:" if sys.modules.get(str(name)) is value else None
    with suppress(Exception):
        if callable(value) and not _script.namespace(value.__module__):
            name = f"{value.__module__}:{value.__qualname__}"
            return name if _find(name) is value else None
    return None


def _by_name(value: object) -> Reduced | None:
    return Reduced(pkgutil.resolve_name, home) if (home := _home_of(value)) else None


def _instances(values: dict[Name, object]) -> dict[int, Name]:
    return {id(one): name for name, one in values.items() if _is_instance(one)}


def _digest(module: str, value: object, instances: dict[int, Name]) -> bytes:
    if value is _ABSENT:
        return b"absent"
    if home := _home_of(value):
        return home.encode()
    package = module.partition(".")[0]

    def is_own(definition: Any) -> bool:
        return str(definition.__module__).partition(".")[0] in (package, "__main__")

    others = {identity: name for identity, name in instances.items() if identity != id(value)}
    return digest_of(value, is_own, is_portable=True, names=others)


def _is_container(value: object) -> bool:
    return issubclass(type(value), dict | list | set | deque)


def _is_instance(value: object) -> bool:
    """Whether `value` is a sentinel, or an object whose state is all in its `__dict__`."""
    kind = type(value)
    if kind.__module__.partition(".")[0] in sys.stdlib_module_names:
        return kind is object or kind.__name__.endswith("Namespace")
    is_in_python = kind.__new__ is object.__new__ and not issubclass(kind, type)
    return is_in_python and not any(vars(base).get("__slots__") for base in kind.__mro__)


def _names_in_package(module: str) -> dict[int, list[Name]]:
    """The names of the globals of all modules of this one's package, by the ids of their values."""
    package = module.partition(".")[0]
    names: dict[int, list[Name]] = {}
    for other, loaded in list(sys.modules.items()):
        if other.partition(".")[0] == package:
            for name, value in list(_script.attributes(loaded).items()):
                names.setdefault(id(value), []).append(f"{other}:{name}")
    return names


def _is_in(module: str, name: Name) -> bool:
    return name.startswith(f"{module}:")


def _dotted(name: Name) -> str:
    return name.replace(":", ".")


def _warn(text: str) -> None:
    warnings.warn(text, RuntimeWarning, stacklevel=1)


class _ValuePickler(ArgumentPickler):
    """Writes the module's other `instances` by name, since code may compare them with `is`."""

    def __init__(self, arrays: Arrays, value: object, instances: dict[int, Name]) -> None:
        self.definitions: list[object] = []
        self.needs: list[Name] = []
        self._value = value
        self._instances = instances
        super().__init__(arrays, self.definitions, sys.maxsize)
        self.dispatch_table.update(THREAD_LOCK_REDUCERS)

    def reducer_override(self, value: Any) -> Any:
        if value is self._value or (name := self._instances.get(id(value))) is None:
            return super().reducer_override(value)
        self.needs.append(name)
        return _instance, (name, type(value))


def _instance(name: Name, kind: type) -> object:
    if type(found := _find(name)) is not kind:
        raise ValueError(f"it needs {_dotted(name)}, which this process lacks")
    return found
