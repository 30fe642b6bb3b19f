"""Finds the strings in the code of a recorded call.

A file that only an earlier call's arguments have named is no input of later calls. But if the code
names it too, as it may a baseline, any call can get it from a cache of the process. And a process
that the call starts may run that code unobserved.
"""

import weakref
from contextlib import suppress
from types import CodeType, FunctionType
from typing import Any

from allhands import _reads
from allhands._caching._graph import Graph
from allhands._caching._keys import unwrapped
from allhands._wrapper import Applied

_searched: weakref.WeakSet[CodeType] = weakref.WeakSet()


@_reads.unobserved
def new_words(function: Any) -> frozenset[str]:
    """The strings and names in all code that `function` reaches, unless it was searched before."""
    function = unwrapped(function.args[0] if type(function) is Applied else function)[0]
    if type(function) is not FunctionType or function.__code__ in _searched:
        return frozenset()
    _searched.add(function.__code__)

    graph = Graph(skips_data=True)
    with suppress(Exception):
        graph.refer(function)
        graph.finish()
    return graph.words()
