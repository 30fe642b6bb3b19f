"""Gives an `Executor`'s tasks the program's own modules, with the changes that a fork would have.

A *setting* is a module's global, or an attribute of one, that was assigned since the import or
whose pickle has changed. An executor imports the modules, and then applies the settings.
"""

import io
import pickle
import sys
import warnings
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import FunctionType, ModuleType
from typing import Any, NamedTuple, TypeAlias

from allhands._serialize import _script
from allhands._serialize._globals import has_identity
from allhands._serialize._pickling import Parcel, dumps, unpack
from allhands._serialize._state import digest_of

#: A module, a global in it, and the attributes that lead on from that.
Path: TypeAlias = tuple[str, ...]

#: For each module in the order of their imports: the id and the digest that each value then had.
_marks: dict[str, dict[Path, tuple[int, bytes]]] = {}

#: False in an executor, which needs no marks.
is_watching = True


class Setting(NamedTuple):
    #: All that lead to the value.
    paths: list[Path]
    #: The pickle, or why there is none. None if the program has deleted the value.
    pickled: bytes | str | None
    digest: bytes
    #: Whether it is still the object that the import made. Others may hold that too.
    is_in_place: bool


class _WatchedSpec(ModuleSpec):
    """Detects the start and end of an import, by watching importlib set `spec._initializing`."""

    def __setattr__(self, name: str, value: object) -> None:
        super().__setattr__(name, value)
        if name == "_initializing":
            _mark(self)


def watch(spec: ModuleSpec) -> None:
    """Mark a module's globals once it is imported, to detect the program's later changes."""
    if is_watching and type(spec) is ModuleSpec and spec.name.partition(".")[0] != "allhands":
        spec.__class__ = _WatchedSpec
        if _globals(spec.name).get("__spec__") is spec:
            _mark(spec)


def watch_reload(spec: ModuleSpec, is_patched: bool) -> None:
    """Mark a module's globals after its reload, to detect the program's later changes to them.

    `is_patched`: IPython's `%autoreload` is loaded. Unlike with a plain reload, functions imported
    earlier by `from module import name` then get the new code too.
    """
    loader: Any = spec.loader

    def exec_module(module: ModuleType) -> None:
        del loader.exec_module
        # `from … import` has kept these, and an executor would import the new ones.
        for name, marks in [] if is_patched else list(_marks.items()):
            for key, value in list(vars(module).items()):
                if _globals(name).get(key, marks) is value:
                    marks.pop((name, key), None)
        try:
            loader.exec_module(module)
        finally:
            _mark(spec)

    loader.exec_module = exec_module


def _mark(spec: ModuleSpec) -> None:
    marks = _marks[spec.name] = {}
    if not getattr(spec, "_initializing", False):
        marks.update((path, (id(one), digest)) for path, one, digest in _items(spec.name))


def _globals(module: str) -> dict[str, Any]:
    found = sys.modules.get(module)
    return vars(found) if type(found) is ModuleType else {}


def _is_own(definition: Any) -> bool:
    return str(getattr(definition, "__module__", "")) in _marks


def _items(module: str) -> Iterator[tuple[Path, Any, bytes]]:
    """Yield the values of a module with their digests. A holder precedes its attributes."""
    holders: list[tuple[Path, Any]] = [((module,), _globals(module))]
    for outer, namespace in holders:
        for name, value in list(namespace.items()):
            path, kind = (*outer, name), type(value)
            if str(name)[:2] == "__" or kind is ModuleType:
                continue
            if issubclass(kind, type):
                is_at_home = len(path) == 2 or tuple(value.__qualname__.split(".")) == path[1:]
                is_open = is_all = is_at_home and vars(value).get("__module__") == module
            else:
                own = [
                    (_is_own(one) or "Namespace" in one.__name__) and "__slots__" not in vars(one)
                    for one in kind.__mro__[:-1]
                ]
                is_open = len(path) == 2 and any(own)
                is_all = is_open and all(own)
            with suppress(Exception):
                holders += [(path, object.__getattribute__(value, "__dict__"))] if is_open else []
            yield path, value, b"attributes" if is_all else digest_of(value, _is_own)


def of_program(is_like_fork: bool) -> tuple[list[str], list[Setting], list[Any]] | None:
    """Return the program's own modules. For a fork, also their settings and the warning filters.

    Tasks only need to know which warnings to raise as exceptions. Filters after the last one with
    the action "error" cannot affect that, and are left out.
    """
    modules = [
        name
        for name in list(_marks)
        if _globals(name) and _script.namespace(name) is None
        if not getattr(_globals(name).get("__spec__"), "_initializing", False)
    ]
    filters = list(warnings.filters) if is_like_fork else []
    while filters and filters[-1][0] != "error":
        filters.pop()
    settings = _changes(modules) if is_like_fork else []
    return (modules, settings, filters) if modules or filters else None


def _changes(modules: list[str]) -> list[Setting]:
    marks = {path: mark for module in modules for path, mark in _marks[module].items()}
    now = {path: rest for module in modules for path, *rest in _items(module)}
    assigned = {path for path, (one, _) in now.items() if marks.get(path, [0])[0] != id(one)}
    deleted = [path for path in marks if path not in now]
    whole = assigned.union(deleted)
    # These have got an assigned value by `from … import` since.
    imported = {(path[1:], id(now[path][0])) for path in assigned if len(path) == 2}
    changed: dict[tuple[int, bool], list[Path]] = {}
    known: dict[int, Path] = {}
    for path, (value, digest) in now.items():
        is_in_place = path not in assigned and (path[1:], id(value)) not in imported
        if path[:-1] in whole:
            whole.add(path)
        elif not is_in_place or not digest or digest != marks[path][1]:
            changed.setdefault((id(value), is_in_place), []).append(path)
        elif has_identity(value):
            known.setdefault(id(value), path)
        whole.update([] if is_in_place else [path])
    settings = [Setting([one], None, b"", False) for one in deleted if one[:-1] not in whole]
    # A change of a part may be all that has changed in its holder, or in a function's defaults.
    order = {key: (type(now[at][0]) is FunctionType, -len(at)) for key, (at, *_) in changed.items()}
    for identity, is_in_place in sorted(order, key=order.__getitem__):
        paths = changed[identity, is_in_place]
        value, digest = now[paths[0]]
        # A module that was imported after the change has seen none.
        if is_in_place and identity in known:
            del known[identity]
            paths = [path for path, (one, _) in now.items() if one is value and path not in whole]
        try:
            pickled: bytes | str = dumps(value, known)
        except Exception as error:
            pickled = repr(error)
        settings.append(Setting(paths, pickled, digest, is_in_place))
        known |= {identity: paths[0]} if has_identity(value) else {}
    return settings


def import_modules(parcel: Parcel) -> list[Any]:
    """Import the modules that `of_program` has named. Returns the arguments of `adopt`."""
    modules, *rest = unpack(parcel)
    for name in modules:
        _marks.setdefault(name, {})
        try:
            import_module(name)
        except (Exception, SystemExit) as error:
            text = f"cannot import the program's module {name} in tasks: {error!r}"
            warnings.warn(text, RuntimeWarning, stacklevel=1)
    return list(rest)


def adopt(settings: list[Setting], filters: list[Any]) -> None:
    for setting in settings:
        try:
            _apply(setting)
        except Exception as error:
            name = ".".join(setting.paths[0])
            text = f"cannot send the program's value of {name} to tasks: {error}"
            warnings.warn(f"{text}. Set it in an initializer", RuntimeWarning, stacklevel=1)
    for action, text, category, module, row in reversed(filters):
        # The program decides about the other warnings when they arrive.
        text, module = (getattr(one, "pattern", one) or "" for one in (text, module))
        warnings.filterwarnings(
            "error" if action == "error" else "always", text, category, module, row
        )


def _find(path: Path) -> Any:
    return vars(_find(path[:-1])).get(path[-1]) if path[1:] else sys.modules[path[0]]


def _apply(setting: Setting) -> None:
    paths, pickled, digest, is_in_place = setting
    own = _find(paths[0])
    if pickled is None:
        return delattr(_find(paths[0][:-1]), paths[0][-1])
    # The imports may have made the same change here, as when a plugin registers itself.
    if (is_in_place or isinstance(pickled, str)) and digest and digest_of(own, _is_own) == digest:
        return None
    if isinstance(pickled, str):
        raise pickle.PicklingError(pickled)
    value = _Unpickler(io.BytesIO(pickled)).load()
    if is_in_place and (value is own or type(own) is FunctionType):
        raise pickle.PicklingError("its closure, defaults or attributes have changed")
    if is_in_place and type(own) is type(value) and isinstance(own, dict | list | set | deque):
        own.clear()
        own.extend(value) if isinstance(own, list | deque) else own.update(value)
        getattr(own, "__dict__", {}).update(getattr(value, "__dict__", {}))
        value = own
    for path in paths:
        if isinstance(holder := _find(path[:-1]), type):
            setattr(holder, path[-1], value)
        else:
            vars(holder)[path[-1]] = value
    return None


class _Unpickler(pickle.Unpickler):
    persistent_load = staticmethod(_find)
