"""Finds where the user's code sets something in an installed module, as in `qutip.settings.x = 1`.

A fork would have such a setting, and tasks do not. The source only says where to look: a process
warns if its value there differs from the program's. So nothing is said about a line that has not
run, a setting that we send, or one that an initializer repeats.
"""

import ast
import functools
import linecache
import sys
import warnings
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple, TypeAlias

from allhands._serialize import _script
from allhands._serialize._state_digest import digest_of
from allhands._shipping import _module_settings, _sources

#: The way from a module to a value: the names of attributes, and the keys of items in lists.
Steps: TypeAlias = tuple[str | list[object], ...]

#: These describe a process or its pools. Tasks get their own, or the program's in another way.
_IGNORED = "allhands.", "concurrent.", "multiprocessing.", "os.environ.", "os.environb.", "sys."

_CELL = "a cell"


class Assignment(NamedTuple):
    #: The target as it is written, and its file and line.
    text: str
    place: str
    module: str
    steps: Steps
    digest: bytes


def find(*, is_spawned: bool) -> list[Assignment]:
    """Those in the script, the notebook and the user's modules, with the program's values.

    A spawned process would run the top of the script again. So with `is_spawned` only the
    assignments there count, but also those to the user's own modules.
    """
    assignments: dict[str, Assignment] = {}
    sent_modules = [] if is_spawned else _module_settings.own_modules()
    for module, file, source in _own_sources():
        if is_spawned and (module != "__main__" or file == _CELL):
            continue
        # A notebook's cell may use the imports of other cells.
        found = _script.attributes(sys.modules.get(module)).copy().items()
        imported = tuple((name, one.__name__) for name, one in found if type(one) is ModuleType)
        for text, line, steps in _targets(source, imported, is_spawned):
            assignment = _with_value(text, f"{file}, line {line}", steps)
            if assignment and assignment.module not in sent_modules:
                assignments.setdefault(repr(steps), assignment)
    return list(assignments.values())


def warn_of_lost(assignments: list[Assignment]) -> None:
    """In an executor: check and remove the assignments whose modules it has imported."""
    for assignment in [one for one in assignments if one.module in sys.modules]:
        assignments.remove(assignment)
        if _digest(_follow(assignment.module, assignment.steps)) != assignment.digest:
            text = (
                f"tasks do not get the program's setting of {assignment.text} "
                f"({assignment.place}), since they import their modules anew. Make it in an "
                "initializer too"
            )
            warnings.warn(text, RuntimeWarning, stacklevel=1)


def _own_sources() -> Iterator[tuple[str, str, str | bytes]]:
    """Yield the name of a module, its file, and a source."""
    script = _script.attributes(sys.modules["__main__"]).get("__file__")
    if isinstance(script, str) and not _sources.is_installed(script):
        with suppress(OSError):
            yield "__main__", script, Path(script).read_bytes()
    if "IPython" in sys.modules:
        for file, entry in list(linecache.cache.items()):
            if len(entry) == 4 and (file.startswith("<ipython-input-") or "/ipykernel_" in file):
                yield "__main__", _CELL, "".join(entry[2])
    for module in _module_settings.own_modules():
        if source := _sources.loaded_text(module):
            yield module, str(sys.modules[module].__file__), source


def _with_value(text: str, place: str, steps: Steps) -> Assignment | None:
    names = []
    for step in steps:
        if not isinstance(step, str):
            break
        names.append(step)
    if f"{'.'.join(names)}.".startswith(_IGNORED):
        return None
    # The last step is what the program has assigned, even if that is a module.
    prefixes = (".".join(names[:count]) for count in range(min(len(names), len(steps) - 1), 0, -1))
    module = next((one for one in prefixes if one in sys.modules), None)
    if module is None:
        return None
    rest = steps[module.count(".") + 1 :]
    value = _follow(module, rest)
    if str(getattr(value, "__module__", "")).startswith("allhands."):
        # The program has given a library our `Pool`.
        return None
    return Assignment(text, place, module, rest, _digest(value))


def _follow(module: str, steps: Steps) -> object:
    """The value at the end of `steps`, or `LookupError` if there is none."""
    value: Any = sys.modules[module]
    try:
        for step in steps:
            if isinstance(step, str):
                value = getattr(value, step)
            elif isinstance(value, Mapping) and step[0] not in value:
                # A `defaultdict` would add the key.
                return LookupError
            else:
                value = value[step[0]]
    except Exception:
        return LookupError
    return value


def _digest(value: object) -> bytes:
    return digest_of(value, lambda _: True, is_portable=True)


@functools.lru_cache(maxsize=4096)
def _targets(
    source: str | bytes, imported: tuple[tuple[str, str], ...], only_top: bool
) -> list[tuple[str, int, Steps]]:
    try:
        # Python has already warned of whatever is odd in this source.
        with warnings.catch_warnings(action="ignore"):
            body = ast.parse(source).body
    except (SyntaxError, ValueError):
        return []
    if only_top:
        body = [one for one in body if not _is_skipped_by_import(one)]
    return list(_targets_in_scope(body, dict(imported), []))


def _is_skipped_by_import(statement: ast.stmt) -> bool:
    is_guard = isinstance(statement, ast.If) and "__main__" in ast.unparse(statement.test)
    return is_guard or isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)


def _targets_in_scope(
    body: list[ast.stmt], outer: dict[str, str], parameters: list[str]
) -> Iterator[tuple[str, int, Steps]]:
    """`outer` maps the names that imports have bound to their dotted paths."""
    statements = list(_statements(body))
    targets = [one for statement in statements for one in _assigned(statement)]
    hidden = {*parameters, *(one.id for one in targets if isinstance(one, ast.Name))}
    imported = {name: path for name, path in outer.items() if name not in hidden}
    imported.update(pair for statement in statements for pair in _imports(statement))
    for target in targets:
        if not isinstance(target, ast.Name) and (steps := _steps(target, imported)):
            yield ast.unparse(target), target.lineno, steps
    for statement in statements:
        if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef):
            names = [one.arg for one in ast.walk(statement.args) if isinstance(one, ast.arg)]
            yield from _targets_in_scope(statement.body, imported, names)
        elif isinstance(statement, ast.ClassDef):
            yield from _targets_in_scope(statement.body, imported, [])


def _statements(nodes: Iterable[ast.AST]) -> Iterator[ast.AST]:
    """The statements of one scope, also those in its blocks."""
    for node in nodes:
        yield node
        if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            for block in "body", "orelse", "finalbody", "handlers", "cases":
                yield from _statements(getattr(node, block, ()))


def _assigned(node: ast.AST) -> Iterator[ast.expr]:
    match node:
        case ast.Assign(parts) | ast.Delete(parts) | ast.Tuple(parts) | ast.List(parts):
            for part in parts:
                yield from _assigned(part)
        case ast.AugAssign(part) | ast.AnnAssign(part) | ast.For(part) | ast.Starred(part):
            yield from _assigned(part)
        case ast.Name() | ast.Attribute() | ast.Subscript():
            yield node


def _imports(statement: ast.AST) -> Iterator[tuple[str, str]]:
    match statement:
        case ast.Import(names):
            for one in names:
                top = one.name.partition(".")[0]
                yield (one.asname, one.name) if one.asname else (top, top)
        case ast.ImportFrom(str(module), names, 0):
            yield from ((one.asname or one.name, f"{module}.{one.name}") for one in names)


def _steps(target: ast.expr, imported: dict[str, str]) -> Steps | None:
    """With a key that is no literal, the steps end at its container."""
    steps: list[str | list[object]] = []
    while isinstance(target, ast.Attribute | ast.Subscript):
        try:
            is_item = isinstance(target, ast.Subscript)
            steps.insert(0, [ast.literal_eval(target.slice)] if is_item else target.attr)  # type: ignore[union-attr]
        except (ValueError, TypeError):
            steps.clear()
        target = target.value
    if isinstance(target, ast.Name) and target.id in imported:
        return *imported[target.id].split("."), *steps
    return None
