"""Gives an `Executor`'s tasks the program's own modules, with the changes that a fork would have.

A *setting* is a module's global, or an attribute of one, that was assigned since the import or
whose pickle has changed. An executor imports the modules, and then applies the settings.

An import may compute values from settings that the script changed earlier. So an executor replays
the script's assignments between its imports. For other changes, such as `list.append`, the order
relative to the imports is unknown. The executor then compares the modules imported later with the
program's, and warns if they differ.
"""

import dis
import io
import pickle
import sys
import traceback
import warnings
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import FunctionType, ModuleType
from typing import Any, NamedTuple, TypeAlias

from allhands._serialize import _deferred, _script
from allhands._serialize._globals import has_identity
from allhands._serialize._pickling import BoundedBuffer, dumps
from allhands._serialize._sharing import holds_shared
from allhands._serialize._state_digest import OPAQUE_PACKAGES, digest_of
from allhands._shipping import _process_settings

#: The path to a value, such as `("config", "Limits", "size")`: a module, a global, then attributes.
Path: TypeAlias = tuple[str, ...]

#: For each module, in import order: the id and digest of each of its values just after the import.
_baselines: dict[str, dict[Path, tuple[int, bytes]]] = {}

#: The modules that the script imported, each with the pickled assignments made before its import.
_script_imports: dict[str, dict[Path, bytes]] = {}
#: For those imports: the settings of the process, such as the decimal context, when each began.
_process_settings_at_import: dict[str, _process_settings.Values] = {}
#: The ids of the values in each module, object and small dict, as of the script's last import.
_ids: dict[Path, dict[str, int]] = {}
#: Dicts with up to this many items are checked for assignments whenever the script imports a
#: module.
ITEMS_MAX = 1000
#: How many more entries of `_ids` may be checked. It bounds the cost for a script with hundreds of
#: imports.
_checks_left = 10_000

_importing: set[str] = set()
#: The modules for which the preceding assignments are unknown, because they were reloaded or were
#: imported after `_checks_left` ran out.
_unordered_modules: set[str] = set()

#: False in an executor process, which does not track changes to its modules.
is_program = True

#: In an executor: the settings and digests of the modules that it has yet to import.
_pending_settings: list["Setting"] = []
_expected_digests: dict[str, dict[Path, bytes]] = {}
#: Whether the program has made any change that this executor's own imports did not reproduce.
_is_changed = False

_ABSENT: Any = object()

#: A placeholder digest for an object whose attributes are hashed one by one and are its whole
#: state.
_CONTAINER_DIGEST = b"attributes"


class Setting(NamedTuple):
    #: All paths under which the value can be reached.
    paths: list[Path]
    #: The pickled value, an error message if pickling failed, or None if the program deleted it.
    pickled: bytes | str | None
    digest: bytes
    #: Whether the object was mutated rather than replaced. Other references to it must see the
    #: change.
    is_in_place: bool


class Modules(NamedTuple):
    names: list[str]
    #: The modules that each process imports at once, each with the assignments to replay before it.
    imports: dict[str, dict[Path, bytes]]
    #: The settings of the process that have changed before each of those imports.
    process_settings: dict[str, _process_settings.Values]
    settings: list[Setting]
    #: The expected digests of the values in modules whose import may give other results in an
    #: executor.
    digests: dict[str, dict[Path, bytes]]
    filters: list[Any]


class _WatchedSpec(ModuleSpec):
    """Detects the start and end of an import, by watching importlib set `spec._initializing`."""

    def __setattr__(self, name: str, value: object) -> None:
        super().__setattr__(name, value)
        if name == "_initializing":
            _on_import_event(self)


def watch(spec: ModuleSpec) -> None:
    """Record a module's globals once it is imported, to detect the program's later changes."""
    if type(spec) is ModuleSpec and spec.name.partition(".")[0] != "allhands":
        spec.__class__ = _WatchedSpec
        if _globals(spec.name).get("__spec__") is spec:
            _on_import_event(spec)


def watch_reload(spec: ModuleSpec, is_patched: bool) -> None:
    """Record a module's globals after its reload, to detect the program's later changes to them.

    `is_patched`: IPython's `%autoreload` is loaded. Unlike with a plain reload, functions imported
    earlier by `from module import name` then get the new code too.
    """
    loader: Any = spec.loader

    def exec_module(module: ModuleType) -> None:
        del loader.exec_module
        _unordered_modules.add(spec.name)
        # Names bound by `from … import` keep their old values here, while an executor would import
        # the new ones. Treat them as assigned, so that they are sent.
        if not is_patched:
            for name, baseline in list(_baselines.items()):
                for key, value in list(vars(module).items()):
                    if _globals(name).get(key, baseline) is value:
                        baseline.pop((name, key), None)
        try:
            loader.exec_module(module)
        finally:
            _on_import_event(spec)

    loader.exec_module = exec_module


def _on_import_event(spec: ModuleSpec) -> None:
    """Handle the start or end of an import: record the module's values, or apply settings."""
    name = spec.name
    is_outermost = _importing <= {spec.name}
    begins = getattr(spec, "_initializing", False)
    ends = name in _importing
    if begins:
        _importing.add(name)
    else:
        _importing.discard(name)
    if not is_program:
        if not _importing:
            _apply_pending()
        return
    if name not in _baselines and _is_import_of_script():
        _script_imports[name] = (
            _pickle_values(_take_assignments()) if begins and is_outermost else {}
        )
        if begins and is_outermost:
            _process_settings_at_import[name] = _process_settings.read()
        if _checks_left < 0:
            _unordered_modules.add(name)
    items = [] if begins else list(_module_values(name))
    _baselines[name] = {path: (id(value), digest) for path, value, digest in items}
    containers = [(name,), *(at[:-1] for at, _, _ in items)]
    containers += [
        at for at, one, digest in items if type(one) is dict or digest == _CONTAINER_DIGEST
    ]
    _ids.update({container: _ids_in(container) for container in dict.fromkeys(containers)})
    if ends and is_outermost and name in _script_imports:
        # Discard the assignments that the import itself made: it will repeat them in executors.
        _take_assignments()


def _is_import_of_script() -> bool:
    """Whether the current import comes from the script, and not from a library that it called."""
    is_direct = True
    for frame, _ in traceback.walk_stack(sys._getframe()):
        name = str(frame.f_globals.get("__name__"))
        code = frame.f_code
        if name == "__main__" or name in _script_imports:
            return is_direct or code.co_code[frame.f_lasti] == dis.opmap["IMPORT_NAME"]
        is_direct &= "-packages/" not in code.co_filename or name.partition(".")[0] == "allhands"
    return is_direct


def _take_assignments() -> list[Path]:
    """Return the paths that were assigned a new value since the last call."""
    global _checks_left
    _checks_left -= len(_ids)
    paths: list[Path] = []
    if _checks_left >= 0:
        for container, before in list(_ids.items()):
            now = _ids[container] = _ids_in(container)
            if now != before:
                paths += [(*container, key) for key in now if now[key] != before.get(key)]
    return [path for path in paths if str(path[-1])[:2] != "__"]


def _ids_in(container: Path) -> dict[str, int]:
    with suppress(Exception):
        if _globals(container[0]) and (
            len(own := _namespace_at(container)) <= ITEMS_MAX or not container[1:]
        ):
            return dict(zip(own, map(id, own.values()), strict=True))
    return {}


def _pickle_values(paths: list[Path]) -> dict[Path, bytes]:
    """Pickle the values at `paths`. A pickle is empty on failure, or beyond the size limit."""
    pickles = dict.fromkeys(paths, b"")
    file = BoundedBuffer()
    for path in paths:
        start = file.tell()
        with suppress(Exception):
            # Skip submodules: Python assigns them to their package at the end of their import.
            if _find(path) is sys.modules.get(".".join(map(str, path)), _ABSENT):
                del pickles[path]
            else:
                _Pickler(file, 5).dump(_find(path))
                pickles[path] = bytes(file.getbuffer()[start:])
    return pickles


class _Pickler(pickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        if type(value).__module__.partition(".")[0] in OPAQUE_PACKAGES:
            raise pickle.PicklingError
        return NotImplemented


def _globals(module: str) -> dict[str, Any]:
    found = sys.modules.get(module)
    return vars(found) if type(found) is ModuleType else {}


def _is_user_defined(definition: Any) -> bool:
    return str(getattr(definition, "__module__", "")) in _baselines


def _module_values(
    module: str, is_portable: bool = False, only: str | None = None
) -> Iterator[tuple[Path, Any, bytes]]:
    """Yield (path, value, digest) for a module's globals, or `only` one, and their attributes."""
    found = _globals(module)
    if only is not None:
        found = {only: found[only]} if only in found else {}
    containers: list[tuple[Path, Any]] = [((module,), found)]
    for outer, namespace in containers:
        for name, value in list(namespace.items()):
            path = (*outer, name)
            kind = type(value)
            # pytest's assertion rewriting adds globals whose names start with "@".
            if str(name).startswith(("__", "@")) or kind in (
                ModuleType,
                _deferred.LAZY_IMPORT_TYPE,
            ):
                continue
            if issubclass(kind, type):
                is_defined_here = len(path) == 2 or tuple(value.__qualname__.split(".")) == path[1:]
                is_expanded = is_fully_expanded = (
                    is_defined_here and vars(value).get("__module__") == module
                )
            else:
                own = [
                    (_is_user_defined(one) or "Namespace" in one.__name__)
                    and "__slots__" not in vars(one)
                    for one in kind.__mro__[:-1]
                ]
                is_expanded = len(path) == 2 and any(own)
                is_fully_expanded = is_expanded and all(own)
            with suppress(Exception):
                containers += (
                    [(path, object.__getattribute__(value, "__dict__"))] if is_expanded else []
                )
            yield (
                path,
                value,
                _CONTAINER_DIGEST
                if is_fully_expanded
                else digest_of(value, _is_user_defined, is_portable),
            )


def is_unchanged(module: str, name: str) -> bool | None:
    """Whether a global is as its module's import has left it. None if that was not recorded."""
    if not (baseline := _baselines.get(module)):
        return None
    now = _module_values(module, only=name)
    return all(digest and baseline.get(path) == (id(one), digest) for path, one, digest in now)


def is_rebound(module: str, name: str, value: object) -> bool:
    """Whether a global is known to have got its value after its module's import."""
    baseline = _baselines.get(module)
    return bool(baseline and baseline.get((module, name), (None,))[0] != id(value))


def own_modules() -> list[str]:
    """The program's own modules that are fully imported."""
    return [name for name in list(_baselines) if _globals(name) and name not in _importing]


def shared_globals() -> list[str]:
    """The names in the program's own modules that hold a lock or shared memory."""
    names = []
    for module in own_modules():
        for name, value in list(_globals(module).items()):
            is_own_class = issubclass(type(value), type) and vars(value).get("__module__") == module
            if not name.endswith("__") and holds_shared(
                dict(vars(value)) if is_own_class else value
            ):
                names.append(f"{module}.{name}")
    return names


def snapshot_modules(is_like_fork: bool) -> Modules | None:
    """Return the program's own modules. For a fork, also their settings and the warning filters.

    Tasks only need to know which warnings to raise as exceptions. Filters after the last one with
    the action "error" cannot affect that, and are left out.
    """
    modules = [name for name in own_modules() if _script.namespace(name) is None]
    callers = {one.f_globals.get("__name__") for one, _ in traceback.walk_stack(sys._getframe())}
    imports = {
        name: _script_imports.get(name, {}) if is_like_fork else {}
        for name in modules
        if name in _script_imports or name in callers
    }
    filters = list(warnings.filters) if is_like_fork else []
    while filters and filters[-1][0] != "error":
        filters.pop()
    settings = _changes(modules) if is_like_fork else []
    digests = _digests_to_verify(modules, settings) if is_like_fork else {}
    if not modules and not filters:
        return None
    return Modules(modules, imports, _process_changes(imports), settings, digests, filters)


def _process_changes(imports: Iterable[str]) -> dict[str, _process_settings.Values]:
    changes = {}
    before: _process_settings.Values = {}
    for name in imports:
        now = _process_settings_at_import.get(name, before)
        changes[name] = dict(now.items() - before.items())
        before = now
    return changes


def _digests_to_verify(modules: list[str], settings: list[Setting]) -> dict[str, dict[Path, bytes]]:
    """Return digests of the modules whose import may depend on a change that cannot be replayed."""
    sent = {path for one in settings for path in one.paths}
    changed = {at[0] for one in settings if one.is_in_place or not one.pickled for at in one.paths}
    digests = {}
    is_late = bool(_importing)
    if settings or any(_script_imports.values()):
        for name in list(_baselines):
            # An object that was assigned may have been changed before the next import.
            is_late |= bool(_script_imports.get(name))
            if name in modules and (
                is_late or name in _unordered_modules or name not in _script_imports
            ):
                items = _module_values(name, is_portable=True)
                digests[name] = {at: one for at, _, one in items if sent.isdisjoint((at, at[:2]))}
            is_late |= name in changed or name in _unordered_modules
    return digests


def _changes(modules: list[str]) -> list[Setting]:
    baseline = {path: state for module in modules for path, state in _baselines[module].items()}
    now = {path: rest for module in modules for path, *rest in _module_values(module)}
    assigned = {path for path, (one, _) in now.items() if baseline.get(path, [0])[0] != id(one)}
    deleted = [path for path in baseline if path not in now]
    whole = assigned.union(deleted)
    # Used to recognize modules that later copied an assigned value with `from … import`.
    imported = {(path[1:], id(now[path][0])) for path in assigned if len(path) == 2}
    changed: dict[tuple[int, bool], list[Path]] = {}
    known: dict[int, Path] = {}
    for path, (value, digest) in now.items():
        is_in_place = path not in assigned and (path[1:], id(value)) not in imported
        if path[:-1] in whole:
            whole.add(path)
        elif not is_in_place or not digest or digest != baseline[path][1]:
            changed.setdefault((id(value), is_in_place), []).append(path)
        elif has_identity(value):
            known.setdefault(id(value), path)
        if not is_in_place:
            whole.add(path)
    settings = [Setting([one], None, b"", False) for one in deleted if one[:-1] not in whole]
    # Apply inner values first and functions last. That may already bring the containing object, or
    # a function's defaults, up to date.
    order = {key: (type(now[at][0]) is FunctionType, -len(at)) for key, (at, *_) in changed.items()}
    for identity, is_in_place in sorted(order, key=order.__getitem__):
        paths = changed[identity, is_in_place]
        value, digest = now[paths[0]]
        # The object seems unchanged in modules imported after the mutation. Include their paths
        # too.
        if is_in_place and identity in known:
            del known[identity]
            paths = [path for path, (one, _) in now.items() if one is value and path not in whole]
        try:
            pickled: bytes | str = dumps(value, known)
        except Exception as error:
            pickled = repr(error)
        settings.append(Setting(paths, pickled, digest, is_in_place))
        if has_identity(value):
            known[identity] = paths[0]
    return settings


def import_modules(modules: Modules, set_up: Callable[[_process_settings.Values], None]) -> None:
    """Import the program's modules, replaying the assignments that preceded each import."""
    _baselines.update({name: {} for name in modules.names})
    # Undo the replayed assignments afterwards: settings are relative to the freshly imported state.
    with ExitStack() as undo:
        for name, assigned in modules.imports.items():
            set_up(modules.process_settings[name])
            for path, pickled in assigned.items():
                # A failure that affects the import is reported later, when the digests are
                # compared.
                with suppress(Exception):
                    place = _find(path[:-1]), path[-1]
                    undo.callback(
                        _set_or_delete, *place, _set_or_delete(*place, pickle.loads(pickled))
                    )
            try:
                import_module(name)
            except (Exception, SystemExit) as error:
                _warn(f"cannot import the program's module {name} in tasks: {error!r}")


def apply(modules: Modules) -> None:
    global _is_changed
    _pending_settings[:] = modules.settings
    _is_changed = any(modules.imports.values())
    _expected_digests.update(modules.digests)
    _apply_pending()
    for action, text, category, module, row in reversed(modules.filters):
        # Other warnings are always forwarded, and the program applies its own filters to them.
        text, module = (getattr(one, "pattern", one) or "" for one in (text, module))
        warnings.filterwarnings(
            "error" if action == "error" else "always", text, category, module, row
        )


def _apply_pending() -> None:
    """Apply the settings of the modules that are imported by now, and compare their digests."""
    # Unpickling a setting may import a module. This entry keeps that from re-entering this
    # function.
    _importing.add(__name__)
    try:
        while ready := next((one for one in _pending_settings if _imported(one.paths)), None):
            paths = _imported(ready.paths)
            at = _pending_settings.index(ready)
            # A mutation is applied only once: modules imported later get the same object.
            rest = [path for path in ready.paths if path not in paths and not ready.is_in_place]
            _pending_settings[at : at + 1] = [ready._replace(paths=rest)] if rest else []
            try:
                _apply_setting(ready._replace(paths=paths))
            except Exception as error:
                text = f"cannot send the program's value of {'.'.join(paths[0])} to tasks: {error}"
                _warn(f"{text}. Set it in an initializer")
    finally:
        _importing.discard(__name__)
    if _is_changed:
        for name in list(filter(_globals, _expected_digests)):
            here = {path: digest for path, _, digest in _module_values(name, is_portable=True)}
            if others := [
                ".".join(at)
                for at, one in _expected_digests.pop(name).items()
                if here.get(at) != one
            ]:
                _warn(
                    f"tasks have other values of {', '.join(others)} than the program, perhaps "
                    f"because it had changed a module before it imported {name}. "
                    "Set them in an initializer"
                )


def _imported(paths: list[Path]) -> list[Path]:
    return [path for path in paths if path[0] in sys.modules]


def _warn(text: str) -> None:
    warnings.warn(text, RuntimeWarning, stacklevel=1)


def _find(path: Path) -> Any:
    if path[1:]:
        return _namespace_at(path[:-1]).get(path[-1])
    return sys.modules.get(path[0]) or import_module(path[0])


def _namespace_at(path: Path) -> Any:
    return container if type(container := _find(path)) is dict else vars(container)


def _set_or_delete(container: Any, name: str, value: object) -> object:
    """Assign an attribute or an item, or delete it. Returns its earlier value."""
    own = container if type(container) is dict else vars(container)
    earlier = own.get(name, _ABSENT)
    if value is not _ABSENT:
        if isinstance(container, type):
            setattr(container, name, value)
        else:
            own.update({name: value})
    elif earlier is not _ABSENT:
        if isinstance(container, type):
            delattr(container, name)
        else:
            own.pop(name)
    return earlier


def _apply_setting(setting: Setting) -> None:
    global _is_changed
    paths, pickled, digest, is_in_place = setting
    own = _find(paths[0])
    # The imports may have made the same change here, as when a plugin registers itself.
    if (
        (is_in_place or isinstance(pickled, str))
        and digest
        and digest_of(own, _is_user_defined) == digest
    ):
        return
    _is_changed = True
    if isinstance(pickled, str):
        raise pickle.PicklingError(pickled)
    value = _ABSENT if pickled is None else _Unpickler(io.BytesIO(pickled)).load()
    if is_in_place and (value is own or type(own) is FunctionType):
        raise pickle.PicklingError("its closure, defaults or attributes have changed")
    if is_in_place and type(own) is type(value) and isinstance(own, dict | list | set | deque):
        own.clear()
        if isinstance(own, list | deque):
            own.extend(value)
        else:
            own.update(value)
        getattr(own, "__dict__", {}).update(getattr(value, "__dict__", {}))
        value = own
    for path in paths:
        _set_or_delete(_find(path[:-1]), path[-1], value)


class _Unpickler(pickle.Unpickler):
    persistent_load = staticmethod(_find)
