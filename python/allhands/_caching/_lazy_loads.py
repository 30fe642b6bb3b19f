"""Covers what a function with `functools.cache` holds, for the keys of `Memory`.

If a cached call has filled such a cache, its reads were recorded, and count for all later calls.
But the program may also have filled it unobserved. Its contents then count, like those of a global.
"""

import gc
import weakref
from types import FunctionType
from typing import Any, NamedTuple

from allhands import _native
from allhands._caching._code import digest_of
from allhands._caching._definitions import is_of_library
from allhands._caching._graph import Graph
from allhands._caching._values import Role

#: Up to this size, a cache that was cleared and filled again is told by the objects in it.
COMPARED_ENTRIES_MAX = 64


class Contents(NamedTuple):
    """What the program has put into a cache unobserved."""

    digest: bytes
    #: The files of the connections and file objects among that.
    files: tuple[str, ...]


class _Known(NamedTuple):
    contents: Contents
    misses: int
    objects: list[object]


_EMPTY = Contents(b"", ())
_known: weakref.WeakKeyDictionary[Any, _Known] = weakref.WeakKeyDictionary()


def of_user(caches: list[Any]) -> list[Any]:
    """What an installed package keeps for itself follows from its version."""
    return [
        cache
        for cache in dict.fromkeys(caches)
        if type(cache.__wrapped__) is not FunctionType or not is_of_library(cache.__wrapped__)
    ]


def unobserved_contents(cache: Any) -> Contents:
    if not cache.cache_info().currsize:
        _known.pop(cache, None)
        return _EMPTY

    known = _known.get(cache)
    if known and _is_unchanged(cache, known):
        return known.contents

    if not _native.is_recording():
        graph = Graph()
        form = graph.describe_input(_objects_in(cache), Role.GLOBAL)
        _remember(cache, Contents(digest_of(form), tuple(graph.holdings.files)))
    else:
        accept(cache)
    return _known[cache].contents


def accept(*caches: Any) -> None:
    """Note that whatever has entered `caches` since the last look was observed."""
    for cache in caches:
        known = _known.get(cache)
        _remember(cache, known.contents if known else _EMPTY)


def _remember(cache: Any, contents: Contents) -> None:
    info = cache.cache_info()
    objects = _objects_in(cache) if info.currsize <= COMPARED_ENTRIES_MAX else []
    _known[cache] = _Known(contents, info.misses, objects)


def _is_unchanged(cache: Any, known: _Known) -> bool:
    if cache.cache_info().misses != known.misses:
        return False
    return not known.objects or {*map(id, known.objects)} == {*map(id, _objects_in(cache))}


def _objects_in(cache: Any) -> list[object]:
    """The arguments and results in a cache. Only the garbage collector is shown them."""
    name = getattr(cache, "__qualname__", None)
    objects: list[object] = []
    for part in gc.get_referents(cache):
        is_class_of_cache = isinstance(part, type) and part.__module__ == "functools"
        if is_class_of_cache or type(part) is object or part is cache.__wrapped__:
            continue
        # An executor replaces `__wrapped__` by a copy.
        is_wrapped = type(part) is FunctionType and part.__qualname__ == name
        if is_wrapped or part is vars(cache):
            continue

        # A bounded cache shows its entries one by one, and its table has only links to them.
        is_table = type(part) is dict and cache.cache_info().maxsize is None
        if is_table:
            objects += [*part.keys(), *part.values()]
        elif type(part) is not dict or not _has_links(part):
            objects.append(part)
    return objects


def _has_links(table: dict[object, object]) -> bool:
    return type(next(iter(table.values()), None)).__name__ == "_lru_list_elem"
