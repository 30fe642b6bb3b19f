"""Hashes the calls of `Parallel(name=...)`, so that a restarted program can skip finished ones."""

import hashlib
import os
from collections.abc import Callable
from typing import Any, NamedTuple, TypeAlias

from allhands import _native, _reads
from allhands._caching import _fallback_keys, _history, _notices
from allhands._caching._cache import CACHE_FORMAT_VERSION
from allhands._caching._keys import Key, Memo
from allhands._shipping import _launcher
from allhands._submit._calls import Call

#: A call's digest, and those under which it may have a result of other code. Each of those has
#: None if that result is to be used, or else the notice that says why not.
Digests: TypeAlias = tuple[bytes, list[tuple[bytes, str | None]]]


class Settings(NamedTuple):
    """What all calls of a run share."""

    env: dict[str, str]
    #: The variables that the program has set.
    variables: object
    initializer: tuple[Callable[..., object] | None, tuple[Any, ...]]
    outputs: str


class CallHasher:
    def __init__(self, name: str, settings: Settings, files: _native.RunFiles) -> None:
        self._name = name
        self._namespace = f"run:{name}"
        self._setting = _history.setting()
        self._shared = Key(None, tuple(settings), memo={})
        self._released = _fallback_keys.ReleasedRun(settings, files)
        self._home = os.getcwd(), os.path.dirname(_launcher.script_path())
        #: The number of each function's results before this run, once it is needed.
        self._counts: dict[str, int] = {}

    @_reads.unobserved
    def memo_of(self, function: object, definitions: list[object]) -> Memo:
        """Hash what a batch has pickled, before the program can change its globals."""
        memo: Memo = {}
        Key(function, definitions, memo=memo)
        return memo

    @_reads.unobserved
    def hash_call(self, label: str, call: Call, memo: Memo) -> Digests:
        """`label` names the call's batch. `memo` belongs to the pickle that has its function."""
        key = Key(call[0], call[1:], memo=memo)
        key.include(self._shared)

        history = _history.history_of(label, self._namespace, _launcher.PYTHON, self._home)
        history.note(key)

        others: list[tuple[bytes, str | None]] = []
        if self._setting == "any-build":
            others += [(_digest(key, *other[:2]), None) for other in history.others(key)]
            others += [(digest, None) for digest in self._released.digests(call, memo)]
        elif history.take_probe():
            others = self._passed_over(label, call, key, history, memo)
        return _digest(key, *key.code), others

    def _passed_over(
        self, label: str, call: Call, key: Key, history: _history.History, memo: Memo
    ) -> list[tuple[bytes, str | None]]:
        codes = history.others(key)
        if not codes and not history.is_new():
            return []
        if label not in self._counts:
            self._counts[label] = _notices.count(self._namespace, label)

        # The cache counts the results of a run's function together, whatever their code.
        subject = f"run `{self._name}`"
        count = self._counts[label]
        of_code = count if count and history.has_one_code() else None
        found = [
            (_digest(key, version, values), _notices.changed_text(subject, of_code, difference))
            for version, values, difference in codes
        ]

        if count and history.is_new():
            text = _notices.released_text(subject, count)
            found += [(digest, text) for digest in self._released.digests(call, memo)]
        return [(digest, "" if self._setting else text) for digest, text in found]


def _digest(key: Key, version: bytes, values: bytes) -> bytes:
    head = f"{CACHE_FORMAT_VERSION} {_launcher.PYTHON}".encode()
    return hashlib.sha256(head + key.inputs + version + values).digest()
