"""The key of a call, for `Memory`, cached tasks and named runs alike.

A key has two halves. The *inputs* are the arguments and the values that the function has captured.
The *code* is what `_graph.py` reaches from the function, and from the named functions and classes
among the inputs. A `version` and `ALLHANDS_RESUME=any-build` waive code, but never inputs.
"""

import functools
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from types import FunctionType, MethodType
from typing import Any, NamedTuple, TypeAlias

from allhands._caching._code import digest_of
from allhands._caching._graph import Graph
from allhands._caching._values import Holdings, Role
from allhands._wrapper import Wrapper


class Code(NamedTuple):
    #: The digest of the functions, classes, modules and packages.
    version: bytes
    #: The digest of the globals that hold data. Those may change while a program runs.
    values: bytes


class State:
    """What one function or class reaches at one time."""

    def __init__(self, parts: dict[str, bytes], holdings: Holdings) -> None:
        self.parts = parts
        self.holdings = holdings
        groups: dict[str, list[object]] = {"code": [], "value": [], "input": []}
        for part in sorted(parts.items()):
            groups.get(part[0].partition(" ")[0], groups["code"]).append(part)
        self.digests = tuple([digest_of(group) if group else b"" for group in groups.values()])


class Change(NamedTuple):
    """What calls of a function have done to the state that it reaches, such as to a counter."""

    #: The digests (before, after) of the parts that differ. None means that a part is missing.
    parts: dict[str, tuple[bytes | None, bytes | None]]
    #: The digests of the whole state before.
    before: tuple[bytes, ...]

    def undo(self, state: State) -> State | None:
        """Return the state before, unless something else has changed too."""
        parts = dict(state.parts)
        for label, (before, after) in self.parts.items():
            # A module that the calls have brought within reach is code like any other.
            if parts.get(label) != after or label.startswith("module "):
                continue
            if before is None:
                del parts[label]
            else:
                parts[label] = before

        # A lazily loaded model may depend on what else has changed, so then it counts.
        undone = State(parts, state.holdings)
        return undone if undone.digests == self.before else None


#: The latest change of each state, by the label of its function or class. "" is the called one.
Changes: TypeAlias = dict[str, Change]

#: The changes by each function's calls in this process. An executor gets a new copy of a script's
#: function for many calls, but keeps its globals, so a function with a name is known by that.
_changes_by_name: dict[object, Changes] = {}
_changes_by_function: weakref.WeakKeyDictionary[Any, Changes] = weakref.WeakKeyDictionary()

#: The states with which the running calls of each function have begun.
_running: ContextVar[dict[object, State] | None] = ContextVar("running", default=None)

#: States that need not be computed again, by the `id()` of their function or class.
Memo: TypeAlias = dict[object, tuple[State, object]]


class _Watched(NamedTuple):
    """A state that the call may change."""

    label: str
    search: Callable[[], Graph]
    #: The search before the call, and the state that the key has.
    graph: Graph
    state: State


class Key:
    """The key of one call.

    `is_promised`: the user has given a version, so the function's own code does not count.
    `changes`: what its calls in another process have changed in the globals that came from there.
    `memo`: for a named run, whose calls do not run here. Its arguments count more strictly.
    """

    def __init__(
        self,
        function: Any,
        arguments: object,
        *,
        is_promised: bool = False,
        changes: Changes | None = None,
        memo: Memo | None = None,
    ) -> None:
        self._function, bound = unwrapped(function)
        self._is_promised = is_promised
        self._sent_changes = changes
        self._memo = memo
        self._watched: list[_Watched] = []

        is_function = type(self._function) is FunctionType
        self._states = [self._called_state()] if is_function else []

        graph = Graph()
        role = Role.ARGUMENT if memo is None else Role.CAPTURED
        form = graph.describe_input(arguments, role, is_ordered=memo is not None)
        if bound or not is_function:
            called = bound, None if is_function else self._function
            form = form, graph.describe_input(called, Role.CAPTURED)
        if not graph.is_empty():
            self._add_states_of_arguments(graph)
        self.holdings = [graph.holdings, *[state.holdings for state in self._states]]

        digests = [state.digests for state in self._states]
        versions, values, inputs = ([one[at] for one in digests if one[at]] for at in range(3))
        if is_promised:
            self.code = Code(b"", b"")
            self.inputs = digest_of((form, inputs, self._unpromised_parts()))
        else:
            self.code = Code(digest_of(versions), digest_of(values))
            self.inputs = digest_of((form, inputs))

    def include(self, shared: "Key") -> None:
        """Add what all calls of a named run share, such as their initializer."""
        self._states += shared._states
        self.inputs = digest_of((self.inputs, shared.inputs))
        self.code = Code(*map(digest_of, zip(self.code, shared.code, strict=True)))

    def parts(self) -> dict[str, bytes]:
        """The parts of the code, to explain a miss."""
        return {
            label: digest
            for state in ([] if self._is_promised else reversed(self._states))
            for label, digest in state.parts.items()
            if not label.startswith("input ")
        }

    @contextmanager
    def computing(self) -> Iterator[None]:
        """Run the function in this block. Later keys ignore what it does to its own globals."""
        # A recursive call finds the globals half changed.
        own = {self._identity(): one.state for one in self._watched if not one.label}
        token = _running.set((_running.get() or {}) | own)
        try:
            yield
        finally:
            _running.reset(token)
            for watched in self._watched:
                self._record_change(watched)

    def changes(self) -> Changes:
        """What the function's calls in this process have changed."""
        function = self._function
        if type(function) is not FunctionType:
            return _changes_by_name.setdefault(type(function).__qualname__, {})
        if "<" in function.__qualname__:
            return _changes_by_function.setdefault(function, {})
        name = function.__module__, function.__qualname__, self._is_promised
        return _changes_by_name.setdefault(name, {})

    def _identity(self) -> object:
        return id(self._function), self._is_promised

    def _called_state(self) -> State:
        if state := (_running.get() or {}).get(self._identity()):
            return state
        return self._state("", self._function, self._search_called)

    def _search_called(self) -> Graph:
        graph = Graph(skips_data=self._is_promised)
        # Several lambdas have one name, so even `any-build` must not take one for another.
        is_lambda = self._function.__code__.co_name == "<lambda>"
        graph.add_called(self._function, is_known_by_code=is_lambda and not self._is_promised)
        graph.finish()
        return graph

    def _add_states_of_arguments(self, graph: Graph) -> None:
        named, graph.pending = graph.pending, []
        for label, definition in named:
            search = functools.partial(_search, definition)
            self._states.append(self._state(label, definition, search))
        self._states.append(State(graph.finish(), graph.holdings))

    def _state(self, label: str, definition: object, search: Callable[[], Graph]) -> State:
        if self._memo is not None:
            place = bool(label), id(definition)
            if place not in self._memo:
                graph = search()
                self._memo[place] = State(graph.parts, graph.holdings), definition
            return self._memo[place][0]

        graph = search()
        state = State(graph.parts, graph.holdings)
        for changes in self.changes(), self._sent_changes:
            if changes and label in changes and (undone := changes[label].undo(state)):
                state = undone
                break

        self._watched.append(_Watched(label, search, graph, state))
        return state

    def _record_change(self, watched: _Watched) -> None:
        graph = watched.search()
        if graph.parts == watched.graph.parts or _is_changed_by_others(watched.graph, graph):
            return

        before, after = watched.state.parts, graph.parts
        pairs = {label: (before.get(label), after.get(label)) for label in before | after}
        differing = {label: pair for label, pair in pairs.items() if pair[0] != pair[1]}
        self.changes()[watched.label] = Change(differing, watched.state.digests)

    def _unpromised_parts(self) -> object:
        """The definitions among the arguments, which are no part of the promised function."""
        others = self._states[type(self._function) is FunctionType :]
        parts = [sorted(state.parts.items()) for state in others]
        return [one for some in parts for one in some if not one[0].startswith("package ")]


def unwrapped(function: Any) -> tuple[Any, list[object]]:
    """Return the function inside partials and methods, and the arguments that they give it."""
    bound: list[object] = []
    while True:
        if type(function) is MethodType:
            bound.append(function.__self__)
            function = function.__func__
        elif type(function) is functools.partial:
            bound.append((function.args, function.keywords))
            function = function.func
        elif issubclass(type(function), Wrapper):
            bound += getattr(function, "_bound", ())
            function = function.func
        else:
            return function, bound


def _search(definition: object) -> Graph:
    graph = Graph()
    graph.refer(definition)
    graph.finish()
    return graph


def _is_changed_by_others(before: Graph, after: Graph) -> bool:
    """Whether a global was assigned that the code never assigns, as by another thread."""
    assigned = before.assigned | after.assigned
    return any(
        name not in assigned
        and after.bindings.get(label, (name, identity))[1] != identity
        and after.parts[label] != before.parts[label]
        for label, (name, identity) in before.bindings.items()
    )
