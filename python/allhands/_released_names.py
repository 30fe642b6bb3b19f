"""The names of our modules in stored pickles and in cache keys.

Both name a function or class by its module, and the first releases had no subpackages. Other
releases must read what this one stores, so `allhands._serialize._arrays` is `allhands._arrays`
there.
"""

import sys
from importlib import import_module
from types import FunctionType

#: The modules of subpackages with definitions that a result, or an object of the API, can name.
STORED_MODULES = {
    "_serialize": ("_arrays", "_pickling", "_tensors"),
    "_worker": ("_exceptions", "_output"),
    "_submit": ("_chunking", "_session"),
    "_caching": ("_cache",),
}


def apply() -> None:
    for subpackage, files in STORED_MODULES.items():
        for file in files:
            module = import_module(f"allhands.{subpackage}.{file}")
            released = f"allhands.{file}"
            sys.modules[released] = module
            for value in vars(module).values():
                if isinstance(value, FunctionType | type) and value.__module__ == module.__name__:
                    value.__module__ = released
