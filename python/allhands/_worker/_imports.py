"""Follows the imports of this process.

What they read is recorded. A worker is told of them, so that a first call does not count as slow.
And the program's settings for a library wait until it is imported, so that they cannot change what
its import does.
"""

import importlib
import os
import sys
from collections.abc import Callable
from typing import Any

from allhands import _native, _reads

#: These run before and after each import that is not part of another.
before_imports: list[Callable[[], None]] = []
after_imports: list[Callable[[], None]] = []

_waiting: dict[str, list[Callable[[Any], None]]] = {}
_held_locks = set[object]()

#: The process whose imports the worker is told of. A template has none, nor has a task's child.
executor = 0


def is_importing() -> bool:
    return bool(_held_locks)


def current_package() -> str:
    """For `before_imports` and `after_imports`: the top-level package that is being imported."""
    lock: Any = next(iter(_held_locks.copy()))
    return str(lock._name).partition(".")[0]


def when_imported(name: str, callback: Callable[[Any], None]) -> None:
    """Call `callback` with the module `name`: now, or at the end of its import."""
    _waiting.setdefault(name, []).append(callback)
    _call_if_imported(name)


def _call_if_imported(name: str) -> None:
    module = sys.modules.get(name) if name in _waiting else None
    if module is not None and not getattr(module.__spec__, "_initializing", False):
        for callback in _waiting.pop(name, ()):
            callback(module)


def watch() -> None:
    """Follow the lock that Python holds around each import. No frame is added to tracebacks."""
    bootstrap: Any = vars(importlib)["_bootstrap"]
    original: Any = getattr(bootstrap, "_ModuleLockManager", object)

    def report(callbacks: list[Callable[[], None]]) -> None:
        # A callback may import too. That is part of this import, as long as its lock is listed.
        if len(_held_locks) == 1:
            for callback in callbacks:
                callback()

    def tell_worker() -> None:
        if os.getpid() == executor:
            _native.set_importing(is_importing())

    class ReportingLockManager(original):  # type: ignore[misc]
        def __enter__(self) -> None:
            super().__enter__()
            _held_locks.add(self)
            _reads.begin_import(self, self._name)
            tell_worker()
            report(before_imports)

        def __exit__(self, *exception: object) -> None:
            super().__exit__(*exception)
            try:
                _call_if_imported(self._name)
                report(after_imports)
            finally:
                _held_locks.discard(self)
                _reads.end_import(self)
                tell_worker()

    bootstrap._ModuleLockManager = ReportingLockManager
