"""The program's own modules: finding them in the program, and importing them in an executor.

A module is the program's own if it is Python source that was not installed.
"""

import importlib.util
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType
from typing import TypeAlias

import cloudpickle

#: Path and text, by the name of the module.
Files: TypeAlias = dict[str, tuple[str, bytes]]

#: Of modules that the program has not imported: its folder may hold anything.
UNIMPORTED_BYTES_MAX = 16 << 20


class Sources:
    """Follows what the program imports. `travel`: executors do not have its files."""

    def __init__(self, travel: bool) -> None:
        self.files: Files = {}
        #: Counts the changes of modules that executors may have imported.
        self.generation = 0
        self._travel = travel
        self._seen: set[str] = {"__main__", "__mp_main__"}
        self._count = 0
        self._own: dict[str, ModuleSpec | None] = {}
        self._staying = {"allhands"}
        self._room = UNIMPORTED_BYTES_MAX
        script = getattr(sys.modules["__main__"], "__file__", None)
        folder = Path(os.path.realpath(script)).parent if script else Path(os.path.realpath("."))
        if (
            travel
            and not _is_installed(f"{folder}/")
            and str(folder) in map(os.path.realpath, sys.path)
        ):
            self._add_unimported(folder, "")

    def update(self) -> bool:
        """Look at what was imported or reloaded since; whether `files` have changed."""
        names = [name for name, spec in self._own.items() if _spec(name) is not spec]
        if self._count != len(sys.modules):
            self._count = len(sys.modules)
            names += sorted(sys.modules.keys() - self._seen)
            self._seen.update(names)
        if not names:
            return False
        before = dict(self.files)
        for name in names:
            self._add_imported(name)
        return before != self.files

    def _add_imported(self, name: str) -> None:
        spec = _spec(name)
        if name in self._own:
            self._own[name] = spec
        if spec is None or spec.name != name or name.partition(".")[0] in self._staying:
            return
        path = spec.origin or ""
        if not path.endswith(".py") or _is_installed(path):
            self.files.pop(name, None)
            return
        self._own[name] = spec
        if "." not in name and not _is_importable(spec):
            # It was loaded by its path, as Airflow loads a DAG. It is treated like `__main__`.
            cloudpickle.register_pickle_by_value(sys.modules[name])
            return
        with suppress(OSError):
            file = path, Path(path).read_bytes()
            is_new = name not in self.files
            self.generation += not is_new and self.files[name][1] != file[1]
            self.files[name] = file
            if self._travel and is_new and spec.submodule_search_locations:
                self._add_unimported(Path(path).parent, f"{name}.")

    def _add_unimported(self, folder: Path, prefix: str) -> None:
        """A task may import what the program has not."""
        for name, path in _modules(folder, prefix):
            with suppress(OSError):
                if path.suffix == ".so":
                    # A package with compiled parts has to be installed on workers.
                    self._staying.add(name.partition(".")[0])
                elif name not in self.files and path.stat().st_size <= self._room:
                    self.files[name] = str(path), path.read_bytes()
                    self._room -= len(self.files[name][1])
        for name in [name for name in self.files if name.partition(".")[0] in self._staying]:
            del self.files[name]


def _modules(folder: Path, prefix: str) -> Iterator[tuple[str, Path]]:
    with suppress(OSError):
        for path in sorted(folder.iterdir()):
            if path.suffix == ".so" or (path.suffix == ".py" and path.stem.isidentifier()):
                if path.stem != "__init__":
                    yield prefix + path.stem, path
            elif path.name.isidentifier() and os.path.isfile(path / "__init__.py"):
                yield prefix + path.name, path / "__init__.py"
                yield from _modules(path, f"{prefix}{path.name}.")


def _spec(name: str) -> ModuleSpec | None:
    # A lazy module would be loaded by `getattr`.
    with suppress(AttributeError):
        spec = object.__getattribute__(sys.modules.get(name), "__spec__")
        return spec if isinstance(spec, ModuleSpec) else None
    return None


def _is_installed(path: str) -> bool:
    library = os.path.dirname(os.__file__) + "/"
    return path.startswith(library) or "/site-packages/" in path or "/dist-packages/" in path


def _is_importable(spec: ModuleSpec) -> bool:
    finders = (finder for finder in sys.meta_path if hasattr(finder, "find_spec"))
    found = (finder.find_spec(spec.name, None) for finder in finders)
    return any(other and other.origin == spec.origin for other in found)


class Importer:
    """Imports modules that have travelled. They keep the paths that they have with the program."""

    def __init__(self) -> None:
        self.files: Files = {}
        sys.meta_path.insert(sys.meta_path.index(PathFinder), self)

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name in self.files:
            file, text = self.files[name]
            return importlib.util.spec_from_file_location(
                name, file, loader=_Loader(name, file, text)
            )
        if any(other.startswith(f"{name}.") for other in self.files):
            return PathFinder.find_spec(name, path) or ModuleSpec(name, None, is_package=True)
        return None


class _Loader(SourceFileLoader):
    def __init__(self, name: str, path: str, text: bytes) -> None:
        super().__init__(name, path)
        self._text = text

    def get_data(self, path: str) -> bytes:
        return self._text if path == self.path else super().get_data(path)

    def get_code(self, fullname: str) -> CodeType:
        """Never cached bytecode: this machine may have another file of that name."""
        return compile(self._text, self.path, "exec", dont_inherit=True)
