"""Finds a module without importing it, and tells the program's own code from installed code.

A key must not depend on which modules its process happens to have imported.
"""

import enum
import functools
import os
import sys
from contextlib import suppress
from importlib.machinery import ModuleSpec
from typing import NamedTuple

from allhands import _plugin
from allhands._serialize import _script
from allhands._shipping import _environment, _importer, _sources


class Kind(enum.Enum):
    #: It has no file of its own in tasks, which get its globals from the program.
    SCRIPT = enum.auto()
    OWN = enum.auto()
    INSTALLED = enum.auto()
    #: The standard library, and allhands.
    STANDARD = enum.auto()
    MISSING = enum.auto()


class Module(NamedTuple):
    name: str
    kind: Kind
    spec: ModuleSpec | None = None

    def directories(self) -> list[str]:
        """Where its submodules are."""
        # A namespace package asks its parent, which may not be imported.
        with suppress(KeyError):
            return list((self.spec and self.spec.submodule_search_locations) or ())
        return []

    def file(self) -> str | None:
        return self.spec.origin if self.spec and self.spec.has_location else None

    def is_loaded(self) -> bool:
        return self.name in sys.modules

    def text(self) -> bytes | None:
        """The contents of its file, as this process runs them. None if they are no longer known."""
        if self.spec is None or (file := self.file()) is None:
            return b""
        if (sent := _importer.sent_text(self.spec)) is not None:
            return sent
        if self.is_loaded() and _sources.is_user_module(self.spec):
            return _sources.module_source(self.name, self.spec)
        with suppress(OSError), open(file, "rb") as opened:
            return opened.read()
        return None


_STANDARD_DIRECTORY = os.path.dirname(os.__file__) + "/"

#: The imported modules that were looked at. Each is valid as long as it has the same spec.
_loaded: dict[str, Module] = {}


def find(name: str) -> Module:
    if _script.namespace(name) is not None:
        return Module(name, Kind.SCRIPT)
    if name.partition(".")[0] == "allhands":
        return Module(name, Kind.STANDARD)

    if (spec := _sources.spec_of(name)) is not None:
        known = _loaded.get(name)
        if known is None or known.spec is not spec:
            known = _loaded[name] = _classified(name, spec)
        return known

    # Packages make such modules by hand, as in `torch.ops`.
    if "." in name and (parent := find(name.rpartition(".")[0])).kind in LIBRARY_KINDS:
        return Module(name, parent.kind)
    if name in sys.modules:
        return Module(name, Kind.STANDARD if name in sys.stdlib_module_names else Kind.MISSING)

    spec = _search(name)
    return Module(name, Kind.MISSING) if spec is None else _classified(name, spec)


LIBRARY_KINDS = Kind.INSTALLED, Kind.STANDARD


def package_directories() -> tuple[str, ...]:
    """The entries of `sys.path` into which packages were installed."""
    return _package_directories(tuple(map(str, sys.path)))


@functools.lru_cache(maxsize=1)
def _package_directories(_path: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(_environment.package_directories())


def is_installed(path: str) -> bool:
    inside = (path.startswith(f"{directory}/") for directory in package_directories())
    return _sources.is_installed(path) or any(inside)


def _search(name: str) -> ModuleSpec | None:
    parent, _, last = name.rpartition(".")
    directories = find(parent).directories() if parent else None
    if directories == [] or not last.isidentifier():
        return None

    for finder in _plugin.other_finders():
        try:
            if spec := finder.find_spec(name, directories):
                return _with_listed_directories(spec)
        except KeyError:
            # Python cannot describe a namespace package whose parent is not imported.
            spec = ModuleSpec(name, None, is_package=True)
            spec.submodule_search_locations = [f"{one}/{last}" for one in directories or ()]
            return spec
        except Exception:
            continue
    return None


def _with_listed_directories(spec: ModuleSpec) -> ModuleSpec:
    if spec.submodule_search_locations is not None:
        spec.submodule_search_locations = list(spec.submodule_search_locations)
    return spec


def _classified(name: str, spec: ModuleSpec) -> Module:
    module = Module(name, Kind.OWN, spec)
    file = module.file()
    paths = [file] if file else [f"{directory}/" for directory in module.directories()]

    if not paths:
        top = name.partition(".")[0]
        is_standard = spec.origin in ("built-in", "frozen") or top in sys.stdlib_module_names
        return module._replace(kind=Kind.STANDARD if is_standard else Kind.INSTALLED)
    if all(map(_is_standard, paths)):
        return module._replace(kind=Kind.STANDARD)
    return module._replace(kind=Kind.INSTALLED) if all(map(is_installed, paths)) else module


def _is_standard(path: str) -> bool:
    is_inside = path.startswith(_STANDARD_DIRECTORY) and "-packages/" not in path
    return is_inside or "/lib-dynload/" in path
