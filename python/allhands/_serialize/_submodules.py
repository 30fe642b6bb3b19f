"""Pickles functions as cloudpickle does, but finds the submodules that they use faster.

A function that uses `xml.dom` after `import xml.dom` needs that submodule on the worker too. To
find such submodules, cloudpickle scans all of `sys.modules`, which can take longer than the rest of
a `submit`.
"""

import sys
from collections.abc import Iterable
from types import CodeType, FunctionType, ModuleType
from typing import Any

from cloudpickle import cloudpickle


def submodules(code: CodeType, used: Iterable[object]) -> list[ModuleType]:
    """Return the imported submodules of the packages in `used` that `code` can name."""
    packages = [
        one.__name__
        for one in used
        if isinstance(one, ModuleType) and getattr(one, "__package__", None)
    ]
    found: list[ModuleType] = []
    while packages:
        names = [f"{package}.{name}" for package in packages for name in code.co_names]
        imported = {name: one for name in names if (one := sys.modules.get(name)) is not None}
        found += imported.values()
        packages = list(imported)
    return found


# A copy of cloudpickle's function that calls our `submodules`. Patching the original would affect
# other users of cloudpickle.
_state_of = FunctionType(
    cloudpickle._function_getstate.__code__,
    vars(cloudpickle) | {"_find_imported_submodules": submodules},
)


def reduce(pickler: Any, function: FunctionType) -> Any:
    args = pickler._function_getnewargs(function)
    state = _state_of(function)
    return cloudpickle._make_function, args, state, None, None, cloudpickle._function_setstate
