"""Hashes a function or class together with all definitions, globals and packages that it reaches.

The result is a digest for each *part*, under a label such as "code util.mid". A digest refers to
other parts by their labels, so the labels show what an edit has changed. Their first words are:

* "code": a function or class, as this process has it;
* "name" and "value": a global that holds code, or data;
* "text", "module" and "package": a definition in a module's source, that module's other
  statements, and an installed package (`_source_graph.py`);
* "input": what counts like an argument, such as the values in the function's closure.
"""

import functools
import inspect
import os
import posix
import sys
from contextlib import suppress
from types import FunctionType, ModuleType
from typing import Any

from allhands import _reads
from allhands._caching import _modules, _source_graph
from allhands._caching._code import Facts, Path, digest_of, facts_of, strings_in
from allhands._caching._definitions import (
    all_globals,
    full_name,
    home_of,
    is_named,
    is_of_library,
    members_of,
    module_name,
)
from allhands._caching._modules import LIBRARY_KINDS, Kind
from allhands._caching._outline import Outline, outline_of
from allhands._caching._source_graph import Start
from allhands._caching._values import SCALAR_TYPES, Describer, Holdings, Role
from allhands._serialize import _deferred, _script
from allhands._serialize._pickling import DEFINITION_TYPES
from allhands._shipping import _module_settings

_COMMAND_LINE_READERS = frozenset({"argv", "parse_args", "parse_known_args"})
_VARIABLE_READERS = frozenset({"environ", "getenv"})

#: For these names of `time` and `datetime`, the C library reads `TZ` unobserved.
_ZONE_READERS = frozenset(
    {"astimezone", "ctime", "fromtimestamp", "localtime", "mktime", "now", "strftime", "timestamp"}
    | {"altzone", "asctime", "daylight", "timezone", "today", "tzname"}
)

_SINGLEDISPATCH_CODE = functools.singledispatch(int).__code__  # type: ignore[attr-defined]


class Graph:
    """Collects parts. With `skips_data`, it follows only the globals that hold code."""

    def __init__(self, skips_data: bool = False) -> None:
        self._skips_data = skips_data
        self.parts: dict[str, bytes] = {}
        #: The label of each definition, by its `id()`, with the definition to keep that id.
        self._labels: dict[int, tuple[object, object]] = {}
        self._taken: set[str] = set()
        self._globals: dict[tuple[int, str], str] = {}
        self._is_input = False
        self._words: list[frozenset[str]] = []
        self._starts: set[Start] = set()
        self._lists_subclasses = False
        self._classes: list[type] = []
        #: The definitions that have a label, but no digest yet.
        self.pending: list[tuple[str, Any]] = []
        #: For the label of each global: its name, and the `id()` of its value.
        self.bindings: dict[str, tuple[str, int]] = {}
        #: The globals and attributes that the code assigns.
        self.assigned: set[str] = set()
        self.holdings = Holdings(set(), [], [])

    def describe_input(self, value: object, role: Role, is_ordered: bool = True) -> object:
        """Return the form of an argument. It includes the lambdas and local classes in it."""
        self._is_input = True
        try:
            if role is Role.ARGUMENT:
                return Describer(self, role, is_ordered).form(value)
            return self._form(value, role)
        finally:
            self._is_input = False

    def add_called(self, function: FunctionType, is_known_by_code: bool) -> None:
        """Add the function whose calls are keyed. Its closure is an input."""
        code = function.__code__
        label = self._label("code", full_name(function))
        self._labels[id(function)] = label, function

        # Default arguments capture values too, as in `lambda x, n=n:`.
        captured: list[object] = [*_script.cells(function).values()] if code.co_freevars else []
        if not is_named(function):
            captured += function.__defaults__, function.__kwdefaults__
        if is_known_by_code:
            captured.append(code)
        if captured:
            self._note_strings(tuple(captured))
            self.parts["input closure"] = digest_of(self.describe_input(captured, Role.CAPTURED))

        self.parts[label] = digest_of(self._function(function, has_closure=False))

    def words(self) -> frozenset[str]:
        """The identifiers and string constants of the code that was followed."""
        return frozenset().union(*self._words)

    def is_empty(self) -> bool:
        return not (self._starts or self._words or self.pending)

    def finish(self) -> dict[str, bytes]:
        """Follow everything that was referred to, and return all parts."""
        self._describe_pending()

        reached = None
        starts: frozenset[Start] = frozenset()
        while len(starts) < len(self._starts):
            starts = frozenset(self._starts)
            reached = _source_graph.reached_from(starts)
            for module, outline, name in reached.later_globals:
                self._add_if_changed(module, outline, name)
            self._describe_pending()

        if reached:
            self.parts |= reached.parts
            self._words.append(reached.words)
        self._add_surroundings()
        return self.parts

    def refer(self, definition: Any) -> object:
        if known := self._labels.get(id(definition)):
            return known[0]
        if issubclass(type(definition), ModuleType):
            return self._module(definition)

        if is_of_library(definition):
            self.note_library(definition.__module__)
            form = "library", definition.__module__, definition.__qualname__
            self._labels[id(definition)] = form, definition
            return form

        # Nothing but its contents tells one lambda among the arguments from another.
        if self._is_input and not is_named(definition):
            self._labels[id(definition)] = ("local", len(self._labels)), definition
            return "local", full_name(definition), self._definition(definition)

        label = self._label("code", full_name(definition))
        self._labels[id(definition)] = ("part", label), definition
        self.pending.append((label, definition))
        return "part", label

    def note_library(self, module: object) -> None:
        if isinstance(module, str) and _modules.find(module).kind in (Kind.INSTALLED, Kind.OWN):
            self._starts.add(("imports", module, ()))

    def _label(self, kind: str, name: str) -> str:
        label = f"{kind} {name}"
        if label in self._taken:
            label = f"{label} {len(self._taken)}"
        self._taken.add(label)
        return label

    def _describe_pending(self) -> None:
        while self.pending or (self._lists_subclasses and self._classes):
            if self.pending:
                label, definition = self.pending.pop()
                self.parts[label] = _digest_or_random(self._definition, definition)
            else:
                base = self._classes.pop()
                subclasses = self._form(type.__subclasses__(base), Role.GLOBAL)
                self.parts[self._label("name", full_name(base))] = digest_of(subclasses)

    def _form(self, value: object, role: Role) -> object:
        if type(value) in SCALAR_TYPES:
            return value

        # The value may be nested too deeply, be changed by another thread, or have odd methods.
        try:
            return digest_of(Describer(self, role).form(value)), None
        except Exception:
            return os.urandom(16), None

    def _definition(self, definition: Any) -> object:
        if type(definition) is FunctionType:
            return self._function(definition)
        return self._class(definition)

    def _function(self, function: Any, has_closure: bool = True) -> object:
        code = function.__code__
        if code is _SINGLEDISPATCH_CODE:
            return "singledispatch", self._form(dict(function.registry), Role.GLOBAL)

        role = Role.GLOBAL if is_named(function) else Role.CAPTURED
        cells = _script.cells(function) if has_closure and code.co_freevars else None
        state = function.__defaults__, function.__kwdefaults__, cells, vars(function) or None
        held = self._form(state, role) if any(state) else None

        # The package's version stands for the globals of its functions, such as a decorator's.
        namespace = function.__globals__
        home = _modules.find(module_name(namespace))
        if home.kind in LIBRARY_KINDS:
            self.note_library(home.name)
            digest = facts_of(code).digest if home.kind is Kind.INSTALLED else None
            return "library", home.name, code.co_qualname, digest, held

        facts = facts_of(code)
        self._note_code(facts, namespace)
        self._note_source(home, code.co_qualname)
        if held:
            self._note_strings((function.__defaults__, *(cells or {}).values()))

        annotations = _deferred.annotations(function)
        declared = self._form(annotations, Role.GLOBAL) if annotations else None
        names = all_globals(namespace) if facts.uses_any_global else facts.globals
        used = [
            self._global(namespace, home, name, facts.attributes.get(name, [()]))
            for name in names
            if name in namespace
        ]
        return (
            facts.digest,
            function.__name__,
            function.__doc__,
            held,
            declared,
            [*filter(None, used)],
        )

    def _note_code(self, facts: Facts, namespace: dict[str, Any]) -> None:
        self._words.append(facts.words)
        self.assigned |= facts.assigned
        self._lists_subclasses |= "__subclasses__" in facts.words
        if facts.imports or facts.imports_any_module:
            package = namespace.get("__package__") or ""
            self._starts.update(_source_graph.starts_of(facts, package, is_later=True))

    def _note_source(self, home: _modules.Module, qualified_name: str) -> None:
        if home.kind is not Kind.OWN:
            return
        if "<" in qualified_name:
            self._starts.add(("imports", home.name, ()))
        else:
            self._starts.add(("uses", home.name, (qualified_name.partition(".")[0],)))

    def _note_strings(self, value: object) -> None:
        if strings := strings_in(value):
            self._words.append(frozenset(strings))

    def _class(self, cls: Any) -> object:
        self._classes.append(cls)
        home = _modules.find(module_name(vars(cls), "__module__"))
        self._note_source(home, cls.__qualname__)
        if home.kind is Kind.INSTALLED:
            self.note_library(home.name)

        annotations: object = None
        with suppress(Exception):
            annotations = inspect.get_annotations(cls)
        header = self._form((cls.__bases__, type(cls), annotations), Role.GLOBAL)

        members = members_of(cls)
        if self._skips_data and not self._is_input:
            members = [member for member in members if hasattr(type(member[1]), "__get__")]
        role = Role.GLOBAL if is_named(cls) else Role.CAPTURED
        return cls.__name__, header, self._form(tuple(members), role)

    def _module(self, module: ModuleType) -> object:
        """Describe a module whose attributes may be used in any way."""
        namespace = _script.attributes(module)
        home = home_of(module)
        self._labels[id(module)] = ("module", home.name), module
        if home.kind in LIBRARY_KINDS:
            self.note_library(home.name)
            return "module", home.name

        if home.kind is Kind.OWN:
            self._starts.add(("uses", home.name, ()))
        used = [self._global(namespace, home, name, [()]) for name in all_globals(namespace)]
        return "module", home.name, [*filter(None, used)]

    def _global(
        self, namespace: dict[str, Any], home: _modules.Module, name: str, paths: list[Path]
    ) -> object:
        """Describe a global, of which the code takes the attributes in `paths`."""
        value = _deferred.resolved(namespace.get(name))
        if issubclass(type(value), ModuleType) and () not in paths:
            return name, self._attributes(value, paths)

        is_code = issubclass(type(value), (*DEFINITION_TYPES, ModuleType))
        self._note_strings(value)
        if self._is_input:
            return name, self._form(value, _role_of(home, name, value))
        if self._skips_data and not is_code:
            return name

        place = id(namespace), name
        if place not in self._globals:
            qualified = name if home.name == "__main__" else f"{home.name}.{name}"
            label = self._globals[place] = self._label("name" if is_code else "value", qualified)
            self.bindings[label] = name, id(value)
            role = Role.GLOBAL if is_code else _role_of(home, name, value)
            self.parts[label] = digest_of(self._form(value, role))

            if self.holdings.opaque:
                self.holdings.opaque.clear()
                self.holdings.files.update(_reads.files_named_by(home.name))

        # The code has the global's name, which is enough unless two namespaces have one name.
        return None if self._globals[place].count(" ") == 1 else self._globals[place]

    def _attributes(self, module: ModuleType, paths: list[Path]) -> object:
        home = home_of(module)
        if home.kind in LIBRARY_KINDS:
            self.note_library(home.name)
            return home.name

        namespace = _script.attributes(module)
        used = []
        for name, *rest in paths:
            # The module's `__getattr__` may supply the attribute, or an import may add it.
            if home.kind is Kind.OWN:
                how: Any = "uses" if name in namespace else "will use"
                self._starts.add((how, home.name, (name, *rest)))
            if name in namespace:
                used.append(self._global(namespace, home, name, [tuple(rest)]))
        return home.name, [*filter(None, used)]

    def _add_if_changed(self, module: str, outline: Outline, name: str) -> None:
        """Add a global of a module that is imported inside a function, unless its source says all.

        The key is then the same whether or not this process has imported the module yet.
        """
        namespace = _script.attributes(sys.modules.get(module))
        if name in namespace and not _is_as_imported(module, outline, name, namespace[name]):
            self._global(namespace, _modules.find(module), name, [()])
        elif name in namespace and name in outline.computed:
            self.holdings.files.update(_reads.files_named_by(module))
        elif type(namespace.get(name)) is _script.LRU_CACHE_TYPE:
            self.holdings.caches.append(namespace[name])

    def _add_surroundings(self) -> None:
        """Add the time zone and command line if the code reads them, and the variables it names."""
        zone = posix.environ.get(b"TZ")
        if zone and any(not _ZONE_READERS.isdisjoint(words) for words in self._words):
            self.parts["input zone"] = digest_of(zone)

        if any(not _COMMAND_LINE_READERS.isdisjoint(words) for words in self._words):
            self.parts["input arguments"] = digest_of([*map(str, sys.argv[1:])])

        # Many variables differ at each login, so not all can count.
        if any(not _VARIABLE_READERS.isdisjoint(words) for words in self._words):
            names = sorted(frozenset(os.environ).intersection(self.words()))
            if variables := [(name, os.environ.get(name)) for name in names]:
                self.parts["input variables"] = digest_of(variables)


def _digest_or_random(describe: Any, definition: object) -> bytes:
    try:
        return digest_of(describe(definition))
    except Exception:
        return os.urandom(16)


def _role_of(home: _modules.Module, name: str, value: object) -> Role:
    if home.kind is not Kind.OWN or type(value) in SCALAR_TYPES:
        return Role.GLOBAL
    outline = outline_of(home.text() or b"")
    is_computed = outline is not None and name in outline.computed
    if is_computed and not _module_settings.is_rebound(home.name, name, value):
        return Role.COMPUTED_AT_IMPORT
    return Role.GLOBAL


def _is_as_imported(module: str, outline: Outline, name: str, value: Any) -> bool:
    """Whether a global is known to have the value that a fresh import would give it."""
    if literal := outline.literal(name):
        return _equals(value, literal[0])
    if (is_unchanged := _module_settings.is_unchanged(module, name)) is not None:
        return is_unchanged

    # An executor does not record its modules, so only the source can tell.
    if issubclass(type(value), ModuleType):
        return True
    if not issubclass(type(value), DEFINITION_TYPES) or getattr(value, "__name__", None) != name:
        return False
    if not isinstance(value, type) or is_of_library(value):
        return True
    return all(
        member[:1] == member[-1:] == "_"
        or hasattr(type(one), "__get__")
        or ((literal := outline.literal(name, member)) and _equals(one, literal[0]))
        for member, one in members_of(value)
    )


def _equals(value: object, literal: object) -> bool:
    """Unlike `==`, this tells 1 from 1.0, and heeds the order of a dict."""
    return Graph().describe_input(value, Role.GLOBAL) == Graph().describe_input(
        literal, Role.GLOBAL
    )
