"""Tells the worker while this process imports, so that its first call does not count as slow."""

import importlib
import os
from typing import Any

from allhands import _native


def watch() -> None:
    """Follow the lock that Python holds around each import. No frame is added to tracebacks."""
    bootstrap: Any = vars(importlib)["_bootstrap"]
    original: Any = getattr(bootstrap, "_ModuleLockManager", object)
    held = set[object]()
    executor = os.getpid()

    def report() -> None:
        if os.getpid() == executor:
            _native.set_importing(bool(held))

    class ReportingLockManager(original):  # type: ignore[misc]
        def __enter__(self) -> None:
            super().__enter__()
            held.add(self)
            report()

        def __exit__(self, *exception: object) -> None:
            super().__exit__(*exception)
            held.discard(self)
            report()

    bootstrap._ModuleLockManager = ReportingLockManager
