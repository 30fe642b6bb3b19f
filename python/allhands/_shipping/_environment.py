"""Finds the program's interpreter, packages and commands. A worker that lacks them gets a copy."""

import ast
import json
import os
import re
import sys
import time
import zipimport
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from allhands import _native
from allhands._native import STARTUP, Surroundings, modified_at
from allhands._shipping._sources import SECRET_MODULE_PATTERN, is_installed, may_import

#: The maximum fraction of time spent polling the data files of editable packages for changes.
POLLING_TIME_FRACTION = 0.05

#: How deep an editable package may lie in namespace packages, as in `google.cloud.storage`.
NAMESPACE_DEPTH_MAX = 2


class Environment:
    """Detects when workers need a new copy of the program's Python environment.

    They do after a package is installed, a module is reloaded, or a data file of an editable
    package changes. Editing code is not enough: the program still runs the version that it
    imported.
    """

    def __init__(self) -> None:
        self._mtimes: dict[str, int] = {}
        self._editable: list[str] = []
        self._data: dict[str, dict[str, int]] = {}
        self._next_poll = 0.0
        self._seen: tuple[object, ...] = ()
        self._surroundings = Surroundings()

    def is_stale(self, reloads: object) -> bool:
        """Whether the environment may have changed. Cheap enough to run for every call."""
        if self._editable and (begun := time.monotonic()) >= self._next_poll:
            data = {package: _data_file_mtimes(package) for package in self._editable}
            # Ignore packages that this program does not use. Other programs may write to them, and
            # each new snapshot restarts the executor processes.
            if any(data[one] != self._data[one] and may_import(one) for one in data):
                self._data = data
            self._next_poll = begun + (time.monotonic() - begun) / POLLING_TIME_FRACTION
        is_installing = [*map(modified_at, self._mtimes)] != [*self._mtimes.values()]
        return is_installing or self._seen[1:] != (reloads, self._data)

    def surroundings(self, reloads: object) -> Surroundings:
        self._mtimes = {directory: modified_at(directory) for directory in package_directories()}
        packages = {directory: _list_directory(directory) for directory in self._mtimes}
        # Include the mtime of each package's metadata, to detect a reinstall of the same version.
        installed = {
            (directory, name, name.endswith("-info") and modified_at(f"{directory}/{name}"))
            for directory, names in packages.items()
            for name in names
        }
        installed |= {(one, "", at) for one, at in self._mtimes.items() if os.path.isfile(one)}
        if (installed, reloads, self._data) != self._seen:
            self._editable = sorted({one for item in packages.items() for one in _editable(*item)})
            self._data = {package: _data_file_mtimes(package) for package in self._editable}
            self._seen = installed, reloads, self._data
            if os.path.isfile(sys.executable):
                copy = _copy()
                named = copy.named if copy else _register(_roots(list(packages), self._editable))
                self._surroundings = _describe_imports(list(packages)) | named
        return self._surroundings


def describe() -> tuple[list[list[str]], Surroundings]:
    """Return the environment's files and what describes it, for `allhands run` to send."""
    packages = package_directories()
    editable = {one for path in packages for one in _editable(path, _list_directory(path))}
    return _roots(packages, sorted(editable)), _describe_imports(packages)


class _Copy(NamedTuple):
    """A worker's copy of the environment, in which `allhands run` has started this program."""

    root: str
    named: Surroundings


def describe_copy(root: str) -> str:
    """Let a program that starts in this copy name it in its calls, instead of sending it anew."""
    return json.dumps([sys.prefix, root, STARTUP.environment.encode()])


def _copy() -> _Copy | None:
    if STARTUP.run_environment is None:
        return None

    # The program may have started another Python.
    prefix, root, named = json.loads(STARTUP.run_environment)
    return _Copy(root, Surroundings.decode(named)) if prefix == sys.prefix else None


def original_path(path: str) -> str:
    """Return the path that a file of the environment has on the user's machine."""
    return path.removeprefix(copy.root) if (copy := _copy()) else path


def _describe_imports(packages: list[str]) -> Surroundings:
    activation = _conda_activation() if is_conda() else None
    return Surroundings(import_path=_import_path(packages), activation=activation)


def _data_file_mtimes(package: str) -> dict[str, int]:
    return {
        path: modified_at(path)
        for directory, _, names in os.walk(package)
        if not directory.endswith("/__pycache__")
        for name in names
        if not name.startswith(".") and not name.endswith((".py", ".so", ".log", "~"))
        for path in [f"{directory}/{name}"]
    }


def _sys_path_entries() -> list[str]:
    return [os.path.abspath(one) for one in sys.path if isinstance(one, str)]


def package_directories() -> list[str]:
    """The entries of `sys.path` into which packages were installed, and its zip files."""
    library = os.path.dirname(os.__file__)
    return [
        directory
        for directory in map(_archive_or_directory, _sys_path_entries())
        if directory != library
        and not directory.endswith("/lib-dynload")
        and os.path.exists(directory)
        if is_installed(f"{directory}/") or _is_pip_target(directory) or _is_archive(directory)
    ]


def _archive_or_directory(entry: str) -> str:
    """Return the zip file that a `sys.path` entry points into, or else the entry itself."""
    existing = entry
    while not os.path.exists(existing):
        existing = os.path.dirname(existing)
    return existing if os.path.isfile(existing) else entry


def _is_archive(path: str) -> bool:
    with suppress(zipimport.ZipImportError):
        return bool(zipimport.zipimporter(path))
    return False


def _import_path(packages: list[str]) -> list[str]:
    """The `sys.path` entries that are copied to workers."""
    return [
        original_path(one)
        for one in _sys_path_entries()
        if _archive_or_directory(one) in packages or is_installed(f"{one}/")
    ]


def _is_pip_target(directory: str) -> bool:
    """Whether `directory` appears to have been filled by `pip install --target`.

    Always false for the script's directory and the working directory.
    """
    is_project = directory in (os.path.abspath(sys.path[0]), _native.directory())
    return not is_project and any(
        name.endswith(".dist-info") for name in _list_directory(directory)
    )


def _list_directory(directory: str) -> set[str]:
    with suppress(OSError):
        return set(os.listdir(directory)) - {"__pycache__"}
    return set()


def _roots(packages: list[str], editable: list[str]) -> list[list[str]]:
    """The installed files, the standard library, the packages, and the editable ones."""
    version = f"python{sys.version_info.major}.{sys.version_info.minor}"
    installed = [sys.executable, getattr(sys, "_base_executable", "")]
    installed += [f"{sys.prefix}/pyvenv.cfg", f"{sys.base_prefix}/include/{version}"]
    library = [os.path.dirname(os.__file__)]
    library += [one for one in map(str, sys.path) if one.endswith("/lib-dynload")]
    # Packages also install data files and dynamically loaded libraries under these prefixes.
    prefixes = [sys.prefix] if sys.prefix != sys.base_prefix else []
    prefixes += [sys.base_prefix] if is_conda() else []
    shared = [f"{prefix}/{name}" for prefix in prefixes for name in ("lib", "share", "ssl")]
    # Send the `bin` directory of a private Python installation, but not the system's in `/usr`.
    prefixes += [sys.base_prefix] if not prefixes and not sys.prefix.startswith("/usr") else []
    installed += [f"{prefix}/{name}" for prefix in prefixes for name in ("bin", "libexec")]
    roots = installed, library, [*packages, *shared], editable
    return [list(filter(os.path.exists, dict.fromkeys(some))) for some in roots]


def _register(roots: list[list[str]]) -> Surroundings:
    search = os.environ.get("LD_LIBRARY_PATH", "").split(":")
    stamp = _native.name_environment(roots[0], roots[1], roots[2], roots[3], search)
    return Surroundings(environment_stamp=stamp)


def _conda_activation() -> str:
    """Encode the environment variables that `conda activate` has set, if any, as JSON."""
    prefix = Path(sys.base_prefix)
    names = {"CONDA_DEFAULT_ENV"}
    for script in prefix.glob("etc/conda/activate.d/*.sh"):
        with suppress(OSError):
            names.update(re.findall(r"\bexport\s+[\"']?(\w+)", script.read_text(errors="replace")))
    for file in [*prefix.glob("etc/conda/env_vars.d/*"), prefix / "conda-meta/state"]:
        with suppress(OSError, ValueError, AttributeError):
            listed = json.loads(file.read_bytes())
            names.update(listed.get("env_vars", {}) if file.name == "state" else listed)
    variables = {
        name: value
        for name, value in sorted(os.environ.items())
        if name in names or f"{prefix}/" in f"{value}/"
        if name != "_" and not _native.is_of_machine(os.fsencode(name))
    }
    return json.dumps([str(prefix), variables])


def is_conda() -> bool:
    return os.path.isdir(f"{sys.base_prefix}/conda-meta")


def _editable(directory: str, names: set[str]) -> Iterator[str]:
    """The packages that a `.pth` file or an import hook in `directory` points to."""
    for name in names:
        is_hook = name.endswith(".py") and "editable" in name
        if not is_hook and not name.endswith(".pth"):
            continue
        with suppress(OSError):
            text = os.fsdecode(Path(directory, name).read_bytes())
            lines = [] if is_hook else text.splitlines()
            for line in lines:
                if line.strip() and not line.startswith(("#", "import ", "import\t")):
                    yield from _packages_in(os.path.join(directory, line.rstrip()))
            if is_hook:
                for path in _path_literals(text):
                    # setuptools lists a single-file module without its `.py` suffix.
                    path += ".py" if not _is_package(path) and os.path.isfile(f"{path}.py") else ""
                    is_module = path.endswith((".py", ".so")) or _is_package(path)
                    yield from (
                        [path.removesuffix("/__init__.py")] if is_module else _packages_in(path)
                    )


def _path_literals(source: str) -> Iterator[str]:
    """The absolute paths among the strings in Python code."""
    for found in re.finditer(r"""(['"])/(?:\\.|(?!\1)[^\\\n])+\1""", source):
        with suppress(SyntaxError, ValueError):
            yield ast.literal_eval(found[0])


def _packages_in(directory: str, namespaces: int = 0) -> Iterator[str]:
    """Yield the paths of the Python packages and modules in `directory`, skipping other files."""
    if not is_installed(f"{directory}/"):
        for name in _list_directory(directory):
            path = os.path.join(directory, name)
            if name.endswith((".py", ".so")):
                stem = name.partition(".")[0]
                if (
                    not namespaces
                    and stem.isidentifier()
                    and not SECRET_MODULE_PATTERN.search(stem)
                ):
                    yield path
            elif name.isidentifier() and os.path.isdir(path):
                # Without `__init__.py`, only a directory under `src` counts. Others may just hold
                # scripts.
                has_modules = "src" in Path(path).parts[-2 - namespaces : -1] and any(
                    one.endswith((".py", ".so")) for one in _list_directory(path)
                )
                if has_modules or _is_package(path):
                    yield path
                elif namespaces < NAMESPACE_DEPTH_MAX:
                    yield from _packages_in(path, namespaces + 1)


def _is_package(directory: str) -> bool:
    return os.path.isfile(f"{directory}/__init__.py")
