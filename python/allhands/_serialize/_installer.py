"""Installs the script's globals on a worker, unpickling only those that are missing or stale."""

import marshal
import threading
import weakref
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, TypeAlias

from allhands._serialize import _script
from allhands._serialize._pickling import PLAIN, Parcel, unpack

#: A script, and the name of a global in it.
Key: TypeAlias = tuple[str, str]

#: A digest, and the number of the program's change. The calls of tasks have no such number.
Version: TypeAlias = tuple[bytes, int | None]

_OUTDATED: Version = b"", None

#: The version of each global, or None if the sender had no such global.
_installed: dict[Key, Version | None] = {}
#: The value of each as it was unpickled. A task may have assigned another.
_arrived: dict[Key, Any] = {}
#: Of a global that remembers results: the globals that those were computed from.
_inputs: dict[Key, set[Key]] = {}
#: The `Parallel` for which each global was last unpickled, unless it may outlast that.
_rounds: dict[Key, bytes] = {}
_installing = threading.RLock()

#: Counts the changes that calls have brought to the globals.
assignments = 0


def install(
    absent: list[Key],
    parts: list[tuple[tuple[Key, ...], Version, Parcel, list[Key] | None]],
    round: bytes,
    shared: tuple[Key, ...],
    call: Parcel,
) -> Any:
    global assignments
    with _installing:
        deleted = {key for key in absent if _installed.get(key) is not None}
        assignments += len(deleted)
        for key in deleted:
            _namespace(key).pop(key[1], None)
            _arrived.pop(key, None)
        _installed.update(dict.fromkeys(absent))
        if _inputs:
            _outdate(
                deleted.union(shared, *(_changed(keys, version) for keys, version, *_ in parts))
            )
        for keys, version, parcel, inputs in parts:
            last = _rounds.get(keys[0])
            is_new = bool(round) and last != round and (inputs is None or bool(last))
            if is_new or not all(_has(key, version) for key in keys):
                token = _is_new_round.set(is_new)
                try:
                    _assign(keys, unpack(parcel), version)
                finally:
                    _is_new_round.reset(token)
                _rounds[keys[0]] = round if inputs is None else b""
            for key in keys if inputs is not None else ():
                _inputs.setdefault(key, set()).update(inputs or ())
        if not shared:
            return unpack(call)
        first, *values = unpack(call)
        _assign(shared, values, _OUTDATED)
        return first


def _changed(keys: tuple[Key, ...], version: Version) -> list[Key]:
    """Return the globals in `keys` that this process holds in a version other than `version`."""
    return [key for key in keys if key in _installed and not _has(key, version)]


def _outdate(changed: set[Key]) -> None:
    for key in [key for key, inputs in _inputs.items() if not changed.isdisjoint(inputs)]:
        del _inputs[key]
        _installed[key] = _OUTDATED


def _has(key: Key, version: Version) -> bool:
    if key not in _installed and key[1] in _namespace(key):
        # A task has set it through `globals()`.
        _installed[key] = version
    own = _installed.get(key)
    if own is None or own[0] != version[0]:
        return False
    if own[1] is None:
        own = _installed[key] = version
    return version[1] in (None, own[1])


def _assign(keys: tuple[Key, ...], values: list[Any], version: Version) -> None:
    global assignments
    assignments += 1
    for key, value in zip(keys, values, strict=True):
        _namespace(key)[key[1]] = _arrived[key] = value
        _installed[key] = version


def _namespace(key: Key) -> dict[str, Any]:
    return _script.namespace(key[0]) or _script.receive(key[0], None)


def as_arrived(script: str, name: str) -> Any:
    key = script, name
    return _arrived[key] if key in _arrived else _namespace(key)[name]


#: The attributes that each class had when it last arrived: a pickle of each that is plain data.
_attributes: weakref.WeakKeyDictionary[type, dict[str, bytes | None]] = weakref.WeakKeyDictionary()

#: Whether classes lose the changes of tasks when they arrive.
_is_new_round: ContextVar[bool] = ContextVar("is_new_round", default=False)


def refill(cls: type, how: tuple[Any, Any]) -> None:
    """Update a class that this process received earlier with the program's changes to it."""
    fill, (attributes, rest) = how
    before = _attributes.get(cls, {})
    now = _attributes[cls] = {name: _pickled(value) for name, value in attributes.items()}
    # cloudpickle also leaves out what a base has too.
    for name in (before.keys() - now.keys()) & vars(cls).keys() - {"__module__", "__doc__"}:
        delattr(cls, name)
    for name, pickled in () if _is_new_round.get() else now.items():
        if pickled is not None and pickled == before.get(name):
            del attributes[name]
    fill(cls, (attributes, rest))


def _pickled(value: object) -> bytes | None:
    if type(value) in PLAIN or type(value) in (str, list, dict, set, tuple):
        with suppress(Exception):
            return marshal.dumps(value, 2)  # type: ignore[arg-type]
    return None
