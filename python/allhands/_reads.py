"""Tells the extension what it cannot see itself, when it records what a call reads.

The recording is in `common/calls/src/reads.rs`. A process is observed while it imports, and while
it runs a call whose result is stored.
"""

import functools
import importlib
import linecache
import os
import site
import sys
import weakref
from collections.abc import Callable, Collection
from contextlib import suppress
from itertools import accumulate, islice
from types import ModuleType
from typing import Any, ParamSpec, TypeVar

from allhands import _native

P = ParamSpec("P")
T = TypeVar("T")

#: The search for strings in the arguments stops after so many objects. More are data.
ARGUMENT_OBJECTS_MAX = 10_000

#: A longer string is no path.
PATH_LENGTH_MAX = 1024

_TYPES_WITHOUT_TEXTS = frozenset({type(None), bool, int, float, complex, bytes})

#: A prefix may also be the user's project or home, so only these parts of it are Python's own.
_INSTALLED_PARTS = "bin", "include", "lib", "lib64", "pyvenv.cfg"

#: The modules whose import had begun before this process was observed.
_unobserved_modules = frozenset(sys.modules)

#: The names of the running imports, including those that have led to the import of allhands.
_imports: dict[object, str] = {}

#: The modules that were found outside the directories of `ignore`.
_own_modules: set[str] = set()
_ignored_directories: tuple[str, ...] = ()

#: The import path, as it was when the latest recorded function began.
_path_of_call: list[str] = []


def start() -> None:
    packages = *site.getsitepackages(), site.getusersitepackages()
    others = (path for path in sys.path if str(path).endswith(("site-packages", "dist-packages")))
    prefixes = {sys.prefix, sys.base_prefix}
    installation = [f"{prefix}/{part}" for prefix in prefixes for part in _INSTALLED_PARTS]
    ignore(*installation, *packages, *others, os.path.dirname(__file__), sys.pycache_prefix)
    os.register_at_fork(before=_native.prepare_fork)

    bootstrap: Any = vars(importlib)["_bootstrap"]
    bootstrap._find_spec = _watching_search(bootstrap._find_spec)
    linecache.updatecache = _watching_sources(linecache.updatecache)

    for name in _unobserved_modules:
        if type(module := sys.modules.get(name)) is ModuleType:
            _note_found(name, vars(module).get("__file__"))

    # Python drops the lock of a module when its import ends.
    for name, reference in list(getattr(bootstrap, "_module_locks", {}).items()):
        if lock := reference():
            begin_import(name, name)
            weakref.finalize(lock, end_import, name).atexit = False


def ignore(*directories: str | None) -> None:
    """Declare that these directories have no files of the user's."""
    global _ignored_directories
    _ignored_directories += tuple(f"{one}/" for one in directories if one)
    _native.start_observing([*filter(None, directories)])


def begin_import(token: object, module: str) -> None:
    _imports[token] = module
    _report_imports()


def end_import(token: object) -> None:
    _imports.pop(token, None)
    _report_imports()


def _report_imports() -> None:
    running = [*_imports.values()]
    _native.observe_imports(bool(running), not _own_modules.issuperset(running))


def note_module(file: str) -> None:
    """Declare that `file` is code, although it was not imported."""
    _native.note_modules([os.path.normpath(file)])


def _note_found(module: str, file: object) -> None:
    if type(file) is str and not file.startswith(_ignored_directories):
        _own_modules.add(module)
        note_module(file)


def _watching_search(find_spec: Any) -> Any:
    @functools.wraps(find_spec)
    def search(name: str, *args: Any, **kwargs: Any) -> Any:
        was_seeking = _native.set_seeking_code(True)
        try:
            spec = find_spec(name, *args, **kwargs)
        finally:
            _native.set_seeking_code(was_seeking)

        if getattr(spec, "has_location", False) and not _is_beyond_key(name, spec.origin):
            _note_found(name, spec.origin)
            _note_found(name, getattr(spec.loader, "path", None))
            _report_imports()
        return spec

    return search


def _is_beyond_key(module: str, file: str) -> bool:
    """Whether the key of the running call may lack this module. Its source then counts as data."""
    if not (_path_of_call and _native.is_recording()):
        return False

    # A key has all modules that a computed name may mean, but cannot list a namespace package.
    packages = [*accumulate(module.split("."), "{}.{}".format)][:-1]
    if any(getattr(sys.modules.get(one), "__file__", "") is None for one in packages):
        return True

    added = (one for one in sys.path if type(one) is str and one not in _path_of_call)
    return file.startswith(tuple(f"{os.path.abspath(one)}/" for one in added))


def _watching_sources(update: Any) -> Any:
    """Tracebacks, warnings and `inspect` read a module's source through this function."""

    @functools.wraps(update)
    def read_lines(filename: Any, *args: Any, **kwargs: Any) -> Any:
        was_seeking = _native.set_seeking_code(str(filename).endswith(".py"))
        try:
            return update(filename, *args, **kwargs)
        finally:
            _native.set_seeking_code(was_seeking)

    return read_lines


def begin_loading() -> None:
    """Call this before a recorded task is unpickled. Its key has the modules that this imports."""
    _path_of_call.clear()


def begin_function(args: Any, kwargs: Any, words: Collection[str]) -> list[str]:
    """Call this just before a recorded function. Returns the strings in its arguments.

    `words` are those strings of its code that the recorder does not know yet.
    """
    _path_of_call[:] = sys.path
    if words:
        paths = (one for one in words if len(one) < PATH_LENGTH_MAX and one.isprintable())
        _native.note_constants([*paths])
    return _texts_in(args, kwargs)


def unobserved(function: Callable[P, T]) -> Callable[P, T]:
    """Decorate a function of ours whose reads are no inputs of the call that it works for."""

    @functools.wraps(function)
    def paused(*args: P.args, **kwargs: P.kwargs) -> T:
        was_paused = _native.pause_observing(True)
        try:
            return function(*args, **kwargs)
        finally:
            _native.pause_observing(was_paused)

    return paused


def _texts_in(args: Any, kwargs: Any) -> list[str]:
    """The strings and paths in the arguments of a call, which may name files."""
    if not kwargs and _TYPES_WITHOUT_TEXTS.issuperset(map(type, args)):
        return []

    texts: list[str] = []
    found = [*args, *(kwargs or {}).values()]
    met = set()
    for value in islice(found, ARGUMENT_OBJECTS_MAX):
        kind = type(value)
        if kind in _TYPES_WITHOUT_TEXTS or id(value) in met:
            continue
        met.add(id(value))

        # The user's objects may have odd methods.
        with suppress(Exception):
            if issubclass(kind, str) or hasattr(kind, "__fspath__"):
                texts.append(os.fsdecode(os.fsencode(os.fspath(value)[:PATH_LENGTH_MAX])))
            elif len(found) < ARGUMENT_OBJECTS_MAX:
                found += islice(_parts_of(value, kind), ARGUMENT_OBJECTS_MAX)
    return [text for text in texts if len(text) < PATH_LENGTH_MAX]


def _parts_of(value: Any, kind: type) -> Any:
    if issubclass(kind, dict):
        return (*islice(dict.values(value), ARGUMENT_OBJECTS_MAX), *islice(value, 100))
    if issubclass(kind, list | tuple | set | frozenset):
        return value
    if issubclass(kind, type | ModuleType):
        return ()

    slots = (getattr(value, name, None) for name in getattr(kind, "__slots__", ()))
    return *getattr(value, "__dict__", {}).values(), *slots


@functools.cache
def files_named_by(module: str) -> list[str]:
    """What the import of `module` may have read unobserved: the files that its top level names."""
    spec = getattr(sys.modules.get(module), "__spec__", None)
    if module not in _unobserved_modules or spec is None:
        return []

    with suppress(Exception):
        texts = [one for one in spec.loader.get_code(module).co_consts if type(one) is str]
        directories = os.getcwd(), os.path.dirname(spec.origin)
        paths = (os.path.join(directory, text) for directory in directories for text in texts)
        return [path for path in dict.fromkeys(paths) if os.path.isfile(path)]
    return []
