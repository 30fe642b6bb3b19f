"""Reports the files and environment variables that this process looks for.

The Rust extension observes this process's calls to the C library: to record what a call reads
(`_reads.py`), and to notice what tasks miss (`worker/executor/src/workspace/`). The hooks here add
what only the interpreter knows, mainly whether a call comes from the user's code or from a library.
They wrap single functions, because an audit hook would slow down unrelated code, such as each call
of `id`.
"""

import _imp
import builtins
import functools
import glob
import io
import os
import posix
import re
import site
import sys
import traceback
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from stat import S_ISREG
from types import FunctionType
from typing import IO, Any, cast

from allhands import _native, _reads
from allhands._native import STARTUP
from allhands._shipping import _workspace
from allhands._shipping._sources import is_installed
from allhands._worker import _imports

#: Directory listings by these packages are ignored, because they search for modules.
_LISTING_PACKAGES = {"_frozen_importlib_external", "pkg_resources", "pkgutil"}
_LISTING_PACKAGES |= {"importlib", "importlib_metadata", "importlib_resources"}

#: File accesses by these packages are attributed to their caller, except for those by the `pathlib`
#: functions in the second set.
_PASS_THROUGH_PACKAGES = {"allhands", "configparser", "genericpath", "os", "pathlib"}
_PATHLIB_INTERNALS = {"resolve", "_select_from", "_iterate_directories"}

#: When one of these packages reads all environment variables, that is attributed to its caller.
_ENVIRON_COPYING_PACKAGES = {"_collections_abc", "collections", "os", "pydantic_settings"}


def install() -> None:
    """Install the hooks that every process needs, to record what its calls read."""
    _reads.start()
    _imports.watch()
    if _may_observe():
        _watch_variables()
        _watch_listings()
        _watch_program()


def _watch_program() -> None:
    """Observe a program of `allhands run` like a task."""
    installed = [os.path.dirname(os.__file__), os.path.dirname(os.path.dirname(__file__))]
    installed += [*site.getsitepackages(), *filter(None, [site.USER_SITE, sys.pycache_prefix])]
    if _native.observe_program(installed):
        _watch_libraries()
        _watch_opens()
        _watch_checks()


def _may_observe() -> bool:
    return os.environ.get("ALLHANDS_OBSERVE") != "0"


def watch() -> None:
    """Install the other hooks, if this process runs tasks for a remote cluster."""
    if _workspace.is_on_cluster() and _may_observe():
        _watch_libraries()
        _watch_opens()
        if _workspace.directory:
            _watch_checks()


def _watch_variables() -> None:
    get = os._Environ.__getitem__
    names = os._Environ.__iter__

    # The names of the latest iteration, by their ids. A library that only copies the environment
    # reads every variable with one of these, but depends on none.
    listed: dict[int, object] = {}

    def get_item(self: Any, name: Any) -> Any:
        key = self.encodekey(name)
        value = self._data.get(key)
        if id(name) not in listed:
            _native.note_read_variable(key, value)
        if value is None and not STARTUP.is_template:
            _native.note_variable(key)
        return get(self, name)

    def iterate(self: Any) -> Any:
        nonlocal listed
        package, file = _caller(_ENVIRON_COPYING_PACKAGES)
        # An extension module has no frame, so during its import the caller appears to be importlib.
        if package != "allhands" and not is_installed(file) and not file.startswith("<frozen"):
            _native.note_all_variables()

        # A name of one letter is the same object wherever it is used.
        found = list(names(self))
        listed = {id(name): name for name in found if len(name) > 1 and type(name) is str}
        return iter(found)

    def note_change(self: Any, name: Any, *_: object) -> None:
        _native.note_changed_variable(self.encodekey(name))

    os._Environ.__getitem__ = get_item  # type: ignore[method-assign]
    os._Environ.__iter__ = iterate  # type: ignore[method-assign]
    _before(os._Environ, "__setitem__", note_change)
    _before(os._Environ, "__delitem__", note_change)


def _watch_libraries() -> None:
    """Extend the observation to each new shared library before its functions are called."""
    _before(_imp, "exec_dynamic", lambda *_: _native.follow_loader())
    with suppress(ImportError):
        import ctypes

        _before(ctypes.CDLL, "__getitem__", lambda *_: _native.follow_loader())


def _watch_listings() -> None:
    original = posix.listdir

    @functools.wraps(original)
    def listdir(path: Any = None) -> Any:
        _native.skip_listing(_caller()[0] in _LISTING_PACKAGES)
        try:
            return original(path)
        finally:
            _native.skip_listing(False)

    os.listdir = posix.listdir = _Unbound(listdir)
    os.supports_fd.add(os.listdir)


def _watch_opens() -> None:
    original = io.open

    @functools.wraps(original)
    def watched_open(file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        try:
            opened = original(file, mode, *args, **kwargs)
        except FileNotFoundError:
            # A hidden file outside the folder counts only if the user's own code seeks it.
            if not isinstance(file, int) and not is_installed(_caller()[1]):
                _native.note_miss(os.fsdecode(file), is_read=True)
            raise
        if mode not in ("r", "rb") and not isinstance(file, int):
            _workspace.written_files.add(opened)
            if "a" in mode:
                _watch_position(opened, os.path.abspath(os.fsdecode(file)))
        return opened

    # Pickle finds a function by its module and name.
    sys.modules[original.__module__].open = io.open = builtins.open = _Unbound(watched_open)  # type: ignore[attr-defined]


def _watch_position(opened: IO[Any], path: str) -> None:
    """Notice if the user's code makes what it appends depend on the file, as for a header."""
    # With a reference to its own methods, a file that is dropped would stay open.
    reference = weakref.ref(opened)

    def call(name: str, *args: int) -> int:
        # In `open(path, "a").tell()`, the file is gone by now.
        file = reference() or io.FileIO(path, "a")
        return cast(int, getattr(type(file), name)(file, *args))

    def tell() -> int:
        position = call("tell")
        if position == 0 and not is_installed(_caller()[1]):
            _native.note_inspection(path)
        return position

    def seek(*args: int) -> int:
        position = call("seek", *args)
        if (position == 0 or args[1:] != (os.SEEK_END,)) and not is_installed(_caller()[1]):
            _native.note_inspection(path)
        return position

    vars(opened).update(tell=tell, seek=seek)


def _watch_checks() -> None:
    stat = os.stat

    # Only existence checks by the user's code count, since it may want to read the file. Libraries
    # often check a file only to overwrite it.
    @functools.wraps(stat, assigned=("__name__", "__qualname__", "__doc__"))
    def watched_stat(path: Any, **options: Any) -> Any:
        try:
            found = stat(path, **options)
        except FileNotFoundError:
            if options.get("dir_fd") is None and not is_installed(_caller()[1]):
                _native.note_miss(os.fsdecode(path), is_read=False)
            raise

        is_empty = found.st_size == 0 and S_ISREG(found.st_mode)
        if is_empty and not isinstance(path, int) and _user_wants_length():
            _native.note_inspection(os.fsdecode(path))
        return found

    os.stat = watched_stat
    watched_stat.__module__ = "os"
    for functions in os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks:
        functions.add(watched_stat)


def _user_wants_length() -> bool:
    """Whether the user's code gets the result of this `os.stat`, unlike that of `exists`."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if frame.f_globals is not globals() and frame.f_code.co_name not in ("stat", "getsize"):
            file = frame.f_code.co_filename
            return not is_installed(file) and not file.startswith("<frozen")
    return False


def guard_searches() -> None:
    """Call this before any package is imported, since it may keep these functions."""
    if not _workspace.has_own_paths():
        return

    def guard_pattern(pathname: Any, **_: object) -> None:
        _workspace.guard_search(re.split(r"/[^/]*[*?[]", os.fsdecode(pathname))[0])

    _before(glob, "iglob", guard_pattern)
    for owner, name in (os, "walk"), (Path, "glob"), (Path, "rglob"):
        _before(owner, name, lambda top, *_, **__: _workspace.guard_search(top))


class _Unbound:
    """Stands in for a built-in function, which does not become a method in a class."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function
        functools.update_wrapper(self, function)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._function(*args, **kwargs)

    def __reduce__(self) -> str:
        return self._function.__qualname__


def _before(owner: object, name: str, hook: Callable[..., None]) -> None:
    """Make the function `name` of a module or class first call `hook` with its arguments."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def with_hook(*args: Any, **kwargs: Any) -> Any:
        hook(*args, **kwargs)
        return original(*args, **kwargs)

    is_plain = isinstance(vars(owner).get(name, original), FunctionType)
    setattr(owner, name, with_hook if is_plain else _Unbound(with_hook))


@contextmanager
def hooked(owner: object, name: str, hook: Callable[..., None]) -> Iterator[None]:
    """Like `_before`, until the end of the block. A function that is replaced meanwhile stays."""
    original = getattr(owner, name)
    _before(owner, name, hook)
    stand_in = getattr(owner, name)
    try:
        yield
    finally:
        if getattr(owner, name) is stand_in:
            setattr(owner, name, original)


def _caller(skipped: set[str] = _PASS_THROUGH_PACKAGES) -> tuple[str, str]:
    """Return the package and file of the nearest caller outside the `skipped` packages."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if frame.f_globals is globals():
            continue
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package not in skipped or frame.f_code.co_name in _PATHLIB_INTERNALS:
            return package, frame.f_code.co_filename
    return "", ""
