"""Tells the extension what it cannot see itself, when it records what a call reads.

The recording is in `common/calls/src/reads.rs`. A process is observed while it imports, and while
it runs a call whose result is stored.
"""

import functools
import importlib
import os
import site
import sys
import weakref
from collections.abc import Callable
from contextlib import suppress
from itertools import islice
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

#: The imports that are running, including those that have led to the import of allhands.
_imports: set[object] = set()


def start() -> None:
    packages = *site.getsitepackages(), site.getusersitepackages()
    others = (path for path in sys.path if str(path).endswith(("site-packages", "dist-packages")))
    prefixes = {sys.prefix, sys.base_prefix}
    installation = [f"{prefix}/{part}" for prefix in prefixes for part in _INSTALLED_PARTS]
    ignore(*installation, *packages, *others, os.path.dirname(__file__), sys.pycache_prefix)
    os.register_at_fork(before=_native.prepare_fork)

    # Python drops the lock of a module when its import ends.
    bootstrap: Any = vars(importlib)["_bootstrap"]
    for name, reference in list(getattr(bootstrap, "_module_locks", {}).items()):
        if lock := reference():
            _imports.add(name)
            weakref.finalize(lock, end_import, name, name).atexit = False
    _native.observe_imports(bool(_imports), _files_of(*_unobserved_modules))


def ignore(*directories: str | None) -> None:
    """Declare that these directories have no files of the user's."""
    _native.start_observing([*filter(None, directories)])


def begin_import(token: object) -> None:
    _imports.add(token)
    if len(_imports) == 1:
        _native.observe_imports(True, [])


def end_import(token: object, module: str) -> None:
    _imports.discard(token)
    _native.observe_imports(bool(_imports), _files_of(module))


def note_module(file: str) -> None:
    """Declare that `file` is code, although it was not imported."""
    _native.observe_imports(bool(_imports), [os.path.normpath(file)])


def _files_of(*names: str) -> list[str]:
    modules = (sys.modules.get(name) for name in names)
    files = (vars(one).get("__file__") for one in modules if type(one) is ModuleType)
    return [
        os.path.normpath(one) for one in files if type(one) is str and "/lib/python3" not in one
    ]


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


def texts_in(args: Any, kwargs: Any) -> list[str]:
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
