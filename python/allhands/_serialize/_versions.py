"""Numbers the program's changes to its globals, so that a process knows when to drop its copy.

Assigning an equal value, as in `results = []`, is a change too, which only the value's id shows.
But after `del results`, the new list may get the id of the old one. So the old value is *watched*:
by a weak reference, or else by keeping it alive until `release_replaced` sees that it is gone.
"""

import itertools
import weakref
from collections.abc import Iterable
from typing import Any, TypeAlias

from allhands._serialize import _script
from allhands._serialize._installer import Key
from allhands._serialize._pickling import SCALAR_TYPES

#: The state of a group of globals (the pickle's digest and the values' ids), and its number.
Sent: TypeAlias = tuple[tuple[bytes, list[int]], int]

last_sent: dict[tuple[Key, ...], Sent] = {}

_numbers = itertools.count()
_weak_references: dict[tuple[Key, ...], list[weakref.ref[Any]]] = {}
_kept_alive: dict[tuple[Key, ...], dict[Key, object]] = {}


def current(keys: tuple[Key, ...], digest: bytes, ids: list[int]) -> Sent:
    sent = last_sent.get(keys)
    if sent is None or sent[0] != (digest, ids):
        _forget(keys)
        sent = last_sent[keys] = (digest, ids), next(_numbers)
    return sent


def watch(keys: tuple[Key, ...], arrays: Iterable[object] | None) -> bool:
    """Make the end of these globals' values a change. Returns whether one is now kept alive.

    `arrays`: the large arrays in the values, if they have any. `del` must free those at once, so
    they are watched in place of a container that allows no weak reference.
    """
    if keys in _weak_references:
        return False
    references = _weak_references[keys] = []
    for key in keys:
        value = _value(key)
        if type(value).__weakrefoffset__:
            references.append(weakref.ref(value, lambda _: _forget(keys)))
        elif arrays is not None:
            references += [weakref.ref(one, lambda _: _forget(keys)) for one in arrays]
        elif type(value) not in SCALAR_TYPES and type(value) not in (str, bytes):
            _kept_alive.setdefault(keys, {})[key] = value
    return keys in _kept_alive


def release_replaced() -> bool:
    """Let go of the values that the program has replaced or deleted. False if none is left."""
    for keys, values in _kept_alive.copy().items():
        if any(_value(key) is not value for key, value in values.copy().items()):
            _forget(keys)
    return bool(_kept_alive)


def _forget(keys: tuple[Key, ...]) -> None:
    last_sent.pop(keys, None)
    _weak_references.pop(keys, None)
    _kept_alive.pop(keys, None)


def _value(key: Key) -> object:
    return (_script.namespace(key[0]) or {}).get(key[1])
