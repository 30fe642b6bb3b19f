"""The digests that releases up to 0.1.5 gave the calls of named runs. See `_fallback_keys.py`.

Unlike a cache key, the hash also covers the function's globals, and every function or class
(*definition*) that it uses, directly or not. The program's own packages are hashed with their
entire source, because importing one can have side effects that change a result.
"""

import dis
import hashlib
import importlib.util
import os
import pkgutil
import sys
from contextlib import suppress
from pathlib import Path
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

from allhands._caching._released_calls import Key, _HashScope, _module_attributes
from allhands._caching._released_code import code_digests
from allhands._serialize import _script
from allhands._shipping import _launcher
from allhands._shipping._sources import is_installed, loaded_text

#: Names which suggest that code imports modules dynamically, or reads environment variables.
_IMPORTERS = frozenset({"import_module", "__import__"})
_VARIABLE_READERS = frozenset({"environ", "getenv"})


class _HashedDefinition(NamedTuple):
    #: The hashed object. This reference keeps its `id()` from being reused.
    value: object
    digest: str
    uses: list[Any]
    #: The identifiers and string constants in the object's code.
    words: set[str]


#: The hashes of functions and classes at one point in time, keyed by `id()`.
DefinitionHashes = dict[int, _HashedDefinition]

#: The digest of a call, and the one that earlier releases gave it, if that differs.
Digests = tuple[bytes, bytes | None]


class CallHasher:
    """Hashes the calls of a `Parallel(name=...)`, so a restarted program can skip finished ones.

    `shared` holds the settings that affect all calls, and is included in every hash.
    `legacy_shared` is what earlier releases had in its place, if that differs.
    """

    def __init__(self, shared: object, legacy_shared: object = None) -> None:
        #: The hashes of importable functions and classes. They are computed only once, because
        #: executors import their own copies and never see the program's later changes.
        self._imported: DefinitionHashes = {}
        self._sources: dict[str, tuple[str, set[str]]] = {}
        self._shared = self.hash_value((_launcher.PYTHON, shared), {})
        self._legacy_shared = (
            self.hash_value((_launcher.PYTHON, legacy_shared), {}) if legacy_shared else None
        )

    def hash_call(
        self, function: str, args: object, kwargs: object, hashes: DefinitionHashes
    ) -> Digests:
        """Return the digests of a call, given the digest of its function."""
        call = function + self.hash_value((args, kwargs), hashes)

        def digest(shared: str) -> bytes:
            return hashlib.sha256((shared + call).encode()).digest()

        return digest(self._shared), digest(self._legacy_shared) if self._legacy_shared else None

    def hash_value(self, value: object, hashes: DefinitionHashes) -> str:
        """Hash a value together with all functions and classes that it uses, directly or not.

        `hashes` is a dict that caches the hashes of those functions and classes.
        """
        collector = _ReferenceCollector(self)
        found = [
            _HashedDefinition(
                value,
                _DefinitionHasher(collector).full_digest(value),
                collector.uses,
                collector.words,
            )
        ]
        places: dict[int, int] = {}
        for hashed in found:
            for used in hashed.uses:
                if places.setdefault(id(used), len(found)) == len(found):
                    found.append(self._hash_definition(used, hashes))
        graph = [(one.digest, [places[id(used)] for used in one.uses]) for one in found]
        return hashlib.sha256(
            repr((graph, _used_environment_variables(found))).encode()
        ).hexdigest()

    def _hash_definition(self, definition: Any, hashes: DefinitionHashes) -> _HashedDefinition:
        known = self._imported if _script.is_importable(definition) else hashes
        if id(definition) not in known:
            collector = _ReferenceCollector(self)
            parts = _DefinitionHasher(collector).describe(definition)
            digest = hashlib.sha256(repr(parts).encode()).hexdigest()
            known[id(definition)] = _HashedDefinition(
                definition, digest, collector.uses, collector.words
            )
        return known[id(definition)]

    def sources(self, modules: set[str]) -> list[str]:
        """Digests of the program's own packages among `modules`, and of those that they import."""
        names = sorted({name.partition(".")[0] for name in modules})
        for name in names:
            if name not in self._sources:
                self._sources[name] = _read_package(name)
            names += sorted(self._sources[name][1].difference(names))
        return [self._sources[name][0] for name in names]


class _ReferenceCollector(Key):
    """Collects the functions and classes that one value refers to."""

    def __init__(self, digests: CallHasher) -> None:
        self.digests = digests
        self.uses = list[Any]()
        self.words = set[str]()

    def refer(self, definition: object) -> list[object]:
        place = next((at for at, one in enumerate(self.uses) if one is definition), len(self.uses))
        self.uses[place : place + 1] = [definition]
        return ["definition", place]


class _DefinitionHasher(_HashScope):
    """Hashes a value, and lists the functions and classes in it for separate hashing."""

    key: _ReferenceCollector
    ordered = dict

    def function(self, function: FunctionType) -> list[object]:
        return self.key.refer(function)

    def cls(self, cls: type) -> list[object]:
        return self.key.refer(cls)

    def is_hashed_by_name(self, value: Any) -> bool:
        return _script.is_importable(value) and not _is_user_module(sys.modules[value.__module__])

    def module(self, module: ModuleType) -> list[object]:
        return [module.__name__, self.key.digests.sources({module.__name__})]

    def describe(self, definition: Any) -> list[object]:
        parts: list[object] = [definition.__module__, definition.__qualname__]
        # A wrapper made by a library's decorator has library code, but its `__module__` names the
        # user's module, whose source must be hashed.
        home = definition.__module__ or ""
        modules = {home} if _script.namespace(home) is None else set()
        if isinstance(definition, type):
            return [*parts, self._members(definition), self.key.digests.sources(modules)]
        code = definition.__code__
        module = definition.__globals__.get("__name__") or ""
        values: dict[str, Any] = {"": (definition.__defaults__, definition.__kwdefaults__)}
        values |= {f"cell {name}": one for name, one in _script.cells(definition).items()}
        if not is_installed(code.co_filename):
            values |= {f".{k}": v for k, v in vars(definition).items() if not k.startswith("__")}
            values |= _globals(definition, modules)
            modules |= {name or module for name in _imports(code)}
            parts.append(_command_line(code))
            constants = [
                *values.values(),
                *(inner.co_consts for inner in _script.code_objects(code)),
            ]
            self.key.words.update(_script.attribute_names(code), *map(_strings, constants))
        elif _script.is_importable(definition):
            values = {}
        # An imported module's objects may be unpicklable. Then its source is hashed instead.
        is_imported = _script.namespace(module) is None and "<" not in definition.__qualname__
        for name, value in values.items():
            if is_imported and _is_random(value):
                value = value.__name__
            inner = self.inner(definition)
            if not (digest := inner.captured_digest(value, is_imported or name.isidentifier())):
                modules.add(module)
            parts.append((name, inner.with_notes(digest)))
        return [*parts, *code_digests(definition), self.key.digests.sources(modules)]


def _globals(function: FunctionType, modules: set[str]) -> dict[str, Any]:
    """The globals that a function uses. The names of modules among them are added to `modules`."""
    code = function.__code__
    found = function.__globals__
    names = _script.global_names(code)
    attributes = _script.attribute_names(code)
    if "__subclasses__" in attributes and (script := _script.script_of(function)):
        names += tuple(_script.subclass_names(script))
    values: dict[str, Any] = {name: found[name] for name in names if name in found}
    values |= _module_attributes(values, attributes)
    for name, value in values.items():
        if isinstance(value, ModuleType):
            values[name] = value.__name__
            modules.add(value.__name__)
    return values


def _command_line(code: CodeType) -> list[str]:
    """Return the command-line arguments if `code` appears to read them, or else an empty list."""
    readers = {"argv", "parse_args", "parse_known_args"}
    return sys.argv[1:] if readers.intersection(_script.attribute_names(code)) else []


def _used_environment_variables(definitions: list[_HashedDefinition]) -> list[tuple[str, str]]:
    """Return the environment variables whose names appear in the code of `definitions`.

    Hashing all variables would prevent resuming, because many differ at each login.
    """
    if all(_VARIABLE_READERS.isdisjoint(one.words) for one in definitions):
        return []
    named = os.environ.keys() & set().union(*(one.words for one in definitions))
    return [(name, os.environ[name]) for name in sorted(named)]


def _strings(value: object) -> list[str]:
    if type(value) is tuple:
        return [text for item in value for text in _strings(item)]
    return [value] if isinstance(value, str) else []


def _is_random(value: object) -> bool:
    """Whether `value` is a function of `random` or `numpy.random`.

    These are hashed by name, because their pickles include the ever-changing generator state.
    """
    if not isinstance(value, BuiltinFunctionType | MethodType):
        return False
    modules = map(sys.modules.get, ("random", "numpy.random"))
    return any(getattr(module, value.__name__, None) is value for module in modules)


def _imports(code: CodeType) -> set[str]:
    """Return the top-level packages that `code` imports, with "" for a relative import."""
    names = set()
    if _IMPORTERS.intersection(_script.attribute_names(code)):
        own = [path for path in map(os.path.abspath, sys.path) if not is_installed(f"{path}/")]
        names = {module.name for module in pkgutil.iter_modules(own)}
    for inner in _script.code_objects(code):
        steps = [one for one in dis.get_instructions(inner) if one.opname != "EXTENDED_ARG"]
        # The level of a relative import is loaded two instructions before `IMPORT_NAME`.
        for level, step in zip(steps, steps[2:], strict=False):
            if step.opname == "IMPORT_NAME":
                names.add("" if level.argval else step.argval.partition(".")[0])
    return names


def _is_user_module(module: ModuleType) -> bool:
    path = getattr(module, "__file__", None) or ""
    is_ours = module.__name__.partition(".")[0] == "allhands"
    return path.endswith(".py") and not is_installed(path) and not is_ours


def _read_package(name: str) -> tuple[str, set[str]]:
    """Return the source digest and the imports of a package. Installed ones are skipped."""
    paths: list[Path] = []
    with suppress(ImportError, ValueError):
        if name not in ("allhands", "__main__") and (spec := importlib.util.find_spec(name)):
            directories = spec.submodule_search_locations
            if directories is None:
                paths = [Path(spec.origin)] if spec.origin and spec.origin.endswith(".py") else []
            for directory in directories or ():
                paths += (
                    [] if is_installed(f"{directory}/") else sorted(Path(directory).rglob("*.py"))
                )
    # Executors run the text that the program has loaded, even if the file was edited since.
    loaded = {
        vars(module).get("__file__"): loaded_text(other)
        for other, module in list(sys.modules.items())
        if other.partition(".")[0] == name and type(module) is ModuleType
    }
    digest = hashlib.sha256()
    imports = set[str]()
    for path in paths:
        if not is_installed(str(path)):
            with suppress(OSError, SyntaxError, ValueError):
                text = loaded.get(str(path)) or path.read_bytes()
                digest.update(repr((path.name, text)).encode())
                code = compile(text, path, "exec", dont_inherit=True)
                digest.update(repr(_command_line(code)).encode())
                imports |= _imports(code)
    return digest.hexdigest(), imports - {""}
