"""Records the files and environment variables that tasks miss, so that the program can warn.

The Rust extension observes this process's calls to the C library
(`worker/executor/src/workspace/`). The hooks here add what only the interpreter knows, mainly
whether a call comes from the user's code or from a library.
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

#: Directory listings by these packages are ignored. They serve an import, or a search that raises
#: its own audit event.
_LISTING_PACKAGES = {"glob", "pathlib", "pkg_resources", "pkgutil"}
_LISTING_PACKAGES |= {"importlib", "importlib_metadata", "importlib_resources"}

#: File accesses by these packages are attributed to their caller, except for those by the `pathlib`
#: functions in the second set.
_PASS_THROUGH_PACKAGES = {"allhands", "asyncio", "genericpath", "os", "pathlib", "subprocess"}
_PATHLIB_INTERNALS = {"resolve", "_select_from", "_iterate_directories"}

#: When one of these packages reads all environment variables, that is attributed to its caller.
_ENVIRON_COPYING_PACKAGES = {"_collections_abc", "collections", "os", "pydantic_settings"}

#: multiprocessing imports these when it first starts a new interpreter.
_SPAWN_MODULES = "multiprocessing.popen_spawn_posix", "multiprocessing.popen_forkserver"


def watch() -> None:
    """Install the hooks, if this process runs tasks for a remote cluster."""
    get = os._Environ.__getitem__
    names = os._Environ.__iter__
    execute = _imp.exec_dynamic
    stat = os.stat

    def get_item(self: Any, name: Any) -> Any:
        try:
            return get(self, name)
        except KeyError:
            _native.note_variable(os.fsencode(name))
            raise

    def iterate(self: Any) -> Any:
        package, file = _caller(_ENVIRON_COPYING_PACKAGES)
        # An extension module has no frame, so during its import the caller appears to be importlib.
        if package != "allhands" and not is_installed(file) and not file.startswith("<frozen"):
            _native.note_variable(b"*")
        return names(self)

    def exec_dynamic(module: Any) -> int:
        _native.follow_loader()
        return execute(module)

    # Only existence checks by the user's code count, since it may want to read the file. Libraries
    # often check a file only to overwrite it.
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
    if _workspace.directory:
        _imp.exec_dynamic = exec_dynamic
        sys.addaudithook(_audit)
    if _workspace.directory and "ALLHANDS_OUTPUT_PATHS" in os.environ:
        os.stat = watched_stat
        watched_stat.__module__ = "os"
        for functions in os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks:
            functions.add(watched_stat)


def _audit(event: str, args: tuple[Any, ...]) -> None:
    if event in {"os.listdir", "os.scandir"}:
        if not isinstance(args[0], int) and _caller()[0] in _LISTING_PACKAGES:
            _native.skip_listing()
    elif event == "open" and args[2] & os.O_EXCL and not isinstance(args[0], int):
        # In Python code, `O_EXCL` means that an existing file matters. In C code it is not
        # reported, because libraries such as DuckDB also use it to replace files.
        _native.note_miss(os.fsdecode(args[0]))
    elif event == "glob.glob/2" and args[3] is None:
        pattern = os.fsdecode(args[0]).replace("**", "**" if args[1] else "*")
        _native.note_pattern(os.fsdecode(args[2] or ""), pattern)
    elif event in {"pathlib.Path.glob", "pathlib.Path.rglob"}:
        _native.note_pattern(str(args[0]), "**/" * event.endswith("rglob") + str(args[1]))
    elif event in {"subprocess.Popen", "os.system"}:
        # Ignore the subprocesses of libraries, which typically only query the machine.
        if not is_installed(_caller()[1]):
            _native.note_command()
    elif event == "import" and args[0] in _SPAWN_MODULES:
        _native.note_command()
    elif event == "ctypes.dlsym":
        _native.follow_loader()


def _caller(skipped: set[str] = _PASS_THROUGH_PACKAGES) -> tuple[str, str]:
    """Return the package and file of the nearest caller outside the `skipped` packages."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if frame.f_globals is globals():
            continue
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package not in skipped or frame.f_code.co_name in _PATHLIB_INTERNALS:
            return package, frame.f_code.co_filename
    return "", ""
