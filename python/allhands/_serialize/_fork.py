"""Remembers the program's globals at the moment when a standard pool would have forked.

Which of them tasks need is known only at a call, and the program may have moved on by then.
"""

import sys
import threading
import weakref
import zlib
from collections import deque
from contextlib import suppress
from itertools import chain, islice
from typing import Any

from allhands import _user_code
from allhands._serialize import _script
from allhands._serialize._installer import Key
from allhands._serialize._pickling import SCALAR_TYPES

#: How many objects of a global are compared, and how many elements of an array among them.
OBJECTS_MAX = 10_000
ELEMENTS_MAX = 100_000

#: An earlier pool is often among the globals. If the program never closes its pools, each would
#: keep the one before it alive. So only the latest few keep their values.
OPEN_FORKS_MAX = 4

#: A fork has its own copy of a global lock for threads, so a new one serves as well.
THREAD_LOCK_REDUCERS = {
    type(threading.Lock()): lambda _: (threading.Lock, ()),
    type(threading.RLock()): lambda _: (threading.RLock, ()),
}

_open_forks: "weakref.WeakKeyDictionary[Fork, None]" = weakref.WeakKeyDictionary()


class Fork:
    def __init__(self) -> None:
        self._script = dict(_script.namespace("__main__") or {})
        self._outlines = {name: _outline(value) for name, value in self._script.items()}
        self._modules = {
            name: _script.attributes(module).copy()
            for name, module in list(sys.modules.items())
            if name.partition(".")[0] not in sys.stdlib_module_names
        }
        _open_forks[self] = None
        for earlier in list(_open_forks)[:-OPEN_FORKS_MAX]:
            earlier.release()

    def release(self) -> None:
        """Let go of the values. Calls then get the current ones, with a warning if those differ."""
        self._script, self._modules = {}, {}
        _open_forks.pop(self, None)

    def values(self, keys: tuple[Key, ...]) -> dict[Key, Any]:
        """The values that these globals of the script had, if they existed."""
        script = self._script
        return {key: script[key[1]] for key in keys if key[0] == "__main__" and key[1] in script}

    def globals_of(self, module: str) -> dict[str, Any] | None:
        return self._modules.get(module)

    def warn_if_changed(self, key: Key) -> None:
        """Call this when the global is taken. It warns once."""
        script, name = key
        if script != "__main__" or (outline := self._outlines.pop(name, None)) is None:
            return
        value = self._script.get(name, (_script.namespace(script) or {}).get(name))
        if _outline(value) != outline:
            _user_code.warn_without_raising(
                f"the program has changed its global {name!r} since it made this pool. Tasks get "
                "the new state, where a fork would have kept the old one: make the pool later, or "
                "change a copy"
            )


def _outline(value: object) -> int:
    """A hash of what is near the top of `value`. It runs no code of the program's."""
    values = [value]
    marks: list[object] = []
    # The list grows while it is read.
    for one in islice(values, OBJECTS_MAX):
        if type(one) in SCALAR_TYPES or type(one) is str:
            marks.append(one if one == one else "NaN")
            continue
        marks.append(id(one))
        # Another thread may be changing it.
        with suppress(RuntimeError, TypeError, ValueError):
            marks.append(_look_into(one, values))
    return hash(tuple(marks))


def _look_into(value: Any, found: list[object]) -> object:
    """Add the objects in `value` to `found`, and return its length or a checksum."""
    kind = type(value)
    room = max(OBJECTS_MAX - len(found), 0)
    if kind.__name__ == "ndarray" or kind is bytearray:
        elements = value if kind is bytearray else value.flat
        sample = elements[:: len(elements) // ELEMENTS_MAX + 1]
        return len(elements), zlib.crc32(sample if kind is bytearray else sample.tobytes())
    if issubclass(kind, dict):
        found += islice(chain.from_iterable(dict.items(value)), room)
        return dict.__len__(value)
    for base in list, tuple, set, deque:
        if issubclass(kind, base):
            found += islice(base.__iter__(value), room)
            return base.__len__(value)
    is_class = issubclass(kind, type)
    is_of_script = vars(value if is_class else kind).get("__module__") == "__main__"
    if not (is_of_script or kind.__name__.endswith("Namespace")):
        return None
    attributes = dict(vars(value) if is_class else _script.attributes(value))
    # Pickling adds attributes of this kind.
    names = tuple(name for name in attributes if not name.endswith("__"))
    found += [attributes[name] for name in names[:room]]
    return names
