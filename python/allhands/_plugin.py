"""Makes the backend known to joblib, whichever of the two is imported first.

joblib has no entry points. To import it here would cost every executor the import of NumPy.
"""

import importlib
import sys
from contextlib import AbstractContextManager
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any


def joblib(n_jobs: int | None = -1, **config: Any) -> AbstractContextManager[Any]:
    """Within `with allhands.joblib():` joblib's `Parallel` runs on the cluster.

    The arguments are those of `joblib.parallel_config`. Calls that name no `n_jobs` use all slots.
    """
    from joblib import parallel_config

    context: AbstractContextManager[Any] = parallel_config("allhands", n_jobs=n_jobs, **config)
    return context


def register() -> None:
    if "joblib" in sys.modules:
        importlib.import_module("allhands._joblib")
    else:
        sys.meta_path.insert(0, _AfterJoblib())


class _AfterJoblib:
    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if name != "joblib":
            return None
        others = sys.meta_path[sys.meta_path.index(self) + 1 :]
        found = (one.find_spec(name, path) for one in others if hasattr(one, "find_spec"))
        spec = next(filter(None, found), None)
        if spec is not None and spec.loader is not None:
            execute = spec.loader.exec_module

            def exec_module(module: ModuleType) -> None:
                execute(module)
                if module.__name__ == name:
                    register()

            spec.loader.exec_module = exec_module  # type: ignore[method-assign]
        return spec
