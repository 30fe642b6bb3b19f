"""Follows names through the source of the program's own modules, down to the installed packages.

The objects of this process do not tell everything. A module may have had side effects, a function
may import one that is not loaded yet, and a worker runs the source, whatever the program assigns.
"""

import builtins
import functools
import hashlib
import os
import pkgutil
import sys
from typing import Literal, NamedTuple, TypeAlias

from allhands import _plugin
from allhands._caching import _modules, _packages
from allhands._caching._code import Facts, Path
from allhands._caching._modules import Kind, Module
from allhands._caching._outline import Outline, outline_of
from allhands._native import modified_at
from allhands._submit import _session

#: Where to start: (what the code does, a module's name, a path from there).
#:
#: * "imports": it runs the module, and the submodules along the path.
#: * "uses": it has an object that the module defines.
#: * "will use": it takes such an object from the module only when it runs.
#: * "imports any": it computes the name of a module.
Start: TypeAlias = tuple[Literal["imports", "uses", "will use", "imports any"], str, Path]

#: `from .main import main` makes a path longer each time that it is followed.
PATH_NAMES_MAX = 10

#: Stands for the source of a module that was edited before we could read it.
_UNKNOWN_TEXT = os.urandom(16)


class Reached(NamedTuple):
    #: A digest for each definition, module and package, under its label (see `_graph.py`).
    parts: dict[str, bytes]
    #: The identifiers and string constants of that code.
    words: frozenset[str]
    #: The globals that were reached from "will use". The program may have changed them.
    later_globals: list[tuple[str, Outline, str]]
    #: The files that were read and may still be edited before their import, with their times.
    unloaded_files: dict[str, int]


def reached_from(starts: frozenset[Start]) -> Reached:
    process = _plugin.imports, id(_session.entered), _packages.stamp(), tuple(sys.path)
    reached = _reached_from(starts, process)
    if any(modified_at(file) != time for file, time in reached.unloaded_files.items()):
        _reached_from.cache_clear()
        return _reached_from(starts, process)
    return reached


@functools.lru_cache(maxsize=256)
def _reached_from(starts: frozenset[Start], _process: object) -> Reached:
    return _Search(starts).finish()


def starts_of(facts: Facts, package: str, is_later: bool) -> list[Start]:
    """What the imports in a piece of code lead to."""
    imported = [one.absolute(package) for one in facts.imports]
    starts: list[Start] = [("imports", path[0], path[1:]) for path in imported if path]
    for path in filter(None, facts.imported_paths(package)):
        starts.append(("will use" if is_later else "uses", path[0], path[1:]))
    if facts.imports_any_module:
        starts.append(("imports any", "", ()))
    return starts


class _Search:
    def __init__(self, starts: frozenset[Start]) -> None:
        self._todo = list(starts)
        self._find = functools.cache(_modules.find)
        self._outlines: dict[str, Outline | None] = {}
        self._parts: dict[str, bytes] = {}
        self._words: set[str] = set()
        self._later_globals: dict[tuple[str, str], Outline] = {}
        self._unloaded_files: dict[str, int] = {}
        self._installed: set[str] = set()
        self._imports_any = False

    def finish(self) -> Reached:
        seen: set[Start] = set()
        while self._todo:
            how, name, path = start = self._todo.pop()
            if start in seen or len(path) > PATH_NAMES_MAX:
                continue
            seen.add(start)

            if how == "imports any":
                self._import_any()
            elif how == "imports":
                self._import(self._find(name), path)
            else:
                self._use(self._find(name), path, is_later=how == "will use")

        versions = _packages.versions(self._installed) if self._installed else {}
        versions |= _packages.versions(None) if self._imports_any else {}
        parts = self._parts | {f"package {name}": digest for name, digest in versions.items()}
        later = [(at[0], self._later_globals[at], at[1]) for at in sorted(self._later_globals)]
        return Reached(parts, frozenset(self._words), later, self._unloaded_files)

    def _import_any(self) -> None:
        self._imports_any = True
        directories = map(os.path.abspath, map(str, sys.path))
        own = [one for one in directories if not _modules.is_installed(f"{one}/")]
        self._todo += [("will use", one.name, ()) for one in pkgutil.iter_modules(own)]

    def _import(self, module: Module, path: Path) -> None:
        self._enter(module)
        if path and (inner := self._submodule(module, path[0])):
            self._todo.append(("imports", inner.name, path[1:]))

    def _enter(self, module: Module) -> Outline | None:
        """Count what importing `module` does. Returns its outline, if it is the program's own."""
        if module.kind is Kind.INSTALLED:
            self._installed.add(module.name.partition(".")[0])
        if module.kind is not Kind.OWN or module.name in self._outlines:
            return self._outlines.get(module.name)

        file = module.file()
        if file and not module.is_loaded():
            self._unloaded_files[file] = modified_at(file)
        if "." in module.name:
            self._todo.append(("imports", module.name.rpartition(".")[0], ()))

        # An extension module counts whole, and so does a file with a syntax error.
        text = module.text()
        is_source = text is not None and (file or ".py").endswith(".py")
        outline = self._outlines[module.name] = outline_of(text) if is_source else None
        if outline is None:
            whole = _UNKNOWN_TEXT if text is None else hashlib.sha256(text).digest()
            self._parts[f"module {module.name}"] = whole
        else:
            self._parts[f"module {module.name}"] = outline.effects.digest
            self._follow(module, outline.effects, is_later=False)
        return outline

    def _use(self, module: Module, path: Path, is_later: bool) -> None:
        if (outline := self._enter(module)) is None:
            return
        how: Literal["will use", "uses"] = "will use" if is_later else "uses"

        if not path:
            inner = [one.name for one in pkgutil.iter_modules(module.directories())]
            self._todo += [(how, module.name, (name,)) for name in outline.names + inner]
            return

        name, rest = path[0], path[1:]
        if facts := outline.definition(name):
            self._parts[f"text {module.name}.{name}"] = facts.digest
            self._follow(module, facts, is_later)
        if is_later and not name.startswith("__"):
            self._later_globals[module.name, name] = outline

        # The name may also come from elsewhere.
        package = _package_of(module)
        aliases = outline.effects.aliases
        targets = [one.absolute(package) + rest for one in aliases.get(name, ())]
        targets += [one.absolute(package) + path for one in aliases.get("*", ())]
        self._todo += [(how, target[0], target[1:]) for target in targets if target]

        if submodule := self._submodule(module, name):
            self._todo.append((how, submodule.name, rest))
        elif name not in outline.names and name != "__getattr__" and not hasattr(builtins, name):
            self._todo.append((how, module.name, ("__getattr__",)))

    def _follow(self, module: Module, facts: Facts, is_later: bool) -> None:
        how: Literal["will use", "uses"] = "will use" if is_later else "uses"
        self._words |= facts.words
        self._todo += starts_of(facts, _package_of(module), is_later)

        for name in facts.globals:
            self._todo += [
                (how, module.name, (name, *on)) for on in facts.attributes.get(name, [()])
            ]
        if facts.uses_any_global or "__subclasses__" in facts.words:
            self._todo.append((how, module.name, ()))

    def _submodule(self, module: Module, name: str) -> Module | None:
        if module.kind is not Kind.OWN or not module.directories():
            return None
        inner = self._find(f"{module.name}.{name}")
        return None if inner.kind is Kind.MISSING else inner


def _package_of(module: Module) -> str:
    return module.name if module.directories() else module.name.rpartition(".")[0]
