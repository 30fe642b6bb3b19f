"""Gives an `Executor`'s tasks the program's own modules, with the changes that a fork would have.

A *setting* is a module's global, or an attribute of one, that was assigned since the import or
whose pickle has changed. An executor imports the modules, and then applies the settings.

An import may compute values from what the script has changed before it. So an executor repeats the
script's *assignments* between its imports. Other changes cannot be dated: after those it compares
the later modules with the program's, and warns.
"""

import dis
import io
import pickle
import sys
import traceback
import warnings
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import FunctionType, ModuleType
from typing import Any, NamedTuple, TypeAlias

from allhands._serialize import _script
from allhands._serialize._globals import has_identity
from allhands._serialize._pickling import Bounded, Parcel, dumps, unpack
from allhands._serialize._state import UNTOUCHED, digest_of

#: A module, a global in it, and the attributes that lead on from that.
Path: TypeAlias = tuple[str, ...]

#: For each module in the order of their imports: the id and the digest that each value then had.
_marks: dict[str, dict[Path, tuple[int, bytes]]] = {}

#: The modules that the script has imported, each with the pickles of the assignments before that.
_of_script: dict[str, dict[Path, bytes]] = {}
#: The ids of the values in each module, holder and small dict, after the script's last import.
_ids: dict[Path, dict[str, int]] = {}
#: Each import of the script looks through the dicts up to this length.
ITEMS_MAX = 1000
#: How many more of `_ids` may be looked through. A script may import hundreds of modules.
_looks_left = 10_000

_importing: set[str] = set()
#: The modules that were reloaded, or imported when no looks were left.
_undated: set[str] = set()

#: False in an executor, which needs no marks.
is_program = True

#: In an executor: the settings and digests of the modules that it has yet to import.
_waiting: list["Setting"] = []
_expected: dict[str, dict[Path, bytes]] = {}
#: Whether the program has changed anything that the imports here have not.
_is_changed = False

_ABSENT: Any = object()

#: The digest of an object whose attributes, which have their own digests, are all that it holds.
_OF_HOLDER = b"attributes"


class Setting(NamedTuple):
    #: All that lead to the value.
    paths: list[Path]
    #: The pickle, or why there is none. None if the program has deleted the value.
    pickled: bytes | str | None
    digest: bytes
    #: Whether it is still the object that the import made. Others may hold that too.
    is_in_place: bool


class Modules(NamedTuple):
    names: list[str]
    #: Those that each process imports, as in `_of_script`.
    imports: dict[str, dict[Path, bytes]]
    settings: list[Setting]
    #: Of the modules whose import may see other values in an executor.
    digests: dict[str, dict[Path, bytes]]
    filters: list[Any]


class _WatchedSpec(ModuleSpec):
    """Detects the start and end of an import, by watching importlib set `spec._initializing`."""

    def __setattr__(self, name: str, value: object) -> None:
        super().__setattr__(name, value)
        if name == "_initializing":
            _mark(self)


def watch(spec: ModuleSpec) -> None:
    """Mark a module's globals once it is imported, to detect the program's later changes."""
    if type(spec) is ModuleSpec and spec.name.partition(".")[0] != "allhands":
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
        _undated.add(spec.name)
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
    """Note that the import of a module begins or has ended."""
    name, is_outermost = spec.name, _importing <= {spec.name}
    begins, ends = getattr(spec, "_initializing", False), name in _importing
    (_importing.add if begins else _importing.discard)(name)
    if not is_program:
        return None if _importing else _catch_up()
    if name not in _marks and _is_import_of_script():
        _of_script[name] = _pickled(_assigned()) if begins and is_outermost else {}
        if _looks_left < 0:
            _undated.add(name)
    items = [] if begins else list(_items(name))
    _marks[name] = {path: (id(value), digest) for path, value, digest in items}
    holders = [(name,), *(at[:-1] for at, _, _ in items)]
    holders += [at for at, one, digest in items if type(one) is dict or digest == _OF_HOLDER]
    _ids.update({holder: _ids_in(holder) for holder in dict.fromkeys(holders)})
    if ends and is_outermost and name in _of_script:
        # What imports assign, they assign in executors too.
        _assigned()
    return None


def _is_import_of_script() -> bool:
    """Whether the script asks for the running import, and not a package that it has called."""
    is_direct = True
    for frame, _ in traceback.walk_stack(sys._getframe()):
        name, code = str(frame.f_globals.get("__name__")), frame.f_code
        if name == "__main__" or name in _of_script:
            return is_direct or code.co_code[frame.f_lasti] == dis.opmap["IMPORT_NAME"]
        is_direct &= "-packages/" not in code.co_filename or name.partition(".")[0] == "allhands"
    return is_direct


def _assigned() -> list[Path]:
    """Return what has got another value since the last call."""
    global _looks_left
    _looks_left -= len(_ids)
    paths: list[Path] = []
    for holder, before in list(_ids.items()) if _looks_left >= 0 else ():
        now = _ids[holder] = _ids_in(holder)
        if now != before:
            paths += [(*holder, key) for key in now if now[key] != before.get(key)]
    return [path for path in paths if str(path[-1])[:2] != "__"]


def _ids_in(holder: Path) -> dict[str, int]:
    with suppress(Exception):
        if _globals(holder[0]) and (len(own := _inside(holder)) <= ITEMS_MAX or not holder[1:]):
            return dict(zip(own, map(id, own.values()), strict=True))
    return {}


def _pickled(paths: list[Path]) -> dict[Path, bytes]:
    """Pickle the values at `paths`. A pickle is empty if that fails, or once all are too long."""
    pickles, file = dict.fromkeys(paths, b""), Bounded()
    for path in paths:
        start = file.tell()
        with suppress(Exception):
            # A package gets its submodule only after the import of that.
            if _find(path) is sys.modules.get(".".join(map(str, path)), _ABSENT):
                del pickles[path]
            else:
                _Pickler(file, 5).dump(_find(path))
                pickles[path] = bytes(file.getbuffer()[start:])
    return pickles


class _Pickler(pickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        if type(value).__module__.partition(".")[0] in UNTOUCHED:
            raise pickle.PicklingError
        return NotImplemented


def _globals(module: str) -> dict[str, Any]:
    found = sys.modules.get(module)
    return vars(found) if type(found) is ModuleType else {}


def _is_own(definition: Any) -> bool:
    return str(getattr(definition, "__module__", "")) in _marks


def _items(module: str, is_portable: bool = False) -> Iterator[tuple[Path, Any, bytes]]:
    """Yield the values of a module with their digests. A holder precedes its attributes."""
    holders: list[tuple[Path, Any]] = [((module,), _globals(module))]
    for outer, namespace in holders:
        for name, value in list(namespace.items()):
            path, kind = (*outer, name), type(value)
            # The names with "@" are those of pytest's assertions.
            if str(name).startswith(("__", "@")) or kind is ModuleType:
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
            yield path, value, _OF_HOLDER if is_all else digest_of(value, _is_own, is_portable)


def of_program(is_like_fork: bool) -> Modules | None:
    """Return the program's own modules. For a fork, also their settings and the warning filters.

    Tasks only need to know which warnings to raise as exceptions. Filters after the last one with
    the action "error" cannot affect that, and are left out.
    """
    loaded = [name for name in list(_marks) if _globals(name) and name not in _importing]
    modules = [name for name in loaded if _script.namespace(name) is None]
    callers = {one.f_globals.get("__name__") for one, _ in traceback.walk_stack(sys._getframe())}
    imports = {
        name: _of_script.get(name, {}) if is_like_fork else {}
        for name in modules
        if name in _of_script or name in callers
    }
    filters = list(warnings.filters) if is_like_fork else []
    while filters and filters[-1][0] != "error":
        filters.pop()
    settings = _changes(modules) if is_like_fork else []
    digests = _doubtful(modules, settings) if is_like_fork else {}
    return Modules(modules, imports, settings, digests, filters) if modules or filters else None


def _doubtful(modules: list[str], settings: list[Setting]) -> dict[str, dict[Path, bytes]]:
    """Return digests of the modules that may have been imported after a change without a date."""
    sent = {path for one in settings for path in one.paths}
    changed = {at[0] for one in settings if one.is_in_place or not one.pickled for at in one.paths}
    digests, is_late = {}, bool(_importing)
    for name in list(_marks) if settings or any(_of_script.values()) else ():
        # An object that was assigned may have been changed before the next import.
        is_late |= bool(_of_script.get(name))
        if name in modules and (is_late or name in _undated or name not in _of_script):
            items = _items(name, is_portable=True)
            digests[name] = {at: one for at, _, one in items if sent.isdisjoint((at, at[:2]))}
        is_late |= name in changed or name in _undated
    return digests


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


def import_modules(parcel: Parcel) -> Modules:
    """Import the modules that `of_program` has named, each after the assignments before it."""
    modules: Modules = unpack(parcel)
    _marks.update({name: {} for name in modules.names})
    # The settings start from the values that the imports have made.
    with ExitStack() as undo:
        for name, assigned in modules.imports.items():
            for path, pickled in assigned.items():
                # If this fails and the import needs it, the digests differ.
                with suppress(Exception):
                    place = _find(path[:-1]), path[-1]
                    undo.callback(_put, *place, _put(*place, pickle.loads(pickled)))
            try:
                import_module(name)
            except (Exception, SystemExit) as error:
                _warn(f"cannot import the program's module {name} in tasks: {error!r}")
    return modules


def adopt(modules: Modules) -> None:
    global _is_changed
    _waiting[:], _is_changed = modules.settings, any(modules.imports.values())
    _expected.update(modules.digests)
    _catch_up()
    for action, text, category, module, row in reversed(modules.filters):
        # The program decides about the other warnings when they arrive.
        text, module = (getattr(one, "pattern", one) or "" for one in (text, module))
        warnings.filterwarnings(
            "error" if action == "error" else "always", text, category, module, row
        )


def _catch_up() -> None:
    """Apply the settings of the modules that are imported by now, and compare their digests."""
    # To unpickle a setting may import a module, which must not come here meanwhile.
    _importing.add(__name__)
    try:
        while ready := next((one for one in _waiting if _imported(one.paths)), None):
            paths, at = _imported(ready.paths), _waiting.index(ready)
            # A later import finds an object that is changed in place.
            rest = [path for path in ready.paths if path not in paths and not ready.is_in_place]
            _waiting[at : at + 1] = [ready._replace(paths=rest)] if rest else []
            try:
                _apply(ready._replace(paths=paths))
            except Exception as error:
                text = f"cannot send the program's value of {'.'.join(paths[0])} to tasks: {error}"
                _warn(f"{text}. Set it in an initializer")
    finally:
        _importing.discard(__name__)
    for name in list(filter(_globals, _expected)) if _is_changed else ():
        here = {path: digest for path, _, digest in _items(name, is_portable=True)}
        if others := [
            ".".join(at) for at, one in _expected.pop(name).items() if here.get(at) != one
        ]:
            _warn(
                f"tasks have other values of {', '.join(others)} than the program, perhaps because "
                f"it had changed a module before it imported {name}. Set them in an initializer"
            )


def _imported(paths: list[Path]) -> list[Path]:
    return [path for path in paths if path[0] in sys.modules]


def _warn(text: str) -> None:
    warnings.warn(text, RuntimeWarning, stacklevel=1)


def _find(path: Path) -> Any:
    if path[1:]:
        return _inside(path[:-1]).get(path[-1])
    return sys.modules.get(path[0]) or import_module(path[0])


def _inside(path: Path) -> Any:
    return holder if type(holder := _find(path)) is dict else vars(holder)


def _put(holder: Any, name: str, value: object) -> object:
    """Assign an attribute or an item, or delete it. Returns its earlier value."""
    own = holder if type(holder) is dict else vars(holder)
    earlier = own.get(name, _ABSENT)
    if value is not _ABSENT:
        setattr(holder, name, value) if isinstance(holder, type) else own.update({name: value})
    elif earlier is not _ABSENT:
        delattr(holder, name) if isinstance(holder, type) else own.pop(name)
    return earlier


def _apply(setting: Setting) -> None:
    global _is_changed
    paths, pickled, digest, is_in_place = setting
    own = _find(paths[0])
    # The imports may have made the same change here, as when a plugin registers itself.
    if (is_in_place or isinstance(pickled, str)) and digest and digest_of(own, _is_own) == digest:
        return
    _is_changed = True
    if isinstance(pickled, str):
        raise pickle.PicklingError(pickled)
    value = _ABSENT if pickled is None else _Unpickler(io.BytesIO(pickled)).load()
    if is_in_place and (value is own or type(own) is FunctionType):
        raise pickle.PicklingError("its closure, defaults or attributes have changed")
    if is_in_place and type(own) is type(value) and isinstance(own, dict | list | set | deque):
        own.clear()
        own.extend(value) if isinstance(own, list | deque) else own.update(value)
        getattr(own, "__dict__", {}).update(getattr(value, "__dict__", {}))
        value = own
    for path in paths:
        _put(_find(path[:-1]), path[-1], value)


class _Unpickler(pickle.Unpickler):
    persistent_load = staticmethod(_find)
