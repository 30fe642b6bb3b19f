"""Pickles calls together with the script's globals that their functions use.

Each global is pickled separately, with a version. So an executor process can keep some and unpickle
others again: `Lifetime` and `_installer.py` say which.

An object that appears in two pickles would unpickle as two copies. So globals that contain the same
object, or refer to each other, go into one pickle. Likewise, if an object is in both a global and a
call's arguments, that global is pickled together with the call.
"""

import enum
import itertools
import math
import os
import pickle
import sys
from collections import deque
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

from allhands._serialize import _script, _submodules, _tensors
from allhands._serialize._arrays import Arrays
from allhands._serialize._installer import Key, Version, as_arrived, install, outlasting, refill
from allhands._serialize._pickling import (
    DEFINITION_TYPES,
    GLOBAL_NOTE_PREFIX,
    PICKLED_BY_NAME,
    Parcel,
    Pickler,
    Reduced,
    digest_of,
    reduce_unless_defined,
)
from allhands._serialize._plain_state import Snapshot

#: A placeholder key that represents the call itself, where other keys name globals.
_CALL_KEY: Key = "", ""


class Lifetime(enum.Enum):
    """How long a task's changes to a global persist in its process."""

    #: Until the program changes that global, as in an `Executor`.
    PROCESS = enum.auto()
    #: Like `PROCESS`, but a global that is `None` or `{}` in the program is also reset when another
    #: global that the call uses changes.
    UNTIL_CHANGE = enum.auto()
    #: At most until the `Parallel` ends. This is for calls on threads, which must share their
    #: globals.
    ROUND = enum.auto()
    #: Until the call ends, as in joblib. A global that is `None` or `{}` in the program lasts until
    #: the `Parallel` ends.
    CALL = enum.auto()


#: Maps each group of globals to its state when the program last sent it (the pickle's digest and
#: the values' ids) and its version number.
_last_sent: dict[tuple[Key, ...], tuple[object, int]] = {}
_version_numbers = itertools.count()


class _PickledTask(NamedTuple):
    data: bytes
    snapshot: Snapshot
    #: The entries of `_last_sent` from which its globals have their versions.
    versions: dict[tuple[Key, ...], tuple[object, int]]


#: The pickles of recently called tasks, by the task's `id()`.
_pickled_tasks: dict[int, _PickledTask] = {}
PICKLED_TASKS_MAX = 32


class CallSerializer:
    """Pickles the calls of one `Parallel`, `Executor` or `@task`, with the globals they use."""

    def __init__(self, arrays: Arrays, lifetime: Lifetime, *, is_program: bool) -> None:
        self.arrays = arrays
        self.lifetime = lifetime
        self.is_program = is_program
        self.round = os.urandom(8) if lifetime in (Lifetime.ROUND, Lifetime.CALL) else b""
        self.is_pool = lifetime is Lifetime.PROCESS and is_program
        #: `prepared` lists the globals that the initializer uses. For those that it assigns,
        #: `replaced` has the program's value and version.
        self.prepared: list[Key] = []
        self.replaced: dict[Key, tuple[object, Version]] = {}

    def pack(self, call: object, inline_bytes_max: float, is_initializer: bool = False) -> Parcel:
        return self._pack(call, inline_bytes_max, is_initializer)[0]

    def pickle_task(self, task: object) -> bytes | None:
        """Pickle a `@task` with its globals, or return its last pickle if nothing has changed.

        Returns None if a change could go unnoticed.
        """
        if not self.is_program or self.lifetime is not Lifetime.UNTIL_CHANGE or self.prepared:
            return None
        now = Snapshot(task)
        if not now.is_complete:
            return None
        last = _pickled_tasks.get(id(task))
        if last and last.snapshot.matches(now) and last.versions.items() <= _last_sent.items():
            return last.data
        (data, arrays, executions), packer = self._pack(task, math.inf, False)
        # Another thread may have changed a global meanwhile.
        if arrays or executions or not now.matches(Snapshot(task)):
            return None
        if len(_pickled_tasks) >= PICKLED_TASKS_MAX:
            _pickled_tasks.clear()
        versions = {keys: _last_sent[keys] for keys in packer.parts}
        _pickled_tasks[id(task)] = _PickledTask(data, now, versions)
        return data

    def pack_shared(
        self, value: object, inline_bytes_max: float
    ) -> tuple[Parcel, dict[int, object]]:
        """Pickle the function and globals that many calls share.

        Returns the pickle, and an `{id(obj): obj}` dict of the mutable objects in it. A call that
        has one of those objects as an argument must be pickled together with its function instead.
        Otherwise the task would get two copies of the object.
        """
        parcel, packer = self._pack(value, inline_bytes_max, False, True)
        return parcel, packer.held()

    def _pack(
        self, call: object, inline_bytes_max: float, is_initializer: bool, is_shared: bool = False
    ) -> tuple[Parcel, "_Packer"]:
        groups: dict[Key, tuple[Key, ...]] = {}
        while True:
            try:
                packer = _Packer(self, call, groups, is_initializer)
                packer.is_shared = is_shared
                parcel = packer.pack(inline_bytes_max)
            except _MustPickleTogether as conflict:
                both = {key for one in conflict.keys for key in groups.get(one, (one,))}
                groups |= dict.fromkeys(both, tuple(sorted(both)))
                continue
            if is_initializer:
                self.prepared = [key for keys in packer.parts for key in keys]
                assigned = packer.assigned & {*self.prepared}
                self.replaced = {
                    key: (_value(key), packer.version_of(key))
                    for key in assigned
                    if has_identity(_value(key))
                }
            return parcel, packer


class _MustPickleTogether(BaseException):
    """Raised when the globals in `keys` must be pickled together."""

    def __init__(self, *keys: Key) -> None:
        self.keys = keys


class _PickledGroup(NamedTuple):
    """The pickle of one group of globals, or of the call."""

    parcel: Parcel
    #: The other globals that the pickle, or a function in it, refers to.
    uses: list[Key]
    has_lru_cache: bool
    #: The globals whose values are in the pickle only as references by name.
    held: list[Key]


class _Packer:
    """Makes one attempt to pickle a call and its globals, grouped as `groups` says."""

    def __init__(
        self,
        serializer: CallSerializer,
        call: object,
        groups: dict[Key, tuple[Key, ...]],
        is_initializer: bool,
    ) -> None:
        self.serializer = serializer
        self._call = call
        self._groups = groups
        self._is_initializer = is_initializer
        #: The globals that an initializer's functions assign.
        self.assigned: set[Key] = set()
        #: The pickle of each group of globals, in the order in which they must be unpickled.
        self.parts: dict[tuple[Key, ...], _PickledGroup] = {}
        self._in_progress: list[tuple[Key, ...]] = []
        self._absent: dict[Key, None] = {}
        #: Maps the `id()` of each mutable object to the object and the global that contains it.
        self._owners: dict[int, tuple[object, Key]] = {}
        self._call_memo: dict[int, tuple[int, object]] = {}
        self.is_shared = self.has_class = False

    def pack(self, inline_bytes_max: float) -> Parcel:
        keys = self._group(_CALL_KEY)
        self._add(keys, inline_bytes_max)
        call = self.parts.pop(keys)
        if not (self.parts or self._absent or self.has_class) and len(keys) == 1:
            return call.parcel
        lazy = [key for own in self.parts if all(map(_is_lazy, own)) for key in own]
        parts = [
            (
                own,
                self._version(own, part),
                part.parcel,
                self._dependencies(own, part, own[0] in lazy),
            )
            for own, part in self.parts.items()
        ]
        # An initializer's pickle omits the id of the run, so that the next `Parallel` sends the
        # same pickle and reuses the initialized processes.
        round, prepared = (
            (b"", self.assigned) if self._is_initializer else (self.serializer.round, ())
        )
        kept = lazy if round and self.serializer.lifetime is Lifetime.CALL else None
        whole = Reduced(
            install, [*self._absent], parts, round, keys[1:], call.parcel, kept, sorted(prepared)
        )
        return Pickler(self.serializer.arrays).pack(whole, inline_bytes_max)

    def ensure_pickled(self, key: Key, by: Key) -> None:
        """Pickle the global `key` now, unless it is already pickled.

        `by` is the global or call that refers to `key`. If `key` in turn refers to `by`, this
        raises `_MustPickleTogether`, so that the two are pickled together.
        """
        keys = self._group(key)
        if keys in self._in_progress:
            raise _MustPickleTogether(key, by)
        if keys not in self.parts:
            self._add(keys)

    def _group(self, key: Key) -> tuple[Key, ...]:
        return self._groups.get(key, (key,))

    def _add(self, keys: tuple[Key, ...], inline_bytes_max: float | None = None) -> None:
        pickler = _CallPickler(self, keys)
        values = [self._call if key == _CALL_KEY else _value(key) for key in keys]
        self._in_progress.append(keys)
        try:
            if inline_bytes_max is None:
                parcel = pickler.pack(values)
                if held := self._initializer_globals_in(pickler, keys):
                    pickler = _CallPickler(self, keys)
                    pickler.refer_by_name(held)
                    parcel = pickler.pack(values)
            else:
                parcel = pickler.pack(values if len(keys) > 1 else self._call, inline_bytes_max)
        except Exception as error:
            # Python 3.14's pickle adds notes of its own, so search for ours by its prefix.
            notes = getattr(error, "__notes__", ())
            if keys[0] != _CALL_KEY and not any(
                note.startswith(GLOBAL_NOTE_PREFIX) for note in notes
            ):
                error.add_note(f"{GLOBAL_NOTE_PREFIX} {keys[0][1]!r}")
            raise
        self._in_progress.pop()
        self.parts[keys] = _PickledGroup(parcel, pickler.uses, pickler.has_lru_cache, pickler.held)
        if keys[0] != _CALL_KEY:
            self._record_owner(keys[0], pickler.memo.copy(), len(pickler.held))
        elif self.is_shared:
            self._call_memo = pickler.memo.copy()
        for key in pickler.uses:
            if key[1] not in (_script.namespace(key[0]) or ()):
                self._absent[key] = None
            elif (other := self._group(key)) not in self.parts and other not in self._in_progress:
                self._add(other)
        if keys[0] == _CALL_KEY and self._owners:
            for shared in self._owners.keys() & pickler.memo.copy().keys():
                if self._is_shared_with_call(*self._owners[shared]):
                    raise _MustPickleTogether(_CALL_KEY, self._owners[shared][1])

    def _is_shared_with_call(self, value: object, holder: Key) -> bool:
        # In a process pool, arguments are copies. They must not replace an initialized global.
        is_kept = (
            self._is_initializer or self.serializer.is_pool or holder in self.serializer.prepared
        )
        return type(value) is object or not is_kept

    def held(self) -> dict[int, object]:
        held = {at: one[0] for at, one in self._owners.items() if self._is_shared_with_call(*one)}
        own = self._call_memo.items()
        return held | {
            at: one for at, (_, one) in own if type(one) not in _IMMUTABLE and has_identity(one)
        }

    def _initializer_globals_in(self, pickler: "_CallPickler", keys: tuple[Key, ...]) -> list[Key]:
        """Return the mutable globals in `pickler`'s output that the user's `initializer` uses.

        Tasks must see what the initializer does to these globals on the worker, but the pickle
        holds copies of the program's values. So the caller pickles again, with the names of these
        globals in place of their values.
        """
        found: dict[int, Key] = {}
        prepared = self.serializer.prepared
        memo = pickler.memo.copy() if prepared and {*keys}.isdisjoint(prepared) else {}
        if memo:
            for key in prepared:
                value = (_script.namespace(key[0]) or {}).get(key[1])
                if id(value) in memo and type(value) not in _IMMUTABLE and has_identity(value):
                    found.setdefault(id(value), key)
        return list(found.values())

    def _record_owner(self, key: Key, memo: dict[int, tuple[int, object]], first: int) -> None:
        for identity, (place, value) in memo.items():
            if place >= first and type(value) not in _IMMUTABLE and has_identity(value):
                holder = self._owners.setdefault(identity, (value, key))[1]
                if holder != key:
                    raise _MustPickleTogether(key, holder)

    def version_of(self, key: Key) -> Version:
        return self._version(self._group(key), self.parts[self._group(key)])

    def _version(self, keys: tuple[Key, ...], part: _PickledGroup) -> Version:
        # The initializer has rebound this global on workers, so mutations of the program's own
        # object must not produce a new version.
        replaced = self.serializer.replaced.get(keys[0])
        if replaced and len(keys) == 1 and replaced[0] is _value(keys[0]):
            return replaced[1]
        digest = digest_of(part.parcel, *(repr(self.version_of(key)).encode() for key in part.held))
        if not self.serializer.is_program:
            return digest, None
        # Compare ids as well, because assigning an equal value, as in `results = []`, is a change.
        now = digest, [id(_value(key)) for key in keys]
        before, number = _last_sent.get(keys, (None, 0))
        if before != now:
            _last_sent[keys] = now, (number := next(_version_numbers))
        return now[0], number

    def _dependencies(self, keys: tuple[Key, ...], part: _PickledGroup, is_lazy: bool) -> list[Key]:
        """Return the globals whose changes invalidate the state that is cached in `keys`.

        For a `functools.cache`, they are those that its function uses, directly or not.
        """
        if is_lazy and self.serializer.lifetime is not Lifetime.PROCESS:
            return [*self._absent, *(key for own in self.parts if own != keys for key in own)]
        todo = [part] if part.has_lru_cache else []
        reached: dict[Key, None] = {}
        while todo:
            for key in todo.pop().uses:
                if key not in reached and self._group(key) in self.parts:
                    todo.append(self.parts[self._group(key)])
                reached[key] = None
        return [key for key in reached if key not in keys]


class ArgumentPickler(Pickler):
    """A pickler that also handles locks, queues and other `multiprocessing` objects."""

    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        if kind.__module__.startswith("multiprocessing.") or type(kind).__module__ == "_ctypes":
            from allhands._serialize import _multiprocessing

            return _multiprocessing.reduce(value, self.arrays)
        return super().reducer_override(value)


class _CallPickler(ArgumentPickler):
    _dynamic_function_reduce = _submodules.reduce

    def __init__(self, packer: _Packer, keys: tuple[Key, ...]) -> None:
        super().__init__(packer.serializer.arrays)
        self._packer = packer
        self._keys = keys
        self.uses: list[Key] = []
        self.has_lru_cache = False
        self._preserved_numbers = itertools.count()
        self.held: list[Key] = []

    def refer_by_name(self, held: list[Key]) -> None:
        """Make this pickler write the names of the globals in `held` instead of their values.

        Unpickling looks the names up in the executor process, so tasks see any changes that the
        user's `initializer` has made to those globals.
        """
        import pickletools

        for key in held:
            self._packer.ensure_pickled(key, self._keys[0])
            # `reducer_override` is not called for lists and dicts. So preload the object into the
            # memo of both the pickler and the unpickler.
            lookup = pickletools.optimize(pickle.dumps(Reduced(as_arrived, *key), 3))
            self._file.write(lookup.removesuffix(pickle.STOP) + pickle.MEMOIZE + pickle.POP)
        self.memo = {id(value): (at, value) for at, value in enumerate(map(_value, held))}
        self.held = held
        self.uses += held

    def reducer_override(self, value: Any) -> Any:
        if id(value) in PICKLED_BY_NAME:
            return NotImplemented
        kind = type(value)
        if kind is object:
            # A sentinel must keep its identity when globals are reloaded, since a cache may hold
            # it.
            return outlasting, (next(self._preserved_numbers), Reduced(object))
        if not isinstance(value, DEFINITION_TYPES):
            if kind.__name__ == "ndarray" and "multiprocessing.sharedctypes" in sys.modules:
                from allhands._serialize import _multiprocessing

                # A global array in shared memory stays shared, as it would in a forked process.
                if self._keys[0] != _CALL_KEY and (
                    view := _multiprocessing.reduce_view(value, self.arrays)
                ):
                    return view
            return super().reducer_override(value)
        place = _script.qualified_name(value)
        if place and (key := (place[0], place[1][0])) not in self._keys:
            self._packer.ensure_pickled(key, self._keys[0])
            self.uses.append(key)
            return _script.find, (place,)
        reduced = super().reducer_override(value)
        if reduced is NotImplemented:
            return reduced
        if kind is _script.LRU_CACHE_TYPE:
            self.has_lru_cache = True
            return (
                outlasting,
                (next(self._preserved_numbers), Reduced(reduced[0], *reduced[1])),
                reduced[2],
            )
        if isinstance(value, FunctionType) and (script := _script.script_of(value)):
            make, (code, _, *more), state, *rest = reduced
            state[1]["__globals__"] = {}
            self.uses += [(script, name) for name in _script.global_names(code)]
            self._packer.assigned.update((script, name) for name in _script.assigned_names(code))
            if "__subclasses__" in code.co_names:
                self.uses += [(script, name) for name in _script.subclass_names(script)]
            namespace = Reduced(_script.receive, script, value.__globals__.get("__package__"))
            return make, (code, namespace, *more), state, *rest
        return reduced

    def reduce_class(self, cls: type, make: Any, args: Any, state: Any, *rest: Any) -> Any:
        make, args, state, *_, fill = super().reduce_class(cls, make, args, state, *rest)
        self._packer.has_class = True
        return *reduce_unless_defined(cls, make, args), (fill, state), None, None, refill


def _is_lazy(key: Key) -> bool:
    return _value(key) is None or (type(_value(key)) is dict and not _value(key))


def _value(key: Key) -> Any:
    return (_script.namespace(key[0]) or {})[key[1]]


_IMMUTABLE = frozenset({str, bytes, tuple, frozenset, type, FunctionType, ModuleType})


def has_identity(value: object) -> bool:
    """Whether two references to `value` must still be one object after unpickling.

    True for mutable objects and sentinels. False for functions, classes and library constants.
    """
    kind = type(value)
    if kind is object or isinstance(value, dict | list | set | bytearray | deque | SimpleNamespace):
        return True
    if isinstance(value, (*DEFINITION_TYPES, enum.Enum, ModuleType, Reduced)):
        return False
    if _script.namespace(kind.__module__) is not None or _tensors.is_tensor(value):
        return True
    if kind.__module__.partition(".")[0] in sys.stdlib_module_names:
        return kind.__module__ in ("random", "array", "argparse")
    return kind.__hash__ in (None, object.__hash__) and kind.__name__ not in ("ufunc", "Array")
