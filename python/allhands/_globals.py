"""Calls as parcels, with the globals of the script that their functions use.

Each global is a pickle of its own, with a version. An executor unpickles it only if it has another
version. So what tasks leave in a global stays, until the program changes that global, or until its
`Lifetime` is over.

Globals that hold the same object, or need each other to be unpickled, are one pickle. Those that
share an object with the arguments come anew with each call.
"""

import enum
import hashlib
import itertools
import marshal
import sys
import threading
import weakref
from collections import deque
from contextlib import suppress
from contextvars import ContextVar
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple, TypeAlias

from allhands import _script
from allhands._arrays import Arrays
from allhands._pickling import DEFINITIONS, PLAIN, Parcel, Pickler, Reduced, unpack

#: A script, and the name of a global in it.
Key: TypeAlias = tuple[str, str]

#: A digest, and the number of the program's change. The calls of tasks have no such number.
Version: TypeAlias = tuple[bytes, int | None]

_OUTDATED: Version = b"", None

#: Stands for the call among the keys.
_CALL: Key = "", ""


class Lifetime(enum.Enum):
    """How long the changes last that tasks make to a global."""

    #: As in a process pool, or after an initializer.
    PROCESS = enum.auto()
    #: What fills a `None` or `{}` was computed from other globals, and goes when those change.
    UNTIL_CHANGE = enum.auto()
    #: The same, and all other changes go when the next `Parallel` begins, as in joblib.
    ROUND = enum.auto()


#: In the program: each pickle's digest and the ids of its values when last sent, and its number.
_sent: dict[tuple[Key, ...], tuple[object, int]] = {}
_changes = itertools.count()

#: In an executor: the version of each global, or None if the sender had no such global.
_installed: dict[Key, Version | None] = {}
#: Of a global that remembers results: the globals that those were computed from.
_inputs: dict[Key, set[Key]] = {}
#: The `Parallel` for which each global was last unpickled.
_rounds: dict[Key, bytes] = {}
_installing = threading.RLock()


def pack_call(
    call: object,
    arrays: Arrays,
    inline_bytes_max: float,
    lifetime: Lifetime,
    round: bytes = b"",
    *,
    is_program: bool,
) -> Parcel:
    """`round` names the `Parallel` of a call with `Lifetime.ROUND`."""
    groups: dict[Key, tuple[Key, ...]] = {}
    while True:
        try:
            return _Packer(call, arrays, groups, lifetime, is_program).pack(inline_bytes_max, round)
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
        self,
        call: object,
        arrays: Arrays,
        groups: dict[Key, tuple[Key, ...]],
        lifetime: Lifetime,
        is_program: bool,
    ) -> None:
        self.arrays, self.lifetime = arrays, lifetime
        self._call, self._groups, self._is_program = call, groups, is_program
        #: In the order in which they are unpickled.
        self._parts: dict[tuple[Key, ...], _Part] = {}
        self._begun: list[tuple[Key, ...]] = []
        self._absent: dict[Key, None] = {}
        #: By its id: an object whose identity matters, and a global that holds it.
        self._held: dict[int, tuple[object, Key]] = {}

    def pack(self, inline_bytes_max: float, round: bytes) -> Parcel:
        keys = self._group(_CALL)
        self._add(keys, inline_bytes_max)
        call = self._parts.pop(keys)
        if not self._parts and not self._absent and len(keys) == 1:
            return call.parcel
        parts = [
            (keys, self._version(keys, part), part.parcel, self._inputs(keys, part, call))
            for keys, part in self._parts.items()
        ]
        whole = Reduced(_install, list(self._absent), parts, round, keys[1:], call.parcel)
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
                value, holder = self._held[shared]
                # A pool's arguments are copies, which cannot replace what its initializer has set.
                if type(value) is object or not self._is_pool():
                    raise _Entangled(_CALL, holder)

    def _is_pool(self) -> bool:
        return self.lifetime is Lifetime.PROCESS and self._is_program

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

    def _inputs(self, keys: tuple[Key, ...], part: _Part, call: _Part) -> list[Key] | None:
        """If a global remembers results: the globals that those may be computed from."""
        if part.has_memo:
            todo = [part]
        elif self.lifetime is not Lifetime.PROCESS and all(map(_is_blank, map(_value, keys))):
            todo = [
                one for one in (call, *self._parts.values()) if not {*keys}.isdisjoint(one.uses)
            ]
        else:
            return None
        reached: dict[Key, None] = {}
        while todo:
            for key in todo.pop().uses:
                if key not in reached and self._group(key) in self._parts:
                    todo.append(self._parts[self._group(key)])
                reached[key] = None
        return [key for key in reached if key not in keys]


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
            if kind.__name__ == "ndarray" and "multiprocessing.sharedctypes" in sys.modules:
                from allhands import _multiprocessing

                # A fork shares it.
                if self._keys[0] != _CALL and (
                    view := _multiprocessing.reduce_view(value, self.arrays)
                ):
                    return view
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
            if "__subclasses__" in code.co_names:
                self.uses += [(script, name) for name in _script.subclass_names(script)]
            namespace = Reduced(_script.receive, script, value.__globals__.get("__package__"))
            return make, (code, namespace, *more), state, *rest
        return reduced

    def reduce_class(self, cls: type, make: Any, args: Any, state: Any, *rest: Any) -> Any:
        make, args, state, *_, fill = super().reduce_class(cls, make, args, state, *rest)
        return make, args, (fill, state), None, None, _refill


#: The attributes that each class had when it last arrived: a pickle of each that is plain data.
_attributes: weakref.WeakKeyDictionary[type, dict[str, bytes | None]] = weakref.WeakKeyDictionary()

#: Whether classes lose the changes of tasks when they arrive.
_is_new_round: ContextVar[bool] = ContextVar("is_new_round", default=False)


def _refill(cls: type, how: tuple[Any, Any]) -> None:
    """An executor keeps a class, and applies the program's changes to it."""
    fill, (attributes, rest) = how
    before = _attributes.get(cls, {})
    now = _attributes[cls] = {name: _pickled(value) for name, value in attributes.items()}
    for name in (before.keys() - now.keys()) & vars(cls).keys():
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


def _is_blank(value: object) -> bool:
    return value is None or (type(value) is dict and not value)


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
    parts: list[tuple[tuple[Key, ...], Version, Parcel, list[Key] | None]],
    round: bytes,
    shared: tuple[Key, ...],
    call: Parcel,
) -> Any:
    with _installing:
        deleted = {key for key in absent if _installed.get(key) is not None}
        for key in deleted:
            _namespace(key).pop(key[1], None)
        _installed.update(dict.fromkeys(absent))
        if _inputs:
            _outdate(
                deleted.union(shared, *(_changed(keys, version) for keys, version, *_ in parts))
            )
        for keys, version, parcel, inputs in parts:
            is_new = bool(round) and inputs is None and _rounds.get(keys[0]) != round
            if is_new or not all(_has(key, version) for key in keys):
                token = _is_new_round.set(is_new)
                try:
                    _assign(keys, unpack(parcel), version)
                finally:
                    _is_new_round.reset(token)
                _rounds[keys[0]] = round
            for key in keys if inputs is not None else ():
                _inputs.setdefault(key, set()).update(inputs or ())
        if not shared:
            return unpack(call)
        first, *values = unpack(call)
        _assign(shared, values, _OUTDATED)
        return first


def _changed(keys: tuple[Key, ...], version: Version) -> list[Key]:
    """Those that this executor has with other contents."""
    return [
        key for key in keys if key in _installed and (_installed[key] or _OUTDATED)[0] != version[0]
    ]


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
    for key, value in zip(keys, values, strict=True):
        _namespace(key)[key[1]] = value
        _installed[key] = version


def _namespace(key: Key) -> dict[str, Any]:
    return _script.namespace(key[0]) or _script.receive(key[0], None)
