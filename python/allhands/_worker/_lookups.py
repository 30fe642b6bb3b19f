"""Helps to note the files and variables that tasks look for, and that only their program may have.

The extension sees what this process asks of the C library (`worker/executor/src/workspace/`).
This module adds what only the interpreter knows: above all, whose code asks.
"""

import _imp
import functools
import os
import sys
import traceback
from typing import Any

from allhands import _native
from allhands._shipping import _workspace
from allhands._shipping._sources import is_installed

#: The packages that list folders for an import, or for a search that has its own event.
_LISTERS = {"glob", "pathlib", "pkg_resources", "pkgutil"}
_LISTERS |= {"importlib", "importlib_metadata", "importlib_resources"}

#: The packages that only do what their caller asks, but for these functions of `pathlib`.
_PASSED = {"allhands", "asyncio", "genericpath", "os", "pathlib", "subprocess"}
_ON_THEIR_OWN = {"resolve", "_select_from", "_iterate_directories"}

#: Likewise those that read all variables for their caller.
_COPIERS = {"_collections_abc", "collections", "os", "pydantic_settings"}

#: multiprocessing imports these when it first starts a new interpreter.
_STARTERS = "multiprocessing.popen_spawn_posix", "multiprocessing.popen_forkserver"


def watch() -> None:
    """Begin, in a process for the tasks of a cluster."""
    get, names = os._Environ.__getitem__, os._Environ.__iter__
    execute, stat = _imp.exec_dynamic, os.stat

    def get_item(self: Any, name: Any) -> Any:
        try:
            return get(self, name)
        except KeyError:
            _native.note_variable(os.fsencode(name))
            raise

    def iterate(self: Any) -> Any:
        package, file = _caller(_COPIERS)
        # An extension that is being imported has no frame, so the frozen importlib seems to ask.
        if package != "allhands" and not is_installed(file) and not file.startswith("<frozen"):
            _native.note_variable(b"*")
        return names(self)

    def exec_dynamic(module: Any) -> int:
        _native.follow_loader()
        return execute(module)

    # Libraries check whether a file exists just to replace it. The program may want its contents.
    @functools.wraps(stat, assigned=("__name__", "__qualname__", "__doc__"))
    def watched_stat(path: Any, **options: Any) -> Any:
        try:
            return stat(path, **options)
        except FileNotFoundError:
            if options.get("dir_fd") is None and not is_installed(_caller()[1]):
                _native.note_miss(os.fsdecode(path))
            raise

    if _workspace.is_on_cluster():
        os._Environ.__getitem__ = get_item  # type: ignore[method-assign]
        os._Environ.__iter__ = iterate  # type: ignore[method-assign]
    if _workspace.folder:
        _imp.exec_dynamic = exec_dynamic
        sys.addaudithook(_audit)
    if _workspace.folder and "ALLHANDS_OUTPUT_PATHS" in os.environ:
        os.stat, watched_stat.__module__ = watched_stat, "os"
        for functions in os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks:
            functions.add(watched_stat)


def _audit(event: str, args: tuple[Any, ...]) -> None:
    if event in {"os.listdir", "os.scandir"}:
        if not isinstance(args[0], int) and _caller()[0] in _LISTERS:
            _native.skip_listing()
    elif event == "open" and args[2] & os.O_EXCL and not isinstance(args[0], int):
        # This is meant to spare an existing file. C code, such as DuckDB, also replaces files so.
        _native.note_miss(os.fsdecode(args[0]))
    elif event == "glob.glob/2" and args[3] is None:
        pattern = os.fsdecode(args[0]).replace("**", "**" if args[1] else "*")
        _native.note_pattern(os.fsdecode(args[2] or ""), pattern)
    elif event in {"pathlib.Path.glob", "pathlib.Path.rglob"}:
        _native.note_pattern(str(args[0]), "**/" * event.endswith("rglob") + str(args[1]))
    elif event in {"subprocess.Popen", "os.system"}:
        # Libraries start commands to learn about the machine.
        if not is_installed(_caller()[1]):
            _native.note_command()
    elif event == "import" and args[0] in _STARTERS:
        _native.note_command()
    elif event == "ctypes.dlsym":
        _native.follow_loader()


def _caller(passed: set[str] = _PASSED) -> tuple[str, str]:
    """The package and the file of the code that has asked for the running call."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if frame.f_globals is globals():
            continue
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package not in passed or frame.f_code.co_name in _ON_THEIR_OWN:
            return package, frame.f_code.co_filename
    return "", ""
