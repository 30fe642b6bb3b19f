"""Calls as parcels, with the globals of the script that their functions use.

Each global is a pickle of its own, with a version. An executor unpickles it only if it has another
version. So what tasks leave in a global stays, until the program changes that global.

Globals that hold the same object, or need each other to be unpickled, are one pickle. Those that
share an object with the arguments come anew with each call.
"""

import enum
import hashlib
import itertools
import sys
import threading
import weakref
from collections import deque
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple, TypeAlias

from allhands import _script
from allhands._arrays import Arrays
from allhands._pickling import DEFINITIONS, Parcel, Pickler, Reduced, unpack

#: A script, and the name of a global in it.
Key: TypeAlias = tuple[str, str]

#: A digest, and the number of the program's change. The calls of tasks have no such number.
Version: TypeAlias = tuple[bytes, int | None]

#: Stands for the call among the keys.
_CALL: Key = "", ""

#: In the program: each pickle's digest and the ids of its values when last sent, and its number.
_sent: dict[tuple[Key, ...], tuple[object, int]] = {}
_changes = itertools.count()

#: In an executor: the version of each global, or None if the sender had no such global.
_installed: dict[Key, Version | None] = {}
_installing = threading.RLock()


def pack_call(call: object, arrays: Arrays, inline_bytes_max: float, *, is_program: bool) -> Parcel:
    groups: dict[Key, tuple[Key, ...]] = {}
    while True:
        try:
            return _Packer(call, arrays, groups, is_program).pack(inline_bytes_max)
        except _Entangled as entangled:
            both = {key for one in entangled.keys for key in groups.get(one, (one,))}
            groups |= dict.fromkeys(both, tuple(sorted(both)))


class _Entangled(BaseException):
    """These have to be in one pickle."""

    def __init__(self, *keys: Key) -> None:
        self.keys = keys


class _Part(NamedTuple):
    parcel: Parcel
    #: The globals that its functions use, and those that it names.
    uses: list[Key]
    has_memo: bool


class _Packer:
    def __init__(
        self, call: object, arrays: Arrays, groups: dict[Key, tuple[Key, ...]], is_program: bool
    ) -> None:
        self.arrays = arrays
        self._call, self._groups, self._is_program = call, groups, is_program
        #: In the order in which they are unpickled.
        self._parts: dict[tuple[Key, ...], _Part] = {}
        self._begun: list[tuple[Key, ...]] = []
        self._absent: dict[Key, None] = {}
        #: By its id: an object whose identity matters, and a global that holds it.
        self._held: dict[int, tuple[object, Key]] = {}

    def pack(self, inline_bytes_max: float) -> Parcel:
        keys = self._group(_CALL)
        self._add(keys, inline_bytes_max)
        call = self._parts.pop(keys).parcel
        if not self._parts and not self._absent and len(keys) == 1:
            return call
        versions = {keys: self._version(keys, part) for keys, part in self._parts.items()}
        parts = [
            (keys, self._with_inputs(keys, versions) if part.has_memo else versions[keys], part[0])
            for keys, part in self._parts.items()
        ]
        whole = Reduced(_install, list(self._absent), parts, keys[1:], call)
        return Pickler(self.arrays).pack(whole, inline_bytes_max)

    def need(self, key: Key, by: Key) -> None:
        """Pickle a global that must be there before `by` is unpickled."""
        keys = self._group(key)
        if keys in self._begun:
            raise _Entangled(key, by)
        if keys not in self._parts:
            self._add(keys)

    def _group(self, key: Key) -> tuple[Key, ...]:
        return self._groups.get(key, (key,))

    def _add(self, keys: tuple[Key, ...], inline_bytes_max: float | None = None) -> None:
        pickler = _CallPickler(self, keys)
        values = [self._call if key == _CALL else _value(key) for key in keys]
        self._begun.append(keys)
        try:
            if inline_bytes_max is None:
                parcel = pickler.pack(values)
            else:
                parcel = pickler.pack(values if len(keys) > 1 else self._call, inline_bytes_max)
        except Exception as error:
            if keys[0] != _CALL and not hasattr(error, "__notes__"):
                error.add_note(f"in the global {keys[0][1]!r}")
            raise
        self._begun.pop()
        self._parts[keys] = _Part(parcel, pickler.uses, pickler.has_memo)
        if keys[0] != _CALL:
            self._hold(keys[0], pickler.memo.copy())
        for key in pickler.uses:
            if key[1] not in (_script.namespace(key[0]) or ()):
                self._absent[key] = None
            elif (other := self._group(key)) not in self._parts and other not in self._begun:
                self._add(other)
        if keys[0] == _CALL and self._held:
            for shared in self._held.keys() & pickler.memo.copy().keys():
                raise _Entangled(_CALL, self._held[shared][1])

    def _hold(self, key: Key, memo: dict[int, tuple[int, object]]) -> None:
        for identity, (_, value) in memo.items():
            if type(value) not in _IMMUTABLE and _has_identity(value):
                holder = self._held.setdefault(identity, (value, key))[1]
                if holder != key:
                    raise _Entangled(key, holder)

    def _version(self, keys: tuple[Key, ...], part: _Part) -> Version:
        data, arrays, executions = part.parcel
        digest = hashlib.blake2b(data, digest_size=16)
        for array in arrays:
            digest.update(array.fingerprint())
        for execution in executions:
            digest.update(execution.id().encode())
        if not self._is_program:
            return digest.digest(), None
        # An equal value that is assigned anew is a change too: `results = []`.
        now = digest.digest(), [id(_value(key)) for key in keys]
        before, number = _sent.get(keys, (None, 0))
        if before != now:
            _sent[keys] = now, (number := next(_changes))
        return now[0], number

    def _with_inputs(self, keys: tuple[Key, ...], versions: dict[Any, Version]) -> Version:
        """What a memoized function has remembered depends on all the globals that it uses."""
        reached, todo = {keys}, [keys]
        while todo:
            new = set(map(self._group, self._parts[todo.pop()].uses)) & versions.keys() - reached
            reached |= new
            todo += new
        digests, numbers = zip(*(versions[one] for one in sorted(reached)), strict=True)
        number = max(numbers) if self._is_program else None
        return hashlib.blake2b(b"".join(digests), digest_size=16).digest(), number


class _CallPickler(Pickler):
    def __init__(self, packer: _Packer, keys: tuple[Key, ...]) -> None:
        super().__init__(packer.arrays)
        self._packer, self._keys = packer, keys
        self.uses: list[Key] = []
        self.has_memo = False

    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        if not isinstance(value, DEFINITIONS):
            if kind.__module__.startswith("multiprocessing.") or type(kind).__module__ == "_ctypes":
                from allhands import _multiprocessing

                return _multiprocessing.reduce(value, self.arrays)
            return super().reducer_override(value)
        place = _script.place_of(value)
        if place and (key := (place[0], place[1][0])) not in self._keys:
            self._packer.need(key, self._keys[0])
            self.uses.append(key)
            return _script.find, (place,)
        reduced = super().reducer_override(value)
        if reduced is NotImplemented:
            return reduced
        self.has_memo |= kind is _script.MEMOIZED
        if isinstance(value, FunctionType) and (script := _script.script_of(value)):
            make, (code, _, *more), state, *rest = reduced
            state[1]["__globals__"] = {}
            self.uses += [(script, name) for name in _script.global_names(code)]
            namespace = Reduced(_script.receive, script, value.__globals__.get("__package__"))
            return make, (code, namespace, *more), state, *rest
        return reduced

    def reduce_class(self, cls: type, make: Any, args: Any, state: Any, *rest: Any) -> Any:
        make, args, state, *_, fill = super().reduce_class(cls, make, args, state, *rest)
        return make, args, (fill, state), None, None, _refill


#: The attributes that each class had when it last arrived.
_attributes: weakref.WeakKeyDictionary[type, set[str]] = weakref.WeakKeyDictionary()


def _refill(cls: type, how: tuple[Any, Any]) -> None:
    """An executor keeps a class, so it has to lose the attributes that the program has deleted."""
    fill, state = how
    for name in (_attributes.get(cls, set()) - state[0].keys()) & vars(cls).keys():
        delattr(cls, name)
    _attributes[cls] = set(state[0])
    fill(cls, state)


def _value(key: Key) -> Any:
    return (_script.namespace(key[0]) or {})[key[1]]


_IMMUTABLE = frozenset({str, bytes, tuple, frozenset, type, FunctionType, ModuleType})


def _has_identity(value: object) -> bool:
    """Whether a program could tell it from a copy. Libraries' singletons are none of those."""
    kind = type(value)
    if kind is object or isinstance(value, dict | list | set | bytearray | deque | SimpleNamespace):
        return True
    if isinstance(value, (*DEFINITIONS, enum.Enum, Reduced)):
        return False
    if _script.namespace(kind.__module__) is not None:
        return True
    if kind.__module__.partition(".")[0] in sys.stdlib_module_names:
        return kind.__module__ in ("random", "array", "argparse")
    return kind.__hash__ in (None, object.__hash__) and kind.__name__ not in ("ufunc", "Array")


def _install(
    absent: list[Key],
    parts: list[tuple[tuple[Key, ...], Version, Parcel]],
    shared: tuple[Key, ...],
    call: Parcel,
) -> Any:
    with _installing:
        for key in absent:
            if _installed.get(key) is not None:
                _namespace(key).pop(key[1], None)
            _installed[key] = None
        for keys, version, parcel in parts:
            if not all(_has(key, version) for key in keys):
                _assign(keys, unpack(parcel), version)
        if not shared:
            return unpack(call)
        first, *values = unpack(call)
        _assign(shared, values, (b"", None))
        return first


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
    for key, value in zip(keys, values, strict=True):
        _namespace(key)[key[1]] = value
        _installed[key] = version


def _namespace(key: Key) -> dict[str, Any]:
    return _script.namespace(key[0]) or _script.receive(key[0], None)
