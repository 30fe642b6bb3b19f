"""Computes the name, version and key under which the cluster caches a call's result."""

import functools
import hashlib
import inspect
import math
import warnings
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from allhands import _native
from allhands._shipping import _launcher
from allhands._shipping._bytecode import bytecode_digest, code_metadata_digest
from allhands._shipping._sources import is_edited
from allhands._submit import _session
from allhands._submit._calls import name_of, native_function
from allhands._wrapper import parameters, source_of

if TYPE_CHECKING:
    from allhands._caching._hashing import Key

#: The version of the cache format, which is hashed into every key. Changing it would invalidate all
#: cached results.
CACHE_FORMAT_VERSION = "0.1.0"

results_of = functools.cache(_native.Results)


class WrongCallError(TypeError, ValueError):
    """The arguments do not match the signature. It is also a `ValueError`, as in joblib."""


class Caching:
    """The name and version under which a function's results are cached.

    The version is by default a hash of the source. It is computed in the process that defines the
    function, because workers may lack the source.

    `form` names the decorator: "memory" for `Memory.cache`, or "task" for `@task`. It is part of
    the version, so the two decorators never read each other's results.
    """

    def __init__(
        self,
        form: str,
        function: Callable[..., Any],
        ignored: Sequence[str],
        version: object = None,
        max_age: float | None = None,
    ) -> None:
        self.name = name_of(function)
        module = getattr(function, "__module__", None)
        if module == "__main__":
            self.name = f"{_launcher.name().removesuffix('.py')}.{self.name}"
        self._ignored = ignored
        self._by_code = version is None
        if version is None:
            version = "" if is_edited(module) else source_of(function)
        declared = str(version)
        # Source text does not identify a lambda, because one line may contain several lambdas.
        self._described = (
            _code_digests(function) if declared and "<lambda>" not in self.name else None
        )
        # The Python version is hashed too, because a pickled result may contain bytecode.
        digest = hashlib.sha256(
            ascii((_launcher.PYTHON, CACHE_FORMAT_VERSION, form, declared)).encode()
        ).digest()
        max_age_ms = None if max_age in (None, math.inf) else math.ceil(max_age * 1000)
        self._version = int.from_bytes(digest[:16]), max_age_ms
        self.expires = max_age_ms is not None

    def function(self, namespace: str) -> _native.Function:
        return native_function(self.name, (namespace, *self._version) if is_usable() else None)

    def key(self, function: Callable[..., Any], args: Any, kwargs: Any) -> "Key":
        from allhands._caching._hashing import Key

        is_source_hashed = self._described is not None and self._described == _code_digests(
            function
        )
        key_arguments = self.key_arguments(function, args, kwargs)
        return Key(
            function, key_arguments, by_code=self._by_code, is_source_hashed=is_source_hashed
        )

    def key_arguments(self, function: Callable[..., Any], args: Any, kwargs: Any) -> dict[str, Any]:
        """Return the arguments that are part of the cache key, by parameter name."""
        try:
            bound = parameters(function).bind(*args, **kwargs)
        except TypeError as error:
            fault = "Too many" if str(error).startswith("too many") else "Wrong"
            raise WrongCallError(f"{fault} arguments for {self.name}: {error}") from None
        bound.apply_defaults()
        return {name: one for name, one in bound.arguments.items() if name not in self._ignored}


def _code_digests(function: Callable[..., Any]) -> tuple[str, str] | None:
    if not inspect.isfunction(function):
        return None
    return bytecode_digest(function.__code__), code_metadata_digest(function.__code__)


def is_usable() -> bool:
    """Whether the current thread can use the result cache."""
    if _session.entered is not None:
        return _session.in_task()
    session = _session.session()
    session.has_cached = True
    if _session.parent_opened_cache and session.is_embedded:
        warnings.warn(
            "results are not cached: this process was forked after its parent opened the cache. "
            "Use the start method 'spawn', or a cluster",
            RuntimeWarning,
            stacklevel=2,
        )
        return False
    return True
