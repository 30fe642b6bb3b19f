"""Finds the program's interpreter and packages, and their copies on a worker.

A worker that lacks these files copies them into a *tree*: a folder in which `/usr/lib/x` becomes
`TREE/usr/lib/x`.
"""

import ast
import functools
import os
import re
import shlex
import shutil
import stat
import sys
import tempfile
import time
import warnings
import zipimport
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from allhands import _native
from allhands._shipping._sources import SECRET, is_installed, may_import

#: The variables that name the trees of the environment, and of the files given to `init`.
PYTHON_TREE, FILES_TREE = "ALLHANDS_PYTHON_TREE", "ALLHANDS_FILES_TREE"

#: In an executor: where those are. Empty if the files are at their own paths.
PYTHON_ROOT = os.environ.get(f"{PYTHON_TREE}_ROOT", "")
FILES_ROOT = os.environ.get(f"{FILES_TREE}_ROOT", "")

#: The share of the time that may go into watching the data files of editable packages.
WATCHING_SHARE = 0.05

#: How deep an editable package may lie in namespace packages, as in `google.cloud.storage`.
NAMESPACES_MAX = 2

#: The audit events of the functions that find nothing in a missing folder, without an error.
_SEARCHES = frozenset({"glob.glob", "os.walk", "pathlib.Path.glob", "pathlib.Path.rglob"})


class Environment:
    """Detects when workers need a new copy of the program's Python environment.

    They do after a package is installed, a module is reloaded, or a data file of an editable
    package changes. Editing code is not enough: the program still runs the version that it
    imported.
    """

    def __init__(self) -> None:
        self._times: dict[str, int] = {}
        self._editable: list[str] = []
        self._data: dict[str, dict[str, int]] = {}
        self._next_look = 0.0
        self._seen: tuple[object, ...] = ()
        self._variables: dict[str, str] = {}

    def is_stale(self, reloads: object) -> bool:
        """Whether the environment may have changed. Cheap enough to run for every call."""
        if self._editable and (begun := time.monotonic()) >= self._next_look:
            data = {package: _data_times(package) for package in self._editable}
            # A new name means new processes, and any other program may write to its package.
            if any(data[one] != self._data[one] and may_import(one) for one in data):
                self._data = data
            self._next_look = begun + (time.monotonic() - begun) / WATCHING_SHARE
        is_installing = any(_time(folder) != at for folder, at in self._times.items())
        return is_installing or self._seen[1:] != (reloads, self._data)

    def variables(self, reloads: object) -> dict[str, str]:
        self._times = {folder: _time(folder) for folder in _package_folders()}
        packages = {folder: _names(folder) for folder in self._times}
        # A package may be replaced by another build of the same version.
        installed = {
            (folder, name, name.endswith("-info") and _time(f"{folder}/{name}"))
            for folder, names in packages.items()
            for name in names
        }
        installed |= {(one, "", at) for one, at in self._times.items() if os.path.isfile(one)}
        if (installed, reloads, self._data) != self._seen:
            self._editable = sorted({one for item in packages.items() for one in _editable(*item)})
            self._data = {package: _data_times(package) for package in self._editable}
            self._seen = installed, reloads, self._data
            if os.path.isfile(sys.executable):
                self._variables = {
                    PYTHON_TREE: _name(list(packages), self._editable),
                    f"{PYTHON_TREE}_PATH": _search_path(list(packages)),
                }
        return self._variables


def _data_times(package: str) -> dict[str, int]:
    return {
        path: _time(path)
        for folder, _, names in os.walk(package)
        if not folder.endswith("/__pycache__")
        for name in names
        if not name.startswith(".") and not name.endswith((".py", ".so", ".log", "~"))
        for path in [f"{folder}/{name}"]
    }


def _time(path: str) -> int:
    try:
        return os.stat(path).st_mtime_ns
    except OSError:
        return 0


def _entries() -> list[str]:
    return [os.path.abspath(one) for one in sys.path if isinstance(one, str)]


def _package_folders() -> list[str]:
    """The entries of `sys.path` into which packages were installed, and its zip files."""
    library = os.path.dirname(os.__file__)
    return [
        folder
        for folder in map(_archive_or_folder, _entries())
        if folder != library and not folder.endswith("/lib-dynload") and os.path.exists(folder)
        if is_installed(f"{folder}/") or _is_target(folder) or _is_archive(folder)
    ]


def _archive_or_folder(entry: str) -> str:
    """Return the zip file that a `sys.path` entry points into, or else the entry itself."""
    existing = entry
    while not os.path.exists(existing):
        existing = os.path.dirname(existing)
    return existing if os.path.isfile(existing) else entry


def _is_archive(path: str) -> bool:
    with suppress(zipimport.ZipImportError):
        return bool(zipimport.zipimporter(path))
    return False


def _search_path(packages: list[str]) -> str:
    """Encode the `sys.path` entries that are copied to workers, for an environment variable.

    The result is hexadecimal, because the variable must be UTF-8 and paths need not be.
    """
    entries = [
        one for one in _entries() if _archive_or_folder(one) in packages or is_installed(f"{one}/")
    ]
    return os.fsencode("\0".join(entries)).hex()


def _is_target(folder: str) -> bool:
    """Whether `folder` appears to have been filled by `pip install --target`.

    Always false for the script's folder and the working directory.
    """
    is_project = folder in (os.path.abspath(sys.path[0]), _native.directory())
    return not is_project and any(name.endswith(".dist-info") for name in _names(folder))


def _names(folder: str) -> set[str]:
    with suppress(OSError):
        return set(os.listdir(folder)) - {"__pycache__"}
    return set()


def _name(packages: list[str], editable: list[str]) -> str:
    version = f"python{sys.version_info.major}.{sys.version_info.minor}"
    installed = [sys.executable, getattr(sys, "_base_executable", "")]
    installed += [f"{sys.prefix}/pyvenv.cfg", f"{sys.base_prefix}/include/{version}"]
    library = [os.path.dirname(os.__file__)]
    library += [one for one in map(str, sys.path) if one.endswith("/lib-dynload")]
    # Packages put their other data files there, and libraries that they load by name.
    prefixes = [sys.prefix] if sys.prefix != sys.base_prefix else []
    prefixes += [sys.base_prefix] if is_conda() else []
    shared = [f"{prefix}/{name}" for prefix in prefixes for name in ("lib", "share", "ssl")]
    roots = installed, library, [*packages, *shared], editable
    found = [list(filter(os.path.exists, dict.fromkeys(some))) for some in roots]
    search = os.environ.get("LD_LIBRARY_PATH", "").split(":")
    return _native.name_environment(found[0], found[1], found[2], found[3], search)


def is_conda() -> bool:
    return os.path.isdir(f"{sys.base_prefix}/conda-meta")


def _editable(folder: str, names: set[str]) -> Iterator[str]:
    """The packages that a `.pth` file or an import hook in `folder` points to."""
    for name in names:
        is_hook = name.endswith(".py") and "editable" in name
        if not is_hook and not name.endswith(".pth"):
            continue
        with suppress(OSError):
            text = os.fsdecode(Path(folder, name).read_bytes())
            lines = [] if is_hook else text.splitlines()
            for line in lines:
                if line.strip() and not line.startswith(("#", "import ", "import\t")):
                    yield from _packages_in(os.path.join(folder, line.rstrip()))
            for path in _named_paths(text) if is_hook else ():
                # setuptools names a single module without its ending.
                path += ".py" if not _is_package(path) and os.path.isfile(f"{path}.py") else ""
                is_module = path.endswith((".py", ".so")) or _is_package(path)
                yield from [path.removesuffix("/__init__.py")] if is_module else _packages_in(path)


def _named_paths(source: str) -> Iterator[str]:
    """The absolute paths among the strings in Python code."""
    for found in re.finditer(r"""(['"])/(?:\\.|(?!\1)[^\\\n])+\1""", source):
        with suppress(SyntaxError, ValueError):
            yield ast.literal_eval(found[0])


def _packages_in(folder: str, namespaces: int = 0) -> Iterator[str]:
    """Yield the paths of the Python packages and modules in `folder`, skipping all other files."""
    for name in () if is_installed(f"{folder}/") else _names(folder):
        path = os.path.join(folder, name)
        if name.endswith((".py", ".so")):
            stem = name.partition(".")[0]
            if not namespaces and stem.isidentifier() and not SECRET.search(stem):
                yield path
        elif name.isidentifier() and os.path.isdir(path):
            # Beside `src`, a folder of modules may be one of scripts.
            has_modules = "src" in Path(path).parts[-2 - namespaces : -1] and any(
                one.endswith((".py", ".so")) for one in _names(path)
            )
            if has_modules or _is_package(path):
                yield path
            elif namespaces < NAMESPACES_MAX:
                yield from _packages_in(path, namespaces + 1)


def _is_package(folder: str) -> bool:
    return os.path.isfile(f"{folder}/__init__.py")


def moved(name: str, path: str) -> str:
    """Translate the path of module `name` on the program's machine to its copy on this worker."""
    # The environment has nothing of what lies beside a single module.
    is_in_package = "." in name or path.endswith("/__init__.py")
    for root in filter(None, (FILES_ROOT, PYTHON_ROOT if is_in_package else "")):
        if os.path.exists(root + path):
            return root + path
    return FILES_ROOT + path if os.path.isdir(FILES_ROOT + os.path.dirname(path)) else path


def guard_searches(event: str, args: tuple[Any, ...]) -> None:
    """Raise `FileNotFoundError` if a task searches a folder that has another path on this worker.

    Folders from `init(files=...)` are copied to a new location, so `glob` or `os.walk` on the
    original absolute path would silently find nothing. This is a hook for `sys.addaudithook`.
    """
    if event in _SEARCHES and isinstance(args[0], str | os.PathLike):
        path = os.fsdecode(args[0])
        folder = re.split(r"/[^/]*[*?[]", path)[0] if event == "glob.glob" else path
        if folder[:1] == "/" and os.path.isdir(FILES_ROOT + folder) and not os.path.exists(folder):
            raise FileNotFoundError(
                f"cannot search {folder}: on this worker, the files from allhands.init(files=...) "
                "are under another path. Use a path relative to the working directory"
            )


def make_copies_writable() -> None:
    """Patch `shutil` so that a task can write to its own copies of files that the program sent.

    The sent files are read-only because tasks share them, and `shutil` copies permissions.
    """
    roots = tuple(f"{root}/" for root in (FILES_ROOT, PYTHON_ROOT) if root)

    def wrap(copy_mode: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(copy_mode)
        def wrapper(src: Any, dst: Any, *, follow_symlinks: bool = True) -> None:
            copy_mode(src, dst, follow_symlinks=follow_symlinks)
            if os.fsdecode(os.path.realpath(src)).startswith(roots) and not os.path.islink(dst):
                os.chmod(dst, os.stat(dst).st_mode | stat.S_IWUSR)

        return wrapper

    if roots:
        shutil.copymode, shutil.copystat = wrap(shutil.copymode), wrap(shutil.copystat)


def warn_of_own_python() -> None:
    """Warn once if tasks use the worker's own Python, whose packages may differ."""
    if cause := os.environ.pop(f"{PYTHON_TREE}_ERROR", None):
        text = (
            f"tasks use the worker's own {sys.executable} and packages, not the program's: {cause}"
        )
        warnings.warn(text, RuntimeWarning, stacklevel=1)


def hide_libraries() -> None:
    """Make commands that a task starts use the worker's shared libraries, not the program's.

    This removes the libraries copied from the program's machine from `LD_LIBRARY_PATH`. A Python
    subprocess still needs them, so `sys.executable` becomes a script that adds them back.
    """
    ours, both = os.environ.get(f"{PYTHON_TREE}_LIBRARIES"), os.environ.get("LD_LIBRARY_PATH", "")
    if not ours or not both.startswith(ours):
        return
    with suppress(OSError):
        wrapper = Path(tempfile.mkdtemp(prefix="python-"), os.path.basename(sys.executable))
        command = f'LD_LIBRARY_PATH={shlex.quote(both)} exec {shlex.quote(sys.executable)} "$@"'
        wrapper.write_text(f"#!/bin/sh\n{command}\n")
        wrapper.chmod(0o700)
        if not os.access(wrapper, os.X_OK):
            return
        sys.executable = str(wrapper)
        if spawn := sys.modules.get("multiprocessing.spawn"):
            spawn.set_executable(sys.executable)
        # The loader has read it at the start.
        del os.environ["LD_LIBRARY_PATH"]
        if theirs := both.removeprefix(ours).lstrip(":"):
            os.environ["LD_LIBRARY_PATH"] = theirs
