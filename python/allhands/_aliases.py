"""Lets the modules of subpackages keep their released names, such as `allhands._pickling`.

Stored pickles and cache keys contain the names of our modules, and the release before reads what
this one writes. So a module is loaded as `allhands._pickling`, whichever folder it is in, and
`allhands._serialize._pickling` is a second name of it. No two files may have the same name.
"""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from typing import Any

#: Each imports only those before it.
SUBPACKAGES = "_serialize", "_shipping", "_worker", "_submit", "_caching"


class _Aliases:
    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        is_alias = name.startswith("allhands._") and name.count(".") == 2
        return ModuleSpec(name, self) if is_alias else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> Any:
        module = import_module(f"allhands.{spec.name.rpartition('.')[2]}")
        spec.loader_state = module.__spec__
        return module

    def exec_module(self, module: Any) -> None:
        # importlib has replaced it with that of the alias.
        module.__spec__ = module.__spec__.loader_state


_folders = sys.modules["allhands"].__path__
_folders += [f"{_folders[0]}/{name}" for name in SUBPACKAGES]
sys.meta_path.insert(0, _Aliases())
