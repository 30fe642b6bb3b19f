"""Installs the script's globals on a worker, and decides how long a task's changes to them last.

A *round* is one run of a `Parallel`. Its globals are *renewed*, which means unpickled again, each
time that they are installed. Only two kinds stay: those that the initializer has set, and until the
round ends the *lazy* ones, which are `None` or `{}` in the program. Outside rounds, a global is
unpickled only if the program has changed it.
"""

import marshal
import threading
import warnings
import weakref
from collections.abc import Callable, Iterable
from contextlib import suppress
from contextvars import ContextVar
from types import ModuleType
from typing import Any, TypeAlias

from allhands._serialize import _script
from allhands._serialize._pickling import PLAIN, Parcel, unfilled, unpack

#: A script, and the name of a global in it.
Key: TypeAlias = tuple[str, str]

#: A digest, and the number of the program's change. The calls of tasks have no such number.
Version: TypeAlias = tuple[bytes, int | None]

_OUTDATED: Version = b"", None

#: A copy of these is as good as new.
_CONSTANT = PLAIN | {str, bytes, ModuleType}

#: The version of each global, or None if the sender had no such global.
_installed: dict[Key, Version | None] = {}
#: The value of each as it was unpickled. A task may have assigned another.
_arrived: dict[Key, Any] = {}
#: The length of each global that arrived as a container.
_lengths: dict[Key, int | None] = {}
#: Of a global that remembers results: the globals whose change makes it forget them.
_inputs: dict[Key, set[Key]] = {}
#: The round that has used each global last.
_rounds: dict[Key, bytes] = {}
#: The globals and classes that are the initializer's.
_prepared: set[Key | type] = set()
#: The values and versions of those that a nested call has replaced with its caller's.
_displaced: dict[Key, tuple[object, Version | None]] = {}
#: The caches and sentinels in each global, by their order. They outlast its renewals.
_lasting: dict[Key, dict[int, object]] = {}
_installing = threading.RLock()

#: Of what is being unpickled: whether it is renewed, and what outlasts that.
_current: ContextVar[tuple[bool, dict[int, object]]] = ContextVar("current")

#: Counts the changes that calls have brought to the globals.
assignments = 0


def install(
    absent: list[Key],
    parts: list[tuple[tuple[Key, ...], Version, Parcel, list[Key] | None]],
    round: bytes,
    shared: tuple[Key, ...],
    call: Parcel,
    lazy: list[Key] | None = None,
    prepared: Iterable[Key] = (),
) -> Any:
    """Install the globals in `parts`, remove those that are `absent`, and unpickle the `call`.

    `shared`: the globals that are in the pickle of the call.
    `lazy`: the globals that stay until the round ends. None means all.
    `prepared`: if the call is an initializer, the globals that it assigns.
    """
    global assignments
    with _installing:
        _prepared.update(prepared)
        while _displaced:
            key, own = _displaced.popitem()
            _namespace(key)[key[1]], _installed[key] = own
            assignments += 1
        absent = absent if lazy is None else [*absent, *_strays()]
        renewed = _enter_round(round, [*absent, *(key for keys, *_ in parts for key in keys)], lazy)
        deleted = {key for key in absent if _installed.get(key) is not None}
        assignments += len(deleted)
        _remove(deleted | renewed.intersection(absent))
        _installed.update(dict.fromkeys(absent))
        if _inputs:
            changed = [k for keys, version, *_ in parts for k in keys if not _has(k, version)]
            _outdate(deleted.union(shared, _installed.keys() & changed))
        for keys, version, parcel, inputs in parts:
            _install_part(keys, version, parcel, renewed.issuperset(keys), lazy is not None)
            for key in keys if inputs else ():
                _inputs.setdefault(key, set()).update(inputs or ())
        loaded = _unpack(call, lazy is not None, {})
        if shared:
            _assign(shared, loaded[1:], _OUTDATED)
        return loaded[0] if shared else loaded


def _strays() -> list[Key]:
    """Return the globals that no call has brought: tasks have set them through `globals()`."""
    keys = [("__main__", name) for name in _namespace(("__main__", "")) if name[:2] != "__"]
    return [
        key
        for key in keys
        if key not in _prepared and not _installed.get(key) and _rounds.get(key) != b""
    ]


def _enter_round(round: bytes, used: list[Key], lazy: list[Key] | None) -> set[Key]:
    """Return those of the `used` globals that have to be renewed."""
    used = [key for key in used if key not in _prepared]
    of_others = {key for key in used if _rounds.get(key, b"") != round}
    _rounds.update(dict.fromkeys(used, round))
    of_call = [] if lazy is None else [key for key in used if key not in lazy]
    if lazy and not of_others:
        _check_filled([key for key in lazy if key not in _prepared], of_call)
    return of_others.union(of_call)


def _install_part(
    keys: tuple[Key, ...], version: Version, parcel: Parcel, is_renewed: bool, is_alone: bool
) -> None:
    first, is_current = keys[0], all(_has(key, version) for key in keys)
    if is_current and is_renewed and type(_arrived.get(first, [])) in _CONSTANT:
        _assign(keys, [_arrived[first]], version)
    elif is_renewed or not is_current:
        for key in keys if is_alone else ():
            if key in _prepared and version[1] is None:
                _displaced[key] = _namespace(key).get(key[1]), _installed.get(key)
            # A large value is not in memory twice.
            _remove([key])
        lasting = _lasting[first] = _lasting.get(first, {}) if is_current else {}
        _assign(keys, _unpack(parcel, is_renewed, lasting), version)


def prepare(initialize: Callable[[], object]) -> None:
    """Run an initializer, and exempt from renewal what it has set.

    Only plain data shows that it is unchanged. Any other object that the initializer has got may
    now hold something that no pickle shows, such as a connection.
    """
    before = {key: (value, _pickled(value)) for key, value in _arrived.items()}
    initialize()
    _prepared.update(_attributes)
    for script in {"__main__", *(script for script, _ in _installed)}:
        for name, value in _namespace((script, "")).items():
            old, pickled = before.get((script, name), (None, None))
            if pickled is None or old is not value or pickled != _pickled(value):
                _prepared.add((script, name))


def _check_filled(lazy: list[Key], others: list[Key]) -> None:
    """Warn if a task has filled a lazy global together with one that is about to be renewed."""
    filled = next(filter(_is_set, lazy), None)
    if filled and (other := next(filter(_is_set, others), None)):
        text = (
            f"a task has filled the global {filled[1]!r}, which later calls of this Parallel keep, "
            f"and has set {other[1]!r}, which they do not. If the two belong together, make "
            f"{other[1]!r} None in the program too, or set both in an initializer"
        )
        warnings.warn(text, RuntimeWarning, stacklevel=1)


def _length(value: object) -> int | None:
    return len(value) if isinstance(value, dict | list | set) else None


def _is_set(key: Key) -> bool:
    value = _namespace(key).get(key[1])
    return value is not _arrived.get(key) or _length(value) != _lengths.get(key)


def _outdate(changed: set[Key]) -> None:
    for key in [key for key, inputs in _inputs.items() if not changed.isdisjoint(inputs)]:
        del _inputs[key]
        if key not in _prepared or _lasting.get(key):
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


def _unpack(parcel: Parcel, is_renewed: bool, lasting: dict[int, object]) -> Any:
    token = _current.set((is_renewed, lasting))
    try:
        return unpack(parcel)
    finally:
        _current.reset(token)


def _assign(keys: tuple[Key, ...], values: list[Any], version: Version) -> None:
    global assignments
    assignments += 1
    for key, value in zip(keys, values, strict=True):
        _namespace(key)[key[1]] = _arrived[key] = value
        _installed[key], _lengths[key] = version, _length(value)


def _remove(keys: Iterable[Key]) -> None:
    for key in keys:
        _namespace(key).pop(key[1], None)
        _arrived.pop(key, None)
        _installed[key] = _lengths[key] = None


def _namespace(key: Key) -> dict[str, Any]:
    return _script.namespace(key[0]) or _script.receive(key[0], None)


def as_arrived(script: str, name: str) -> Any:
    key = script, name
    return _arrived[key] if key in _arrived else _namespace(key)[name]


def outlasting(number: int, new: object) -> object:
    """Return the cache or sentinel that a global had before its renewal, or else the `new` one."""
    return _current.get((False, {}))[1].setdefault(number, new)


#: The attributes that each class had when it last arrived: a pickle of each that is plain data.
_attributes: weakref.WeakKeyDictionary[type, dict[str, bytes | None]] = weakref.WeakKeyDictionary()
#: Those that Python or a metaclass has given it.
_innate: weakref.WeakKeyDictionary[type, set[str]] = weakref.WeakKeyDictionary()


def refill(cls: type, how: tuple[Any, Any]) -> None:
    """Give a class the program's attributes: all if it is renewed, or else those that changed."""
    fill, (attributes, rest) = how
    unfilled.discard(cls)
    is_renewed = _current.get((False, None))[0] and cls not in _prepared
    before, innate = _attributes.get(cls, {}), _innate.setdefault(cls, {*vars(cls)})
    now = _attributes[cls] = {name: _pickled(value) for name, value in attributes.items()}
    # cloudpickle also leaves out what a base has too.
    for name in vars(cls).keys() - now.keys() - {"__module__", "__doc__"}:
        if name in before or (is_renewed and name not in innate and not name.endswith("__")):
            type.__delattr__(cls, name)
    for name, pickled in () if is_renewed else now.items():
        if pickled is not None and pickled == before.get(name):
            del attributes[name]
    fill(cls, (attributes, rest))


def _pickled(value: object) -> bytes | None:
    if type(value) in PLAIN or type(value) in (str, list, dict, set, tuple):
        with suppress(Exception):
            return marshal.dumps(value, 2)  # type: ignore[arg-type]
    return None
