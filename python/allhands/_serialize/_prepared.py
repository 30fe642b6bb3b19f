"""A *prepared function* is pickled with its globals and settings once, for any number of calls.

Every way of calling asks for one before each call or batch. As long as snapshots show no change,
it gets the same one again.
"""

import time
import weakref
from dataclasses import dataclass
from functools import partial
from types import FunctionType, MethodType
from typing import Any

from allhands._native import REPEATED_PICKLE_BYTES_MAX
from allhands._serialize import _reuse, _script
from allhands._serialize._cloudpickle import ID_OF_CLASS
from allhands._serialize._globals import CallSerializer, PickledCall
from allhands._serialize._pickling import Parcel, Pickler, Reduced, unpack
from allhands._serialize._snapshot import is_worth_a_snapshot

PREPARED_MAX = 64


@dataclass(slots=True, eq=False)
class Prepared:
    #: The pickles of the function and of its globals, for `_installer.load`.
    parcels: list[Parcel]
    pickled: PickledCall
    #: Whether a pickle is still inline that would better be stored, if it is used again.
    is_bulky: bool


class Preparer:
    """Prepares the functions of one `Parallel`, `Executor` or `@task`.

    `reads_all_results`: no other process, and no later program, reads the results of the calls.
    """

    def __init__(self, serializer: CallSerializer, *, reads_all_results: bool) -> None:
        self._serializer = serializer
        self._reads_all_results = reads_all_results
        self._recent = _reuse.Dependents()
        self._misses: dict[object, int] = {}
        #: The classes that results may name without their definitions, kept alive for them.
        self._classes: set[type] = set()

    def prepare(self, values: list[Any], inline_bytes_max: int) -> Prepared:
        """Pickle a function and what comes with it, or return the last pickle if it is current."""
        key = inline_bytes_max, *map(_identity, filter(callable, values))
        last: Prepared | None = self._recent.get(key)
        if last is not None and self._serializer.is_current(last.pickled, values):
            self._misses.pop(key, None)
            last.pickled.own.used_at = time.perf_counter()
            if last.is_bulky:
                last.parcels = self._parcels(last.pickled, REPEATED_PICKLE_BYTES_MAX)
                last.is_bulky = False
            return last
        self._recent.pop(key, None)
        for cache in self._recent, self._misses:
            if len(cache) >= PREPARED_MAX:
                cache.clear()
        misses = self._misses.get(key, 0)
        self._misses[key] = misses + 1
        discard = partial(_discard, weakref.ref(self._recent), key)
        pickled = self._serializer.pickle(
            values, inline_bytes_max, discard if is_worth_a_snapshot(misses) else None
        )
        prepared = self._finish(pickled, inline_bytes_max)
        if pickled.can_be_checked():
            self._recent[key] = prepared
            if pickled.own.is_large:
                _reuse.start_sweeping()
        return prepared

    def clear(self) -> None:
        self._recent.clear()

    def prepare_once(self, values: list[Any], inline_bytes_max: int) -> Prepared:
        return self._finish(self._serializer.pickle(values, inline_bytes_max), inline_bytes_max)

    def _finish(self, pickled: PickledCall, inline_bytes_max: int) -> Prepared:
        parcels = self._parcels(pickled, inline_bytes_max)
        longest = max(len(parcel[0]) for parcel in parcels)
        is_bulky = self._serializer.is_program and longest > REPEATED_PICKLE_BYTES_MAX
        return Prepared(parcels, pickled, is_bulky)

    def _parcels(self, pickled: PickledCall, inline_bytes_max: int) -> list[Parcel]:
        arrays = self._serializer.arrays
        groups = pickled.groups.values() if self._reads_all_results else ()
        classes = [cls for group in groups for cls in group.classes if _script.qualified_name(cls)]
        self._classes.update(classes)
        function = pickled.own.parcel
        if len(function[0]) > inline_bytes_max:
            function = Pickler(arrays).pack(Reduced(unpack, function), 0)
        both = pickled.installation, [ID_OF_CLASS[cls] for cls in classes]
        data, *handles = Pickler(arrays).pack(both, inline_bytes_max)
        # Executors know globals by these bytes, which alone may only point to an array. Pickle
        # ignores what follows its end.
        return [function, (data + pickled.globals_digest, *handles)]  # type: ignore[list-item]


def _identity(value: Any) -> object:
    """What stays the same when a loop makes a lambda, a method or a `partial` anew."""
    kind = type(value)
    if kind is FunctionType:
        return id(value.__code__)
    if kind is MethodType:
        return id(value.__func__), id(value.__self__)
    if issubclass(kind, partial):
        return _identity(value.func), *map(_identity, filter(callable, value.args))
    return id(value)


def _discard(recent: "weakref.ref[_reuse.Dependents]", key: object) -> None:
    if cache := recent():
        cache.pop(key, None)
