"""An import hook that records the source of modules and registers the joblib backend.

The backend is registered when the program imports joblib. joblib cannot discover plugins itself,
and importing it here would load NumPy in every process that runs tasks.
"""

import importlib
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from allhands._shipping import _sources


def joblib(n_jobs: int | None = -1, **config: Any) -> AbstractContextManager[Any]:
    """Make joblib's own `Parallel` run on the cluster, inside a `with` block.

    Use it for libraries that call joblib, such as scikit-learn. Once allhands is imported, you can
    also pass `backend="allhands"` to joblib's `Parallel`. In a task, that `Parallel` computes all
    results before its generator yields the first.

    Parameters
    ----------
    n_jobs : int or None
        The default for each `Parallel` that sets none. -1 uses all slots.
    **config
        The arguments of `joblib.parallel_config`; `initializer` and `initargs`; and the policy
        options of `allhands.task`, such as `resources`, `retries` and `timeout`. An unknown
        option is ignored with a warning. With `replace_loky=True`, code that asks for
        `backend="loky"` runs on the cluster too. Otherwise it stays here, with a warning.

    Returns
    -------
    context manager
        Restores joblib's previous configuration on exit.

    Examples
    --------
    >>> import allhands
    >>> from joblib import Parallel, delayed
    >>> with allhands.joblib():
    ...     Parallel()(delayed(pow)(2, n) for n in range(4))
    [1, 2, 4, 8]
    """
    from allhands._joblib_block import Block

    context: AbstractContextManager[Any] = Block(n_jobs=n_jobs, **config)
    return context


#: The numbers of imports and of reloads since allhands was imported. A reload counts as both.
imports = reloads = 0

_waiting_for_joblib: list[Callable[[], object]] = []


def install() -> None:
    sys.meta_path.insert(0, _ImportHook())
    _sources.note_imported()
    when_joblib_is_imported(partial(importlib.import_module, "allhands._joblib"))


def when_joblib_is_imported(callback: Callable[[], object]) -> None:
    if "joblib" in sys.modules:
        callback()
    else:
        _waiting_for_joblib.append(callback)


def other_finders() -> list[Any]:
    """The import system's finders without our hook, which takes each search for an import."""
    return [one for one in sys.meta_path if type(one) is not _ImportHook]


class _ImportHook:
    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        global imports, reloads
        others = sys.meta_path[sys.meta_path.index(self) + 1 :]
        found = (one.find_spec(name, path, target) for one in others if hasattr(one, "find_spec"))
        spec = next(filter(None, found), None)
        if spec is None or spec.loader is None:
            return spec
        imports += 1
        _sources.note_import(spec)
        if target is not None:
            reloads += 1
            _sources.note_reload(spec)
        if name == "joblib":
            execute = spec.loader.exec_module

            def exec_module(module: ModuleType) -> None:
                execute(module)
                while module.__name__ == name and _waiting_for_joblib:
                    _waiting_for_joblib.pop(0)()

            spec.loader.exec_module = exec_module  # type: ignore[method-assign]
        return spec
