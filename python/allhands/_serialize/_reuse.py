"""Keeps the pickles of the script's globals, for as long as their snapshots show no change."""

import os
import sys
import threading
import time
import weakref
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from types import CodeType
from typing import Any, TypeAlias

from allhands._native import REPEATED_PICKLE_BYTES_MAX, Snapshot
from allhands._serialize import _arrays, _script, _versions
from allhands._serialize._arrays import Arrays
from allhands._serialize._installer import Key, Version
from allhands._serialize._pickling import Parcel, Pickler, Reduced, unpack

#: Globals that are pickled together, and the settings that their pickle depends on.
Place: TypeAlias = tuple[tuple[Key, ...], object]

GROUPS_MAX = 4096
#: How many large closures or bound objects one pool keeps the pickles of.
LARGE_FUNCTIONS_MAX = 4

#: How often large pickles are checked for globals that the program has replaced or deleted.
SWEEP_SECONDS = 1.0
#: A large pickle is dropped when it has been unused for this many times as long as it took to make.
IDLE_RATIO = 50

#: The program is told if looking for changes has taken this long, and most of its time.
SLOW_CHECK_SECONDS = 1.0

_ABSENT = object()


@dataclass(slots=True, eq=False)
class PickledGroup:
    """The pickle of one group of globals, or of a call."""

    parcel: Parcel
    digest: bytes
    #: The ids of the globals' values. Assigning an equal value, as in `results = []`, is a change.
    ids: list[int]
    #: Whether each of the globals is `None` or `{}`.
    is_lazy: bool
    #: The other globals that the pickle, or a function in it, refers to.
    uses: list[Key]
    #: Those of them that must be unpickled before it.
    needs: list[Key]
    #: The initializer's globals, which are in the pickle only as references by name.
    held: list[Key]
    #: The globals that its functions assign.
    assigned: set[Key]
    classes: list[type]
    #: The code of each of its lambdas and closures, by the function's id.
    nameless: dict[int, CodeType]
    has_lru_cache: bool
    #: Whether a value in it has a stored copy.
    has_arrays: bool
    #: The globals that are named by pickles which a library has made.
    nested_uses: list[Key]
    #: The ids of the objects in the pickle that must keep their identity, and of its sentinels.
    objects: frozenset[int] = frozenset()
    sentinels: frozenset[int] = frozenset()
    #: None if the values must be pickled again to see a change.
    snapshot: Snapshot | None = None
    #: Without a snapshot, the objects themselves, so that their ids stay valid. With one, weak
    #: references that discard the pickle when one of its large arrays is freed.
    references: list[Any] = field(default_factory=list)
    #: The version of a frozen group, which is never checked.
    frozen_as: Version | None = None
    #: How many pickles of these globals before this one were made without ever being reused.
    misses: int = 0
    is_reused: bool = False
    #: How long it took to make, and when it was last used.
    seconds: float = 0
    used_at: float = 0
    nbytes: int = field(init=False)

    def __post_init__(self) -> None:
        self.nbytes = len(self.parcel[0]) + sum(array.nbytes for array in self.parcel[1])

    @property
    def is_large(self) -> bool:
        return self.nbytes > REPEATED_PICKLE_BYTES_MAX

    def large_arrays(self) -> list[object] | None:
        """The known ones of the arrays that have a stored copy. None if it has no such array."""
        if not self.has_arrays:
            return None
        alive = [reference() for reference in self.references] if self.snapshot is not None else []
        return [one for one in alive if one is not None]

    def is_idle(self) -> bool:
        return time.perf_counter() - self.used_at > max(SWEEP_SECONDS, IDLE_RATIO * self.seconds)

    def overlaps(self, other: "PickledGroup") -> bool:
        """Whether the two pickles have an object in common that must stay one object."""
        return not (
            self.objects.isdisjoint(other.objects)
            and self.nameless.keys().isdisjoint(other.nameless)
        )

    def is_current(self, keys: tuple[Key, ...], arrays: Arrays) -> bool:
        """Whether the globals `keys` would be pickled the same again."""
        values = values_of(keys)
        if [*map(id, values)] != self.ids:
            new = (one for one, last in zip(values, self.ids, strict=True) if id(one) != last)
            return self.frozen_as is not None and not any(map(callable, new))
        if self.snapshot is None:
            return self.frozen_as is not None
        begun = time.perf_counter()
        if not self.snapshot.matches(values, arrays):
            return False
        if self.nbytes > REPEATED_PICKLE_BYTES_MAX:
            self.used_at = time.perf_counter()
            note_check(keys, self.used_at - begun)
        self.is_reused = True
        return True


def values_of(keys: tuple[Key, ...]) -> list[Any]:
    return [(_script.namespace(script) or {}).get(name, _ABSENT) for script, name in keys]


def stored(parcel: Parcel) -> Parcel:
    """Turn a large pickle that calls repeat into an array, which each worker fetches once."""
    if len(parcel[0]) <= REPEATED_PICKLE_BYTES_MAX:
        return parcel
    return Pickler(Arrays()).pack(Reduced(unpack, parcel), 0)


class Dependents(dict[Any, Any]):
    """A cache of prepared functions. They hold groups, so it is emptied when a large one goes."""

    def __init__(self) -> None:
        _dependents[id(self)] = self


_groups: dict[Place, PickledGroup] = {}
#: For the globals whose last pickle was not kept: its digest, and their count of misses.
_unkept: dict[Place, tuple[bytes, int]] = {}
_dependents: weakref.WeakValueDictionary[int, Dependents] = weakref.WeakValueDictionary()
_sweeper: threading.Thread | None = None


def find(place: Place, arrays: Arrays) -> PickledGroup | None:
    """Return the last pickle of these globals, unless they may have changed."""
    group = _groups.get(place)
    if group is None or not group.is_current(place[0], arrays):
        discard(place)
        return None
    group.parcel = stored(group.parcel)
    return group


def misses(place: Place) -> int:
    return _unkept.get(place, (b"", 0))[1]


def keep(place: Place, group: PickledGroup) -> None:
    if len(_groups) + len(_unkept) >= GROUPS_MAX:
        clear()
    last_digest, group.misses = _unkept.pop(place, (b"", 0))
    if last_digest == group.digest:
        note_check(place[0], group.seconds)
    if group.snapshot is None:
        _unkept[place] = group.digest, group.misses + 1
        return
    _groups[place] = group
    if group.is_large:
        start_sweeping()


def start_sweeping() -> None:
    global _sweeper
    _sweep()
    if _sweeper is None or not _sweeper.is_alive():
        _sweeper = threading.Thread(target=_keep_sweeping, name="allhands-sweep", daemon=True)
        # A program that makes calls while it exits can start no thread, and needs none.
        with suppress(RuntimeError):
            _sweeper.start()


def discard(place: Place) -> None:
    if group := _groups.pop(place, None):
        _unkept[place] = group.digest, 0 if group.is_reused else group.misses + 1
        if group.is_large:
            _clear_dependents()


def clear() -> None:
    _groups.clear()
    _unkept.clear()
    _clear_dependents()


_arrays.holders_of_copies.append(clear)


def _clear_dependents() -> None:
    for reference in _dependents.valuerefs():
        if cache := reference():
            cache.clear()


def _sweep() -> bool:
    """Discard the large pickles that are outdated, idle or too many. False if none is left."""
    total = 0
    for place, group in reversed(_groups.copy().items()):
        if group.is_large:
            is_outdated = [*map(id, values_of(place[0]))] != group.ids
            if is_outdated or group.is_idle() or total + group.nbytes > _arrays.RECENT_BYTES_MAX:
                discard(place)
            else:
                total += group.nbytes
    for cache in filter(None, (reference() for reference in _dependents.valuerefs())):
        functions = [(key, one.pickled.own) for key, one in reversed(cache.copy().items())]
        for count, (key, own) in enumerate(one for one in functions if one[1].is_large):
            is_too_much = (
                count >= LARGE_FUNCTIONS_MAX or total + own.nbytes > _arrays.RECENT_BYTES_MAX
            )
            if is_too_much or own.is_idle():
                cache.pop(key, None)
            else:
                total += own.nbytes
    return _versions.release_replaced() or total > 0


def _keep_sweeping() -> None:
    """A snapshot holds the strings and numbers of a global, which `del` is expected to free."""
    while _sweep():
        time.sleep(SWEEP_SECONDS)


#: How often the program has called `freeze_globals`.
freezes = 0
#: The frozen groups of all calls but those of pools, which have their own.
frozen: dict[Place, PickledGroup] = {}
os.register_at_fork(after_in_child=frozen.clear)


def freeze_globals() -> None:
    """Take each global of the script once, as a fork does, and stop looking for changes.

    Normally each call checks the globals that its function uses, which takes time if they are
    large. After this line, tasks get the value that a global had at the first call that used it.

    A global is still sent again if you assign a new function, class or other callable to it, or if
    a call has another `max_nbytes` or `mmap_mode`. That also happens when a call first uses two
    globals that share an object, such as `prices` and `shop = [prices]`.

    A new `Pool` or `Executor` takes the globals anew. All calls do if you call this function again.
    Cached tasks and named runs always get the current values, which are part of their keys.

    Examples
    --------
    >>> import allhands
    >>> allhands.freeze_globals()  # doctest: +SKIP
    """
    global freezes
    freezes += 1
    frozen.clear()
    clear()


_started_at = time.perf_counter()
_check_seconds: Counter[str] = Counter()
#: Whether the program may still be told. It is told once, and tasks never are.
may_report = True


def note_check(keys: tuple[Key, ...], seconds: float) -> None:
    """Count the time that it took to find globals unchanged."""
    global may_report
    _check_seconds[keys[0][1]] += seconds  # type: ignore[assignment]
    total = _check_seconds.total()
    elapsed = time.perf_counter() - _started_at
    if may_report and not freezes and total > max(SLOW_CHECK_SECONDS, elapsed / 2):
        may_report = False
        [(name, _)] = _check_seconds.most_common(1)
        # A warning would make the program fail under `-W error`.
        print(
            f"allhands: checking globals for changes has taken {total:.1f} s of {elapsed:.1f} s, "
            f"most of all {name!r}. If the program does not change its globals between calls, "
            "add the line `allhands.freeze_globals()`",
            file=sys.stderr,
        )
