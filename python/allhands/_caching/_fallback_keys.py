"""The keys under which releases up to 0.1.5 have cached results, for `ALLHANDS_RESUME=any-build`.

Those keys covered little of the code, so the results are used only on request. Arguments are not
stored, so no migration can compute the new keys: a call that misses looks under its old ones. Only
this module uses `_released_*.py`, which hash as those releases did and must not change.

Older releases differ from 0.1.5 in three ways:

* 0.1.0 hashed less of a call (`Key.legacy_digest`).
* 0.1.0 named a `Memory` by its path as it was written, and had no marker in its directory.
* Embedded clusters up to 0.1.2 left the output paths out.
"""

import functools
import hashlib
import inspect
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from allhands._folders import Place
from allhands._native import RunFiles
from allhands._shipping import _launcher
from allhands._shipping._bytecode import bytecode_digest, code_metadata_digest
from allhands._shipping._sources import is_edited
from allhands._submit import _session
from allhands._submit._calls import Call, name_of
from allhands._submit._context import own_variables
from allhands._wrapper import source_of

if TYPE_CHECKING:
    from allhands._caching._cache import Caching
    from allhands._caching._released_calls import Key
    from allhands._caching._released_runs import CallHasher
    from allhands._caching._resume import Settings


def version_of(
    form: str, function: Callable[..., Any], version: object
) -> tuple[int, tuple[str, str] | None]:
    """Return a function's old version, and the digests of the bytecode that it stands for."""
    # `Memory` had no `version`.
    if version is None or form == "memory":
        version = "" if is_edited(getattr(function, "__module__", None)) else source_of(function)
    declared = str(version)
    digest = hashlib.sha256(ascii((_launcher.PYTHON, "0.1.0", form, declared)).encode()).digest()

    # Source text does not identify a lambda, because one line may contain several lambdas.
    is_described = declared and "<lambda>" not in name_of(function)
    return int.from_bytes(digest[:16]), _code_digests(function) if is_described else None


def _code_digests(function: Callable[..., Any]) -> tuple[str, str] | None:
    if not inspect.isfunction(function):
        return None
    return bytecode_digest(function.__code__), code_metadata_digest(function.__code__)


class ReleasedCall:
    """A call of a cached function. Nothing is hashed until its keys are asked for."""

    def __init__(
        self, caching: "Caching", function: Callable[..., Any], arguments: dict[str, Any]
    ) -> None:
        self._caching = caching
        self._function = function
        self._arguments = arguments
        self._key: Key | None = None

    def memory_keys(self, place: Place, written_namespace: str) -> list[tuple[str, str]]:
        """Return the namespaces and keys for a `Memory` whose results are now in `place`."""
        digests = self._digests(by_code=True)
        keys = [(place.namespace, digest + place.marker) for digest in digests[:1]]
        return list(dict.fromkeys(keys + [(written_namespace, digest) for digest in digests]))

    def task_keys(self, outputs: str) -> list[str]:
        """Return the keys for a task that may write to `outputs`."""
        digests = self._digests(self._caching._by_code)
        if not outputs:
            return digests

        # Elsewhere, a result without the paths was cached without files to restore.
        with_paths = [digest + outputs for digest in digests[:1]]
        return with_paths + digests if _session.has_legacy_keys() else with_paths

    def record_side_effects(self) -> None:
        if self._key is not None:
            self._key.record_side_effects()

    def _digests(self, by_code: bool) -> list[str]:
        from allhands._caching._released_calls import Key

        described = self._caching._described
        is_source_hashed = described is not None and described == _code_digests(self._function)

        # If the arguments could not be hashed, no result was stored.
        with suppress(Exception):
            key = self._key = Key(
                self._function, self._arguments, by_code=by_code, is_source_hashed=is_source_hashed
            )
            return [key.digest, *filter(None, [key.legacy_digest])]
        return []


def recall(caching: "Caching", namespace: str, keys: list[str]) -> tuple[Any] | None:
    """In a task, return the first result that is cached under one of `keys`."""
    from allhands._caching._cache import Address

    for key in keys:
        entry = caching.entry(Address(namespace, None, key))
        if found := entry.read(entry.find()):
            return found
    return None


class ReleasedRun:
    """A named run. Nothing is hashed until digests are asked for."""

    def __init__(self, settings: "Settings", files: RunFiles) -> None:
        self._settings = settings
        self._files = files

    def digests(self, call: Call, memo: dict[object, Any]) -> list[bytes]:
        """`memo` lasts as long as the pickle of the call's function."""
        hashes = memo.setdefault("released", {})
        with suppress(Exception):
            function = self._hasher.hash_value(call[0], hashes)
            return [*filter(None, self._hasher.hash_call(function, call[1], call[2], hashes))]
        return []

    @functools.cached_property
    def _hasher(self) -> "CallHasher":
        from allhands._caching._released_runs import CallHasher

        # Those releases had imported joblib by now, which sets a variable.
        env, _, initializer, outputs = self._settings
        shared = env, own_variables(), self._files.released_digest(), initializer

        if not outputs:
            return CallHasher(shared)
        return CallHasher((*shared, outputs), shared if _session.has_legacy_keys() else None)
