"""Remembers the script's globals at the moment when a standard pool would have forked.

Which of them tasks need is known only at a call, and the program may have moved on by then.
"""

import threading
import weakref
from collections import deque
from itertools import chain, islice
from typing import Any

from allhands import _user_code
from allhands._serialize import _script
from allhands._serialize._installer import Key
from allhands._serialize._pickling import SCALAR_TYPES

#: How many items of a container are compared, besides its length.
ITEMS_MAX = 1000

#: A fork has its own copy of a global lock for threads, so a new one serves as well.
THREAD_LOCK_REDUCERS = {
    type(threading.Lock()): lambda _: (threading.Lock, ()),
    type(threading.RLock()): lambda _: (threading.RLock, ()),
}


class Fork:
    def __init__(self) -> None:
        values = dict(_script.namespace("__main__") or {})
        # An earlier pool is often among the globals, and must be able to end.
        self._weak = {
            name: weakref.ref(one) for name, one in values.items() if type(one).__weakrefoffset__
        }
        self._strong = {name: one for name, one in values.items() if name not in self._weak}
        self._outlines = {name: _outline(one) for name, one in values.items()}

    def values(self, keys: tuple[Key, ...]) -> dict[Key, Any]:
        """The values that these globals had, if they existed and are still alive."""
        found = {}
        for key in [key for key in keys if key[0] == "__main__"]:
            if key[1] in self._strong:
                found[key] = self._strong[key[1]]
            elif key[1] in self._weak and (value := self._weak[key[1]]()) is not None:
                found[key] = value
        return found

    def warn_if_changed(self, key: Key) -> None:
        """Call this when the global is taken. It warns once."""
        if key[0] != "__main__" or key[1] not in self._outlines:
            return
        outline = self._outlines.pop(key[1])
        values = self.values((key,))
        if not values or _outline(values[key]) != outline:
            _user_code.warn_without_raising(
                f"the program has changed its global {key[1]!r} since it made this pool. Tasks get "
                "the new state, where a fork would have kept the old one: make the pool later, or "
                "change a copy"
            )


def _outline(value: Any) -> object:
    """What a container or an object of the script holds, one level deep."""
    kind = type(value)
    is_of_script = (value if issubclass(kind, type) else kind).__dict__.get(
        "__module__"
    ) == "__main__"
    if issubclass(kind, list | set | deque):
        length, items = len(value), iter(value)
    elif issubclass(kind, dict):
        length, items = len(value), chain.from_iterable(value.items())
    elif is_of_script or kind.__name__.endswith("Namespace"):
        found = vars(value) if issubclass(kind, type) else _script.attributes(value)
        own = [one for one in found.items() if not one[0].startswith("__")]
        length, items = len(own), chain.from_iterable(own)
    else:
        return None
    first = list(islice(items, ITEMS_MAX))
    return length, [
        one if type(one) in SCALAR_TYPES or type(one) is str else id(one) for one in first
    ]
