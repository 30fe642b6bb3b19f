"""Remembers with which code a function has run lately, in an entry of the cache.

A key is a hash, so it cannot tell where results of other code are, or why they are passed over.
The history can. It is only a hint: if it is lost, calls are computed again without a word.
"""

import marshal
import os
import threading
import zlib
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple

from allhands._caching._entry import Entry
from allhands._errors import ClusterError, TaskError
from allhands._submit import _session
from allhands._submit._calls import native_function
from allhands._worker import _output

if TYPE_CHECKING:
    from allhands._caching._keys import Code, Key

#: The namespace of all histories. Among the results, they would count against `reduce_size`.
NAMESPACE = "(versions of code)"

#: A miss with `any-build` costs up to two lookups for each record.
RECORDS_MAX = 12

#: A loop over a global gives every call another code. A process records only so many.
OWN_RECORDS_MAX = 4

#: This keeps a history small enough for the coordinators to store it.
PARTS_MAX = 3000

#: After so many misses that other code had not computed either, the arguments are taken to be new.
PROBES_MAX = 8


def setting() -> str:
    """The program's `ALLHANDS_RESUME`: "any-build", "this-build" or ""."""
    context = _session.entered
    value = os.environ.get("ALLHANDS_RESUME", "") if context is None else context.resume
    if value not in ("", "any-build", "this-build"):
        raise ValueError(
            "the variable ALLHANDS_RESUME must be `any-build`, to use the results of other code, "
            f"or `this-build`, not {value!r}"
        )
    return value


class _Record(NamedTuple):
    version: bytes
    values: bytes
    #: The run of a program that has last written it.
    run: str
    #: The beginning of each part's digest.
    parts: dict[str, bytes]


class OtherCode(NamedTuple):
    """Code under which a call may have a result."""

    version: bytes
    values: bytes
    #: What differs from the call's own code, such as "`util.mid`".
    difference: str


class History:
    """The history of one function, as this process has read and extended it."""

    def __init__(self, name: str, identity: str) -> None:
        self._entry = Entry(native_function(name, (NAMESPACE, 0, None)), name, identity)
        self._lock = threading.RLock()
        self._is_read = False
        #: Newest first.
        self._records: list[_Record] = []
        self._own: dict[Code, _Record] = {}
        #: The first run that could have told of the results of old releases.
        self._first_run = ""
        self._probes_left = PROBES_MAX

    def note(self, key: "Key") -> None:
        """Record that the function runs with the code of `key`. This is called for each call."""
        if key.code in self._own or len(self._own) >= OWN_RECORDS_MAX:
            return

        with self._lock:
            if not self._is_read:
                self._read()

            parts = {label: digest[:4] for label, digest in islice(key.parts().items(), PARTS_MAX)}
            is_latest = not self._own and [one[:2] for one in self._records[:1]] == [key.code]
            self._own[key.code] = _Record(*key.code, _output.run, parts)

            is_first = not self._first_run and setting() != "any-build"
            if is_first:
                self._first_run = _output.run
            if is_first or not is_latest:
                self._write()

    def is_new(self) -> bool:
        """Whether the user has yet to hear of results that 0.1.5 or older has stored."""
        return self._first_run == _output.run

    def has_one_code(self) -> bool:
        """Whether all results from before this process are of the same code."""
        return len(self._records) == 1

    def take_probe(self) -> bool:
        """Whether to find out if a miss is due to other code. This bounds the lookups for that."""
        self._probes_left -= 1
        return self._probes_left >= 0

    def end_probes(self) -> None:
        self._probes_left = 0

    def others(self, key: "Key") -> list[OtherCode]:
        """Return the code under which the call may have a result, the best first."""
        version, values = key.code
        if all(record[:2] == key.code for record in self._records):
            return []
        parts = key.parts()

        # The data may be the parameter of a sweep, so the same values come first.
        found: dict[tuple[bytes, bytes], str] = {}
        for record in self._records:
            if record.version != version:
                found.setdefault((record.version, values), _difference(record, parts, False))

        if sum(own.version == version for own in list(self._own)) == 1 and key.code in self._own:
            for record in filter(self._has_constant_values, self._records):
                if record[:2] not in self._own:
                    found.setdefault(record[:2], _difference(record, parts, True))
        return [OtherCode(*code, difference) for code, difference in found.items()]

    def _has_constant_values(self, record: _Record) -> bool:
        """Other values are an edit only if neither run has changed them from call to call."""
        of_run = [one.version for one in self._records if one.run == record.run]
        return record.run != _output.run and of_run.count(record.version) == 1

    def _read(self) -> None:
        self._is_read = True
        with suppress(ClusterError, TaskError):
            if found := self._entry.read(self._entry.find()):
                self._first_run, records = marshal.loads(zlib.decompress(found[0]))
                self._records = [_Record(*one) for one in records]

    def _write(self) -> None:
        earlier = [one for one in self._records if one[:2] not in self._own]
        records = [*reversed(self._own.values()), *earlier][:RECORDS_MAX]
        data = zlib.compress(marshal.dumps((self._first_run, [*map(tuple, records)]), 2))
        with suppress(ClusterError, TaskError):
            self._entry.write(data, 0)


#: The histories that this process has opened, each with the session that it was read from.
_histories: dict[tuple[object, ...], tuple[History, object]] = {}
os.register_at_fork(after_in_child=_histories.clear)


def history_of(name: str, *identity: object) -> History:
    """`identity` tells the function from others of its name, such as that of another project."""
    place = name, _output.run, *identity
    session = _session.current()
    known = _histories.get(place)
    if known is None or known[1] is not session:
        known = _histories[place] = History(name, ascii(identity)), session
    return known[0]


def _difference(record: _Record, parts: dict[str, bytes], with_values: bool) -> str:
    """Name the part that best explains why the code is not that of `record`."""
    kinds = ["code", "text", "name", *["value"] * with_values, "module", "package"]
    changed = [
        (label not in parts or label not in record.parts, kinds.index(kind), name)
        for label in parts | record.parts
        for kind, name in [label.split(" ")[:2]]
        if kind in kinds and parts.get(label, b"")[:4] != record.parts.get(label, b"")
    ]
    if not changed or len(parts) > PARTS_MAX:
        return "the code"

    # A part that has come or gone is mostly the result of an edit to another.
    _, kind, name = min(changed)
    prefix = {"module": "the top level of ", "package": "the package "}.get(kinds[kind], "")
    return f"{prefix}`{name}`"
