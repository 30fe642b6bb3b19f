"""What the bytecode of a function or statement does, and which names it uses."""

import dis
import functools
import hashlib
import inspect
import marshal
from collections.abc import Iterator
from types import CodeType
from typing import Any, NamedTuple, TypeAlias

from allhands._serialize import _script

#: A name and the attributes that follow it, such as `("config", "Limits", "size")`.
Path: TypeAlias = tuple[str, ...]


def digest_of(plain: Any) -> bytes:
    """Hash nested tuples of strings and numbers. Marshal's format 2 ignores their identities."""
    return hashlib.sha256(marshal.dumps(plain, 2)).digest()[:16]


class Import(NamedTuple):
    #: The number of leading dots.
    level: int
    path: Path

    def absolute(self, package: str) -> Path:
        if not self.level:
            return self.path
        parents = package.split(".")
        return *parents[: len(parents) + 1 - self.level], *self.path


class Facts(NamedTuple):
    """Describes a code object together with those that are nested in it."""

    #: It depends neither on the file nor on how the source is broken into lines.
    digest: bytes
    globals: tuple[str, ...]
    #: For each variable, the attributes that are taken from it. An empty path means any other use.
    attributes: dict[str, list[Path]]
    #: What the code imports. The last name of a path need not be a module.
    imports: list[Import]
    #: What each variable may be bound to by an import. The variable "*" has whole modules.
    aliases: dict[str, list[Import]]
    #: The globals and attributes that it assigns or deletes.
    assigned: frozenset[str]
    #: Its identifiers and string constants.
    words: frozenset[str]
    #: Whether it may use any global, or import any module, by a name that it computes.
    uses_any_global: bool
    imports_any_module: bool

    def imported_paths(self, package: str) -> Iterator[Path]:
        """What the code uses of the modules that it imports itself."""
        for name, aliases in self.aliases.items():
            # Other functions may use a global in any way.
            rests = [()] if name in self.assigned else self.attributes.get(name, [])
            yield from (alias.absolute(package) + rest for alias in aliases for rest in rests)


def facts_of(code: CodeType) -> Facts:
    # Code objects of Python 3.11.0 are equal even if their exception tables differ.
    return _facts_of(code, code.co_exceptiontable)


class _Step(NamedTuple):
    name: str
    value: Any
    #: The raw argument, where it has flags that `value` lacks.
    flags: int | None = None


@functools.lru_cache(maxsize=4096)
def _facts_of(code: CodeType, _exception_table: bytes) -> Facts:
    own, digest = _read(code)
    steps = own + [step for inner in _script.code_objects(code)[1:] for step in _read(inner)[0]]

    attributes = _attributes(steps)
    imports, aliases = _imports(steps)
    stores = "STORE_GLOBAL", "DELETE_GLOBAL", "STORE_ATTR", "DELETE_ATTR"
    assigned = frozenset(step.value for step in steps if step.name in stores)
    constants = tuple(step.value for step in steps if step.name == "LOAD_CONST")
    words = frozenset([*_script.attribute_names(code), *strings_in(constants)])

    names = _script.global_names(code)
    finds_modules = any(path[:1] == ("modules",) for path in attributes.get("sys", ()))
    finds_own_module = finds_modules and "__name__" in attributes
    uses_any_global = finds_own_module or not {"globals", "eval", "exec"}.isdisjoint(names)
    imports_any_module = (finds_modules and not finds_own_module) or not _IMPORTERS.isdisjoint(
        words
    )

    return Facts(
        digest,
        names,
        attributes,
        imports,
        aliases,
        assigned,
        words,
        uses_any_global,
        imports_any_module,
    )


_IMPORTERS = frozenset({"import_module", "__import__", "spec_from_file_location", "resolve_name"})


def strings_in(value: object) -> list[str]:
    if type(value) is tuple:
        return [text for item in value for text in strings_in(item)]
    return [value] if type(value) is str else []


def _read(code: CodeType) -> tuple[list[_Step], bytes]:
    """Return the instructions of `code` without the traces of its layout, and their digest."""
    bytecode: Any = dis.Bytecode(code)
    steps: list[_Step] = []
    places: dict[int, int] = {}
    jumps: list[int] = []
    for one in bytecode:
        places[one.offset] = len(steps)
        if one.opcode in dis.hasjrel:
            jumps.append(len(steps))
        if one.opname == "STORE_NAME" and one.argval == "__firstlineno__":
            steps[-1] = _Step("LOAD_CONST", None)
        steps += _steps_of(one, code)

    # Offsets count the instructions that were left out.
    for at in jumps:
        steps[at] = _Step(steps[at].name, places[steps[at].value])
    handlers = [
        (places[one.start], places.get(one.end, len(steps)), places[one.target], *one[3:])
        for one in bytecode.exception_entries
    ]

    parameters = code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount
    variables = code.co_varnames, code.co_freevars, code.co_cellvars
    flags = code.co_flags & ~inspect.CO_NESTED
    plain = [(name, _constant(value), more) for name, value, more in steps]
    return steps, digest_of((plain, handlers, parameters, variables, flags))


def _steps_of(one: dis.Instruction, code: CodeType) -> list[_Step]:
    name = one.opname.replace("_BORROW", "")

    # The compiler keeps a `NOP` for each line that has no other instruction.
    if name in ("NOP", "EXTENDED_ARG"):
        return []

    # It joins two accesses to variables only if they are on one line.
    if name.count("_FAST") == 2:
        first, second, _ = name.split("_FAST")
        return [_Step(f"{first}_FAST", one.argval[0]), _Step(f"{second[1:]}_FAST", one.argval[1])]

    if one.opcode in dis.hasconst:
        return [_Step(name, code.co_consts[one.arg or 0])]
    if one.opcode in dis.hasjrel or one.opcode in dis.haslocal or one.opcode in dis.hasfree:
        return [_Step(name, one.argval)]
    return [_Step(name, one.argval if one.opcode in dis.hasname else None, one.arg)]


def _constant(value: object) -> object:
    if isinstance(value, CodeType):
        return ["code", facts_of(value).digest]
    if isinstance(value, slice):
        return ["slice", value.start, value.stop, value.step]
    return value


def _attributes(steps: list[_Step]) -> dict[str, list[Path]]:
    loads = "LOAD_FAST", "LOAD_DEREF", "LOAD_GLOBAL", "LOAD_NAME", "LOAD_CLASSDEREF", "LOAD_FROM_"
    accesses = "LOAD_ATTR", "LOAD_METHOD", "STORE_ATTR", "DELETE_ATTR"

    found: dict[str, dict[Path, None]] = {}
    for at, step in enumerate(steps):
        if step.name.startswith(loads):
            end = at + 1
            while end < len(steps) and steps[end].name in accesses:
                end += 1
            path = tuple(one.value for one in steps[at + 1 : end])
            # `module.__dict__` gives every global.
            found.setdefault(step.value, {})[() if path[:1] == ("__dict__",) else path] = None
    return {name: list(paths) for name, paths in found.items()}


def _imports(steps: list[_Step]) -> tuple[list[Import], dict[str, list[Import]]]:
    imports: list[Import] = []
    aliases: dict[str, list[Import]] = {}
    for at, step in enumerate(steps):
        if step.name != "IMPORT_NAME":
            continue

        # An import is preceded by its level, and by the names after `from … import`.
        first = steps[at - 2]
        level = first.flags if first.value is None else first.value
        names = steps[at - 1].value
        module = Import(level or 0, tuple(filter(None, step.value.split("."))))
        if names == ("*",):
            imports.append(module)
            aliases.setdefault("*", []).append(module)
            continue

        named = [Import(module.level, (*module.path, name)) for name in names or ()]
        imports += named or [module]

        # `import a.b` binds `a`, but `import a.b as c` goes on to `b`.
        is_renamed = steps[at + 1].name == "IMPORT_FROM"
        bound = named or [module if is_renamed else Import(0, module.path[:1])]
        stores = (one.value for one in steps[at:] if one.name.startswith("STORE_"))
        for target, variable in zip(bound, stores, strict=False):
            aliases.setdefault(variable, []).append(target)
    return imports, aliases
