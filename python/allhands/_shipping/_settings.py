"""Sends tasks the program's changes to its own modules, which a forked process would inherit.

A *setting* is a module's global, or an attribute of one, that has changed since the import, as in
`config.DEBUG = True`. The process that runs a task imports the module, then applies its settings.
"""

import pickle
import sys
import warnings
from collections.abc import Iterator
from contextlib import suppress
from importlib.machinery import ModuleSpec
from itertools import islice
from types import ModuleType
from typing import Any, NamedTuple, TypeAlias

from allhands._serialize._pickling import PLAIN, dumps

#: A module, a global in it, and perhaps an attribute of that.
Path: TypeAlias = tuple[str, ...]

#: The id of a value, and a hash of what it holds.
Mark: TypeAlias = tuple[int, int]

#: Changes further inside a container are not seen.
ITEMS_MAX = 10_000

_CONTAINERS = dict, list, set
#: By their ids, as a metaclass may refuse a hash.
_NESTED, _PLAIN = {*map(id, (*_CONTAINERS, tuple))}, {*map(id, (*PLAIN, str))}

#: By the name of the module, as its import has left them.
_marks: dict[str, dict[Path, Mark]] = {}
#: Each with its length when an import last began or ended.
_containers: dict[Path, tuple[Any, int]] = {}
_importing: set[str] = set()


class Setting(NamedTuple):
    path: Path
    pickled: bytes
    #: Whether a container was changed in place: other modules may hold it too.
    is_in_place: bool


#: In an executor: the settings of modules that it has not imported yet.
_waiting: list[Setting] = []


class _WatchedSpec(ModuleSpec):
    """Detects the start and end of an import, by watching importlib set `spec._initializing`."""

    def __setattr__(self, name: str, value: object) -> None:
        super().__setattr__(name, value)
        if name == "_initializing":
            (_begin if value else _end)(self.name)


def watch(spec: ModuleSpec) -> None:
    """Snapshot a module's globals once it is imported, to detect the program's later changes."""
    if type(spec) is ModuleSpec and spec.name.partition(".")[0] != "allhands":
        spec.__class__ = _WatchedSpec
        if _globals(spec.name).get("__spec__") is spec:
            (_begin if getattr(spec, "_initializing", False) else _end)(spec.name)


def watch_reload(spec: ModuleSpec, is_patched: bool) -> None:
    """Snapshot a module's globals after its reload, to detect the program's later changes to them.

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
        _begin(spec.name)
        try:
            loader.exec_module(module)
        finally:
            _end(spec.name)

    loader.exec_module = exec_module


def _begin(module: str) -> None:
    _note_lengths()
    _importing.add(module)


def _end(module: str) -> None:
    _note_lengths()
    _importing.discard(module)
    items = dict(_items(module))
    _marks[module] = {path: _mark(value) for path, value in items.items()}
    _containers.update(
        (path, (one, len(one))) for path, one in items.items() if type(one) in _CONTAINERS
    )
    _apply()


def _note_lengths() -> None:
    """Record the sizes of modules' global containers, to tell which changes come from imports.

    For example, importing a plugin may add an entry to another module's registry dict. Such a
    change is not sent to workers, because they run the same import themselves.
    """
    for path, (value, length) in list(_containers.items()):
        if len(value) != length:
            _containers[path] = value, len(value)
            if _importing:
                _marks[path[0]][path] = _mark(value)


def _globals(module: str) -> dict[str, Any]:
    found = sys.modules.get(module)
    return vars(found) if type(found) is ModuleType else {}


def _items(module: str) -> Iterator[tuple[Path, Any]]:
    for name, value in _named(_globals(module)):
        yield (module, name), value
        kind = type(value)
        if issubclass(kind, type):
            has_settings = vars(value).get("__module__") == module
        else:
            home = kind.__module__
            has_settings = kind.__name__.endswith("Namespace") or home == module or home in _marks
        with suppress(Exception):
            for key, one in _named(
                object.__getattribute__(value, "__dict__") if has_settings else {}
            ):
                yield (module, name, key), one


def _named(namespace: Any) -> list[tuple[str, Any]]:
    items = list(namespace.items())
    return [one for one in items if str(one[0])[:2] != "__" and type(one[1]) is not ModuleType]


def _mark(value: Any) -> Mark:
    parts, lengths = [value], []
    for one in parts:
        if id(type(one)) in _NESTED and len(parts) < ITEMS_MAX:
            lengths.append(len(one))
            parts += islice(one, ITEMS_MAX)
            parts += islice(one.values(), ITEMS_MAX) if type(one) is dict else ()
    # A new value may have got the id of the old one.
    plain = [one for one in parts if id(type(one)) in _PLAIN]
    return id(value), hash((*map(id, parts), *lengths, *plain, id(type(value))))


def of_program() -> tuple[list[Setting], list[Any]] | None:
    """Return the module globals that the program has changed, and its warning filters.

    Tasks only need to know which warnings to raise as exceptions. Filters after the last one with
    the action "error" cannot affect that, and are left out.
    """
    settings: list[Setting] = []
    for module, marks in list(_marks.items()):
        replaced = set()
        for path, value in _items(module):
            before, now = marks.get(path), _mark(value)
            if before == now or path[:2] in replaced:
                continue
            replaced.add(path)
            try:
                pickled = dumps(value)
            except Exception as error:
                # What was empty holds connections and the like, which tasks make for themselves.
                if before and before[0] not in (id(None), id(value)):
                    _warn(path, error)
                continue
            is_in_place = type(value) in _CONTAINERS and before is not None and before[0] == now[0]
            settings.append(Setting(path, pickled, is_in_place))
            if len(path) == 2 and not is_in_place:
                # These have got it by `from … import` since.
                others = [one for one in list(_marks) if _globals(one).get(path[1], marks) is value]
                settings += [Setting((one, path[1]), pickled, False) for one in others]
    filters = list(warnings.filters)
    while filters and filters[-1][0] != "error":
        filters.pop()
    return (list(dict.fromkeys(settings)), filters) if settings or filters else None


def adopt(settings: list[Setting], filters: list[Any]) -> None:
    _waiting.extend(settings)
    _apply()
    for action, text, category, module, row in reversed(filters):
        # The program decides about the other warnings when they arrive.
        text, module = (getattr(one, "pattern", one) or "" for one in (text, module))
        warnings.filterwarnings(
            "error" if action == "error" else "always", text, category, module, row
        )


def _apply() -> None:
    # To unpickle one may import a module, and so apply others.
    while ready := next((one for one in _waiting if one.path[0] in _marks), None):
        _waiting.remove(ready)
        module, *outer, name = ready.path
        try:
            holder = getattr(sys.modules[module], outer[0]) if outer else sys.modules[module]
            value = pickle.loads(ready.pickled)
            if ready.is_in_place:
                own = getattr(holder, name)
                own.clear()
                (own.extend if type(own) is list else own.update)(value)
            elif isinstance(holder, type):
                setattr(holder, name, value)
            else:
                vars(holder)[name] = value
        except Exception as error:
            _warn(ready.path, error)


def _warn(path: Path, error: Exception) -> None:
    text = f"cannot send the program's value of {'.'.join(path)} to tasks: {error!r}"
    warnings.warn(text, RuntimeWarning, stacklevel=2)
