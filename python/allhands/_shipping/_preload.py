"""Chooses the installed packages that the template imports once for all processes of a worker.

They are those that a process would import anyway before it runs any code of the user's that could
matter to them. `_worker/_template.py` imports them.
"""

import ast
import dis
import functools
import itertools
import json
import os
import resource
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from importlib.util import resolve_name
from pathlib import Path
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

from allhands import _native
from allhands._serialize import _script
from allhands._serialize._pickling import SCALAR_TYPES
from allhands._shipping._sources import is_installed

#: The user sets this to 0, and each process imports its packages itself.
SWITCH_VARIABLE = "ALLHANDS_PRELOAD"

#: The encoded `Preload` goes with each batch. If it is larger, the template imports nothing.
ENCODED_BYTES_MAX = 16 << 10

#: How many objects of a call are searched for packages, and how many items of each container.
OBJECTS_MAX = 500
ITEMS_MAX = 16

_LOADED_ANYWAY = sys.stdlib_module_names | {"allhands", "cloudpickle"}
_PLAIN_TYPES = SCALAR_TYPES | {str, bytes}
_LIMITS = sorted({getattr(resource, name) for name in dir(resource) if name.startswith("RLIMIT_")})

#: A function without these operations can only assign its own module's globals.
_ACTING_OPERATIONS = ("CALL", "IMPORT", "STORE_ATTR", "STORE_SUBSCR", "DELETE", "BINARY_OP")

_pool_numbers = itertools.count()


class ImportContext(NamedTuple):
    """What a package may read at its import, and the program may have changed."""

    directory: str
    argv: list[str]
    variables: dict[str, str | None]
    #: None on a cluster.
    path: list[str] | None


class Preload(NamedTuple):
    packages: list[str]
    #: The top-level names of the user's modules, which no package may import in the template.
    own_modules: list[str]
    context: ImportContext
    #: Without a cluster, processes inherit the program's limits. Other ones need another template.
    limits: str

    @classmethod
    def decode(cls, text: str) -> "Preload":
        packages, own_modules, context, limits = json.loads(text)
        return cls(packages, own_modules, ImportContext(*context), limits)


def encode(packages: list[str], context: ImportContext) -> str:
    if not packages:
        return ""
    own = sorted({name.partition(".")[0] for name in _imported().own})
    limits = "" if context.path is None else _limits()
    text = json.dumps(Preload(packages, own, context, limits))
    return text if len(text) <= ENCODED_BYTES_MAX else ""


def _limits() -> str:
    limits = [resource.getrlimit(one) for one in _LIMITS]
    cores = os.sched_getaffinity(0)
    return str(hash((*limits, *cores, _native.umask(), os.nice(0), os.geteuid(), os.getegid())))


def choose(call: object, initializer: tuple[Any, ...], is_pool: bool) -> list[str]:
    """Return the modules for the template, in the order in which the program has imported them.

    `initializer`: the function and its arguments, or nothing.
    `is_pool`: the calls get new processes, which begin by importing the script's own modules.
    """
    if os.environ.get(SWITCH_VARIABLE) == "0":
        return []
    # Without a cluster, only packages make a template. Further pools gain even from an empty one.
    is_repeated = is_pool and next(_pool_numbers) > 0
    return _needed_packages(call, initializer, is_pool) or ["cloudpickle"] * is_repeated


def _needed_packages(call: object, initializer: tuple[Any, ...], is_pool: bool) -> list[str]:
    imported = _imported()
    if not imported.positions:
        return []
    needed = [*initializer]
    if not initializer or _only_assigns(initializer[0]):
        needed.append(call)
    names = _modules_of(needed)
    if is_pool:
        names |= imported.own.keys()
    last = len(sys.modules)
    if own := names & imported.own.keys():
        names |= _imports_of(own, imported)
        last = _last_early_position(len(sys.modules))
    positions = imported.positions
    return sorted(
        (name for name in names if positions.get(name, last + 1) <= last), key=positions.__getitem__
    )


class _Imported(NamedTuple):
    """The modules by their positions in `sys.modules`, where each goes when its import ends."""

    positions: dict[str, int]
    own: dict[str, int]


def _imported() -> _Imported:
    return _sort_modules(len(sys.modules))


@functools.lru_cache(maxsize=1)
def _sort_modules(_count: int) -> _Imported:
    imported = _Imported({}, {})
    for position, (name, module) in enumerate(list(sys.modules.items())):
        file = _script.attributes(module).get("__file__")
        if not isinstance(file, str) or _script.namespace(name) is not None:
            continue
        if name.partition(".")[0] not in _LOADED_ANYWAY:
            (imported.positions if is_installed(file) else imported.own)[name] = position
    return imported


def _module_name(value: Any) -> object:
    """The module that unpickling `value` imports."""
    kind = type(value)
    if issubclass(kind, ModuleType):
        return _script.attributes(value).get("__name__")
    if kind is FunctionType:
        return value.__module__
    return type.__dict__["__module__"].__get__(value if issubclass(kind, type) else kind)


def _modules_of(values: list[Any]) -> set[str]:
    """Find the modules that the objects in and behind `values` come from."""
    names, seen = set[object](), set[int]()
    # The list grows while it is read.
    for value in itertools.islice(values, OBJECTS_MAX):
        if type(value) in _PLAIN_TYPES or id(value) in seen:
            continue
        seen.add(id(value))
        # A class may lack a module, a cell may be empty, and a thread may change a dict.
        with suppress(Exception):
            names.add(name := _module_name(value))
            values += _parts(value, is_of_script=_script.namespace(name) is not None)
    return {name for name in names if isinstance(name, str)}


def _parts(value: Any, *, is_of_script: bool) -> Iterable[Any]:
    """What is pickled with `value`."""
    kind = type(value)
    if kind is FunctionType:
        if not is_of_script and "<" not in value.__qualname__:
            return ()
        names = _names(value.__code__)
        used = [value.__globals__[name] for name in names if name in value.__globals__]
        used += [cell.cell_contents for cell in value.__closure__ or ()]
        # After `import sklearn.svm`, the function needs that submodule too.
        packages = [one.__name__ for one in used if type(one) is ModuleType]
        used += [sys.modules.get(f"{package}.{name}") for package in packages for name in names]
        return [*filter(lambda one: one is not None, used), value.__defaults__]
    if kind in (list, tuple, dict):
        return [*itertools.islice(value.values() if kind is dict else value, ITEMS_MAX)]
    if kind is MethodType:
        return value.__self__, value.__func__
    if issubclass(kind, functools.partial):
        return value.func, value.args, value.keywords
    if issubclass(kind, type):
        return [*value.__bases__, *vars(value).values()] if is_of_script else ()
    if kind in (staticmethod, classmethod):
        return [value.__func__]
    return () if issubclass(kind, ModuleType) else (kind, _script.attributes(value))


def _names(code: CodeType) -> list[str]:
    inner = [_names(one) for one in code.co_consts if type(one) is CodeType]
    return [*code.co_names, *itertools.chain(*inner)]


def _only_assigns(function: object) -> bool:
    if type(function) is not FunctionType:
        return False
    operations = (one.opname for one in dis.get_instructions(function))
    return not any(name.startswith(_ACTING_OPERATIONS) for name in operations)


def _imports_of(own: Iterable[str], imported: _Imported) -> set[str]:
    """The modules that the `own` ones import at their tops, also through each other."""
    found, unread = set(own), list(own)
    while unread:
        for name in _statements(unread.pop()):
            if name and name not in found:
                found.add(name)
                unread += [name] * (name in imported.own)
    return found


@functools.lru_cache(maxsize=1)
def _last_early_position(_count: int) -> int:
    """The position of the last module that was imported before any of the user's modules acted.

    The script's own statements do not count, since no process runs them.
    """
    imported = _imported()
    acting = next((name for name in imported.own if None in _statements(name)), None)
    if acting is None:
        return len(sys.modules)
    last, entered = -1, set[str]()

    def follow(module: str) -> bool:
        nonlocal last
        entered.add(module)
        for name in _statements(module):
            if name is None and module != "__main__":
                return False
            last = max(last, imported.positions.get(name or "", -1))
            if name in imported.own and name not in entered and not follow(name):
                return False
        return True

    follow("__main__")
    return min(last, imported.own[acting])


def _statements(module: str) -> tuple[str | None, ...]:
    """The modules that the top of `module` imports. None stands for a statement that may act."""
    found = _script.attributes(sys.modules.get(module))
    return _read_statements(
        str(found.get("__file__")), found.get("__package__"), id(found.get("__spec__"))
    )


@functools.cache
def _read_statements(file: str, package: str | None, _version: int) -> tuple[str | None, ...]:
    try:
        return tuple(_follow_block(ast.parse(Path(file).read_bytes()).body, package))
    except (OSError, SyntaxError, ValueError, ImportError):
        return (None,)


def _follow_block(nodes: Iterable[ast.AST], package: str | None) -> Iterator[str | None]:
    for node in nodes:
        match node:
            case ast.Import(names=names):
                for alias in names:
                    yield from _with_packages(alias.name)
            case ast.ImportFrom(module=module, names=names, level=level):
                parent = resolve_name("." * level + (module or ""), package)
                yield from _with_packages(parent)
                yield from (f"{parent}.{alias.name}" for alias in names)
            case ast.FunctionDef() | ast.AsyncFunctionDef():
                yield from [None] * bool(node.decorator_list)
                yield from _follow_block([node.args], package)
            case ast.Call() | ast.ClassDef() | ast.AugAssign():
                yield None
            case ast.Attribute(ctx=ast.Store() | ast.Del()):
                yield None
            case ast.Subscript(ctx=ast.Store() | ast.Del()):
                yield None
            case _:
                yield from _follow_block(ast.iter_child_nodes(node), package)


def _with_packages(name: str) -> Iterator[str]:
    return itertools.accumulate(name.split("."), lambda package, last: f"{package}.{last}")
