"""Lets the modules of subpackages keep their released names, such as `allhands._pickling`.

Stored pickles and cache keys contain the names of our modules, and the previous release must be
able to read what this one writes. So a module is loaded as `allhands._pickling`, whichever
subpackage it is in, and `allhands._serialize._pickling` is an alias. File names must therefore be
unique across subpackages.
"""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from typing import Any

#: A subpackage may import only the subpackages that precede it in this list.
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
        # importlib has replaced the module's spec with the alias's spec. Restore the original.
        module.__spec__ = module.__spec__.loader_state


_package_path = sys.modules["allhands"].__path__
_package_path += [f"{_package_path[0]}/{name}" for name in SUBPACKAGES]
sys.meta_path.insert(0, _Aliases())
