"""Under which name, version and key the cluster's cache has the result of a call."""

import hashlib
import inspect
import math
import warnings
from collections.abc import Callable, Sequence
from typing import Any

from allhands import _launcher, _native, _session
from allhands._calls import name_of, named
from allhands._wrapper import parameters, source_of


class Caching:
    """Made where the function is defined: an executor may not have its source.

    Results of different `form` are kept apart.
    """

    def __init__(
        self,
        form: str,
        function: Callable[..., Any],
        namespace: str,
        ignored: Sequence[str],
        version: object = None,
        max_age: float | None = None,
    ) -> None:
        self.name, self.namespace = name_of(function), namespace
        if getattr(function, "__module__", None) == "__main__":
            self.name = f"{_launcher.name().removesuffix('.py')}.{self.name}"
        self._ignored, self._by_code = ignored, version is None
        said = source_of(function) if version is None else str(version)
        # A result may hold bytecode, and names functions of this package.
        digest = hashlib.sha256(
            ascii((_launcher.PYTHON, _native.VERSION, form, said)).encode()
        ).digest()
        max_age_ms = None if max_age in (None, math.inf) else math.ceil(max_age * 1000)
        self._cache = namespace, int.from_bytes(digest[:16]), max_age_ms

    def function(self) -> _native.Function:
        return named(self.name, self._cache if is_usable() else None)

    def key(self, function: Callable[..., Any], args: Any, kwargs: Any) -> str:
        from allhands._hashing import closure, digest

        bound = parameters(function).bind(*args, **kwargs)
        bound.apply_defaults()
        counted = {
            name: value for name, value in bound.arguments.items() if name not in self._ignored
        }
        # What a closure, a partial or a method holds is an argument too.
        if self._by_code or not inspect.isfunction(function):
            return digest((counted, function))
        return digest((counted, closure(function, (function,))))


def is_usable() -> bool:
    if _session.in_task():
        return True
    session = _session.session()
    session.has_cached = True
    if _session.cache_is_parents and session.is_embedded:
        warnings.warn(
            "results are not cached: this process is a fork of one that has opened the cache. "
            "Start it with 'spawn', or use a cluster",
            RuntimeWarning,
            stacklevel=2,
        )
        return False
    return True
