"""Keeps the source of the program's own modules, as it was when they were imported.

A module is the program's own if it is Python source that was not installed.
"""

import importlib.util
import os
import re
import sys
import time
import traceback
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any, TypeAlias

import cloudpickle

from allhands._serialize import _script
from allhands._shipping import _module_settings
from allhands._shipping._bytecode import bytecode_digest

#: Maps the name of a module to its file's path and its source.
Files: TypeAlias = dict[str, tuple[str, bytes]]

#: Limits on collecting modules that the program has not imported: their total size, and the number
#: of directory entries to scan. The program's directories may be arbitrarily large.
UNIMPORTED_BYTES_MAX = 16 << 20
SCANNED_ENTRIES_MAX = 20_000

#: Modules with these names may hold credentials. They are sent only if the program imports them or
#: mentions the name in its source.
SECRET_MODULE_PATTERN = re.compile(r"(?:^|[._])(credentials|secrets?|local_settings)(?:$|\.)")

#: The modules that were not sent because they match `SECRET_MODULE_PATTERN`, as a map from name to
#: path.
withheld: dict[str, str] = {}

#: The attribute of a module's spec in which we keep its source. The value is None if the file was
#: edited before we could read it.
_SOURCE_ATTRIBUTE = "_allhands_text"

#: The attribute that keeps the source from before a reload, in case the reload fails.
_PREVIOUS_SOURCE_ATTRIBUTE = "_allhands_earlier_text"

#: When allhands was imported. Files that are newer may differ from the code that is running.
IMPORTED_AT_NS = time.time_ns()

AUTORELOAD = "IPython.extensions.autoreload"

_EDITED_MODULE_STUB = (
    """raise ImportError("{path} was edited after the program imported it: reload the module")"""
)


def note_import(spec: ModuleSpec) -> None:
    """Keep the text of a module that is about to be loaded: its file may be edited later."""
    if is_user_module(spec):
        _module_settings.watch(spec)
        with suppress(OSError):
            setattr(spec, _SOURCE_ATTRIBUTE, Path(spec.origin or "").read_bytes())


def note_reload(spec: ModuleSpec) -> None:
    earlier = spec_of(spec.name)
    if earlier and is_user_module(earlier) and type(spec.loader) is SourceFileLoader:
        setattr(spec, _PREVIOUS_SOURCE_ATTRIBUTE, module_source(spec.name, earlier))
        _module_settings.watch_reload(spec, is_patched=AUTORELOAD in sys.modules)


def note_imported() -> None:
    """Keep the source of the modules that were imported before this package."""
    for name in list(sys.modules):
        if (spec := spec_of(name)) and is_user_module(spec):
            module_source(name, spec)


def is_edited(module: str | None) -> bool:
    """Whether a module's file has changed since it was imported."""
    spec = spec_of(module or "")
    with suppress(OSError):
        if spec and hasattr(spec, _SOURCE_ATTRIBUTE):
            return bool(module_source(spec.name, spec) != Path(spec.origin or "").read_bytes())
    return False


def loaded_text(module: str) -> bytes | None:
    return getattr(spec_of(module), _SOURCE_ATTRIBUTE, None)


def may_import(package: str) -> bool:
    """Whether the program may use the package in the directory `package`.

    True if the package is already imported, or if its name appears in the program's source.
    """
    word = os.fsencode(os.path.basename(package))
    script = _script_text()
    if script is None or word in script:
        return True
    return any(
        (spec.origin or "").startswith(f"{package}/") or word in (loaded_text(spec.name) or b"")
        for spec in filter(None, map(spec_of, list(sys.modules)))
    )


def _script_text() -> bytes | None:
    with suppress(AttributeError, OSError, TypeError):
        return Path(sys.modules["__main__"].__file__ or "").read_bytes()
    return None


def module_source(name: str, spec: ModuleSpec) -> bytes | None:
    if not hasattr(spec, _SOURCE_ATTRIBUTE):
        note_import(spec)
        with suppress(AttributeError, OSError):
            is_recent = os.stat(spec.origin or "").st_ctime > _start_time()
            if (
                is_recent
                and type(spec.loader) is SourceFileLoader
                and not _matches_file(name, spec)
            ):
                setattr(spec, _SOURCE_ATTRIBUTE, None)
    if _PREVIOUS_SOURCE_ATTRIBUTE in vars(spec) and not _is_executing(name):
        earlier = vars(spec).pop(_PREVIOUS_SOURCE_ATTRIBUTE)
        if _reload_failed(name, getattr(spec, _SOURCE_ATTRIBUTE, b""), spec.origin or ""):
            setattr(spec, _SOURCE_ATTRIBUTE, earlier)
    return getattr(spec, _SOURCE_ATTRIBUTE, None)


def _is_executing(name: str) -> bool:
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    return any(
        one.f_locals is vars(sys.modules[name])
        for one in frames
        if one.f_code.co_name == "<module>"
    )


def _start_time() -> float:
    ticks = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[19])
    age = time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")
    return time.time() - age


def _matches_file(name: str, spec: ModuleSpec) -> bool:
    """Whether a loaded module appears to match the current contents of its file."""
    path = spec.origin or ""
    with suppress(OSError), open(importlib.util.cache_from_source(path), "rb") as cached:
        head = cached.read(16)
        stat = os.stat(path)
        expected = int(stat.st_mtime).to_bytes(4, "little") + stat.st_size.to_bytes(4, "little")
        is_other = head[4:5] == b"\0" and head[8:] != expected and not sys.dont_write_bytecode
        if is_other and not _autoreloaded([name]):
            return False
    code_objects = _compile_code_objects(getattr(spec, _SOURCE_ATTRIBUTE), path)
    return bool(code_objects) and {*map(bytecode_digest, _loaded_codes(name, path))} <= {
        *map(bytecode_digest, code_objects)
    }


def _reload_failed(name: str, text: bytes, path: str) -> bool:
    """Whether a reload failed, so that the loaded functions do not match the source `text`."""
    code_objects = _compile_code_objects(text, path)
    names = {one.co_qualname for one in code_objects}
    texts = {*map(bytecode_digest, code_objects)}
    # Ignore functions that were removed from the source: a reload does not delete them.
    loaded = [one for one in _loaded_codes(name, path) if one.co_qualname in names]
    return not code_objects or any(bytecode_digest(one) not in texts for one in loaded)


def _compile_code_objects(text: bytes, path: str) -> list[CodeType]:
    """All code objects in a module's source. Empty if it does not compile."""
    try:
        return _script.code_objects(compile(text, path, "exec", dont_inherit=True))
    except (SyntaxError, ValueError):
        return []


def _loaded_codes(name: str, path: str) -> list[CodeType]:
    """The code objects of the functions and methods that a loaded module defines."""
    named = list(vars(sys.modules[name]).items())
    named += [one for _, cls in named if isinstance(cls, type) for one in vars(cls).items()]
    code_objects = [(key, one.__code__) for key, one in named if type(one) is FunctionType]
    return [code for key, code in code_objects if code.co_filename == path and code.co_name == key]


def _autoreloaded(names: Iterable[str]) -> dict[str, float]:
    """The mtimes of the modules that IPython's `%autoreload` has patched in place."""
    if AUTORELOAD in sys.modules:
        with suppress(AttributeError, KeyError):
            shell = sys.modules["IPython"].get_ipython()
            reloader = shell.magics_manager.registry["AutoreloadMagics"]._reloader
            times = {name: reloader.modules_mtimes.get(name) for name in names}
            return {
                name: at for name, at in times.items() if at and at not in reloader.failed.values()
            }
    return {}


class Sources:
    """Collects the source of the program's own modules as they are imported and reloaded.

    `is_remote`: tasks may run on other machines. Modules that the program has not imported are then
    collected too, because a task may import them.
    """

    def __init__(self, is_remote: bool) -> None:
        self.files: Files = {}
        #: Counts the changes of modules that executors may have imported.
        self.generation = 0
        self._is_remote = is_remote
        self._seen: dict[str, object] = {}
        self._user_modules: dict[str, ModuleSpec | None] = {}
        #: The mtime that `%autoreload` reported for each module when we read its source.
        self._mtimes: dict[str, float] = {}
        self._excluded_packages = {"allhands"}
        self._scanned_directories: set[str] = set()
        #: The unimported modules that may hold credentials: their paths, and the word that matched
        #: `SECRET_MODULE_PATTERN`.
        self._secrets: dict[str, tuple[str, bytes]] = {}
        self._bytes_left = UNIMPORTED_BYTES_MAX
        self._entries_left = SCANNED_ENTRIES_MAX

    def is_stale(self) -> bool:
        """Whether a module was reloaded. This is quick enough for each call."""
        for name, spec in self._user_modules.items():
            if spec_of(name) is not spec:
                return True
        return AUTORELOAD in sys.modules and bool(self._reloaded())

    def last_autoreload_mtime(self) -> float:
        """Return the newest mtime that IPython's `%autoreload` has seen in compiled packages.

        These are the program's own packages that contain extension modules. A change in the
        returned time means that one of them was reloaded.
        """
        if AUTORELOAD not in sys.modules or len(self._excluded_packages) == 1:
            return 0
        names = [
            name for name in list(sys.modules) if name.partition(".")[0] in self._excluded_packages
        ]
        return max(_autoreloaded(names).values(), default=0)

    def update(self) -> bool:
        """Pick up new imports and reloads. Returns whether `files` changed."""
        before = dict(self.files)
        modules = dict(sys.modules)
        names = self._reloaded()
        names += sorted(name for name, one in modules.items() if self._seen.get(name) != id(one))
        self._seen = {name: id(one) for name, one in modules.items()}
        if self._is_remote:
            for directory in map(os.path.realpath, sys.path):
                if directory not in self._scanned_directories and not is_installed(f"{directory}/"):
                    self._add_unimported(directory, "")
        for name in names:
            self._add_imported(name)
        if self._secrets:
            self._add_mentioned_secrets()
        return before != self.files

    def unsent_secrets(self) -> list[str]:
        """Return the paths of the modules that may hold credentials, and that tasks do not need."""
        return [path for name, (path, _) in self._secrets.items() if name not in self.files]

    def _reloaded(self) -> list[str]:
        names = [name for name, spec in self._user_modules.items() if spec_of(name) is not spec]
        patched = _autoreloaded(self._mtimes)
        return names + [name for name in patched if patched[name] > self._mtimes[name]]

    def _add_imported(self, name: str) -> None:
        spec = spec_of(name)
        if name in self._user_modules:
            self._user_modules[name] = spec
        if name in ("__main__", "__mp_main__") or name.partition(".")[0] in self._excluded_packages:
            return
        if spec is None or spec.name != name:
            return
        if not is_user_module(spec):
            self.files.pop(name, None)
            return
        path = spec.origin or ""
        self._user_modules[name] = spec
        with suppress(OSError):
            changed = os.stat(path).st_mtime
            reloaded_mtime = self._mtimes[name] = _autoreloaded([name]).get(name, 0)
            if reloaded_mtime == changed:
                note_import(spec)
        text = module_source(name, spec)
        was_edited = text is None and hasattr(spec, _SOURCE_ATTRIBUTE)
        if was_edited or ("." not in name and not _is_importable(spec)):
            # A module loaded by its path, such as an Airflow DAG, is pickled by value like
            # `__main__`.
            cloudpickle.register_pickle_by_value(sys.modules[name])
            text = (
                _EDITED_MODULE_STUB.format(path=ascii(path)[1:-1]).encode() if was_edited else None
            )
        if text is not None:
            if self.files.get(name, (path, text)) != (path, text):
                self.generation += 1
            self.files[name] = path, text
            directory = os.path.dirname(path)
            if (
                self._is_remote
                and spec.submodule_search_locations
                and directory not in self._scanned_directories
            ):
                self._add_unimported(directory, f"{name}.")

    def _add_unimported(self, directory: str, prefix: str) -> None:
        """Add a directory's other modules: a task may import one that the program has not."""
        self._scanned_directories.add(directory)
        for name, path in self._modules(directory, prefix):
            with suppress(OSError):
                if path.endswith(".so"):
                    # A package with extension modules is sent with the environment or `files`, not
                    # as source.
                    self._excluded_packages.add(name.partition(".")[0])
                elif secret := SECRET_MODULE_PATTERN.search(name):
                    self._secrets[name] = path, secret[1].encode()
                else:
                    self._add_file(name, path)
        for name in [
            name for name in self.files if name.partition(".")[0] in self._excluded_packages
        ]:
            del self.files[name]

    def _add_file(self, name: str, path: str) -> None:
        if name not in self.files and os.stat(path).st_size <= self._bytes_left:
            self.files[name] = path, Path(path).read_bytes()
            self._bytes_left -= len(self.files[name][1])

    def _add_mentioned_secrets(self) -> None:
        """Add files like `secrets.py` to the sources for workers, but only if tasks may need them.

        A module that may hold credentials, and has not been imported, is sent only if its name
        appears in the program's source. A notebook has no source file to search, so it always sends
        such modules.
        """
        script = _script_text()
        for name, (path, word) in self._secrets.items():
            texts = (text for _, text in self.files.values())
            is_mentioned = script is None or word in script or any(word in one for one in texts)
            if not is_mentioned:
                withheld[name] = path
            elif name.partition(".")[0] not in self._excluded_packages:
                with suppress(OSError):
                    self._add_file(name, path)

    def _modules(self, root: str, prefix: str) -> Iterator[tuple[str, str]]:
        """Yield (name, path) for each module under `root`. Regular packages come first."""
        directories = deque([(root, prefix, True)])
        while directories:
            directory, prefix, is_package = directories.popleft()
            for entry in self._entries(directory, is_package):
                stem, suffix = os.path.splitext(entry.name)
                if suffix == ".so" and is_package:
                    yield prefix + stem, entry.path
                elif not stem.isidentifier() or stem in ("__init__", "__pycache__"):
                    continue
                elif suffix == ".py" and (prefix or _import_resolves_to(stem, entry.path)):
                    yield prefix + stem, entry.path
                elif (
                    not suffix
                    and os.path.isdir(entry)
                    and (prefix or _import_resolves_to(stem, entry.path))
                ):
                    first = os.path.join(entry, "__init__.py")
                    if os.path.isfile(first):
                        yield prefix + stem, first
                        self._scanned_directories.add(entry.path)
                        directories.appendleft((entry.path, f"{prefix}{stem}.", is_package))
                    elif not entry.is_symlink() and not _is_environment(entry.path):
                        directories.append((entry.path, f"{prefix}{stem}.", False))

    def _entries(self, directory: str, is_package: bool) -> list[os.DirEntry[str]]:
        entries: list[os.DirEntry[str]] = []
        with suppress(OSError), os.scandir(directory) as listing:
            for entry in listing:
                if not is_package and (self._entries_left <= 0 or len(entries) >= 1000):
                    break
                if not is_package:
                    self._entries_left -= 1
                entries.append(entry)
        return sorted(entries, key=lambda entry: entry.name)


def _import_resolves_to(name: str, path: str) -> bool:
    """Whether `import name` would find this file or directory."""
    spec = PathFinder.find_spec(name)
    places = [*(spec.submodule_search_locations or [spec.origin or ""])] if spec else []
    return os.path.realpath(path) in map(os.path.realpath, places)


def _is_environment(directory: str) -> bool:
    return any(os.path.exists(f"{directory}/{mark}") for mark in ("pyvenv.cfg", "conda-meta"))


def spec_of(name: str) -> ModuleSpec | None:
    try:
        # A lazy module would be loaded by `getattr`.
        spec: Any = object.__getattribute__(sys.modules.get(name), "__spec__")
    except AttributeError:
        return None
    return spec if isinstance(spec, ModuleSpec) else None


def is_user_module(spec: ModuleSpec) -> bool:
    path = spec.origin or ""
    return path.endswith(".py") and not is_installed(path)


_STDLIB_PREFIX = os.path.dirname(os.__file__) + "/"


def is_installed(path: str) -> bool:
    return path.startswith(_STDLIB_PREFIX) or "/site-packages/" in path or "/dist-packages/" in path


def _is_importable(spec: ModuleSpec) -> bool:
    finders = (finder for finder in sys.meta_path if hasattr(finder, "find_spec"))
    found = (finder.find_spec(spec.name, None) for finder in finders)
    return any(other and other.origin == spec.origin for other in found)
