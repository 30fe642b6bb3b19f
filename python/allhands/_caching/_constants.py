"""Finds the strings in the code of a recorded call.

A file that only an earlier call's arguments have named is no input of later calls. But if the code
names it too, as it may a baseline, any call can get it from a cache of the process. And a process
that the call starts may run that code unobserved.
"""

import weakref
from contextlib import suppress
from types import FunctionType
from typing import Any

from allhands import _reads
from allhands._caching._graph import Graph
from allhands._caching._keys import unwrapped
from allhands._wrapper import Applied

#: Their code would not tell them apart: all functions behind one decorator share it.
_searched: weakref.WeakSet[FunctionType] = weakref.WeakSet()


@_reads.unobserved
def new_words(function: Any) -> frozenset[str]:
    """The strings and names in all code that `function` reaches, unless it was searched before."""
    function = unwrapped(function.args[0] if type(function) is Applied else function)[0]
    if type(function) is not FunctionType or function in _searched:
        return frozenset()
    _searched.add(function)

    graph = Graph(skips_data=True)
    with suppress(Exception):
        graph.refer(function)
        graph.finish()
    return graph.words()
