"""Splits the source of a module into definitions, and statements that may have side effects.

A definition, such as a `def` or a constant, matters only to the code that uses its name. The other
statements matter to whoever imports the module.
"""

import __future__

import ast
import builtins
import functools
import sys
import warnings
from collections import Counter
from contextlib import suppress

from allhands._caching._code import Facts, facts_of

#: The decorators and constructors that only make a value, if they come from `_TRUSTED_PACKAGES`.
_HARMLESS_CALLS = frozenset(
    """
    abstractmethod cache cached_property classmethod contextmanager asynccontextmanager dataclass
    final jit lru_cache njit overload override property staticmethod task total_ordering unique
    auto compile Decimal defaultdict dict field Fraction frozenset list namedtuple NewType Path
    range set timedelta tuple TypeVar Cache Retries expires_after
    """.split()  # noqa: SIM905
)
_TRUSTED_PACKAGES = sys.stdlib_module_names | {"allhands", "joblib", "numba"}

#: The methods that are harmless as decorators, as in `@memory.cache`.
_HARMLESS_METHODS = frozenset({"cache", "setter", "getter", "deleter"})


class Outline:
    def __init__(self, text: bytes) -> None:
        with warnings.catch_warnings(action="ignore"):
            tree = ast.parse(text)
        statements = [one for top in tree.body for one in _as_imported(top)]

        is_deferred = any(_is_future_annotations(one) for one in statements)
        self._flags = __future__.annotations.compiler_flag if is_deferred else 0
        counts = Counter(name for one in statements for name in _bound_names(one))
        self._trusted = {*vars(builtins)} - {*counts}
        self._plain_classes: set[str] = set()

        self._definitions: dict[str, ast.stmt] = {}
        effects = []
        for one in statements:
            names = _bound_names(one)
            self._trusted.update(name for name in _trusted_imports(one) if counts[name] == 1)

            # If a name is bound twice, the order of the statements matters.
            if names and all(counts[name] == 1 for name in names) and self._only_defines(one):
                self._definitions |= dict.fromkeys(names, one)
            else:
                effects.append(one)

        #: The statements that may have side effects, in their order.
        self.effects = self._compile(effects)
        self.names = sorted(counts)
        #: The globals that those statements compute, and that no function assigns.
        self.computed = {*counts} - {*self._definitions}
        self.computed -= {n for one in ast.walk(tree) if type(one) is ast.Global for n in one.names}
        self._compiled: dict[str, Facts] = {}

    def definition(self, name: str) -> Facts | None:
        if name in self._definitions and name not in self._compiled:
            self._compiled[name] = self._compile([self._definitions[name]])
        return self._compiled.get(name)

    def literal(self, name: str, member: str | None = None) -> tuple[object] | None:
        """The value that the source gives a global or a member of a class, if it is a literal."""
        statement = self._definitions.get(name)
        if member is not None:
            body = statement.body if isinstance(statement, ast.ClassDef) else []
            statement = next((one for one in body[::-1] if member in _bound_names(one)), None)

        if isinstance(statement, ast.Assign | ast.AnnAssign) and statement.value:
            targets = statement.targets if isinstance(statement, ast.Assign) else []
            with suppress(ValueError, TypeError):
                if all(isinstance(target, ast.Name) for target in targets):
                    return (ast.literal_eval(statement.value),)
        return None

    def _compile(self, statements: list[ast.stmt]) -> Facts:
        module = ast.Module(statements, [])
        with warnings.catch_warnings(action="ignore"):
            return facts_of(compile(module, "", "exec", self._flags, dont_inherit=True, optimize=0))

    def _only_defines(self, statement: ast.stmt) -> bool:
        match statement:
            case ast.FunctionDef() | ast.AsyncFunctionDef():
                defaults = [*statement.args.defaults, *statement.args.kw_defaults]
                return self._are_harmless(statement.decorator_list, defaults)
            case ast.ClassDef():
                return self._is_plain_class(statement)
            case ast.Assign(targets, value):
                parts = (one for target in targets for one in ast.walk(target))
                is_named = not any(isinstance(one, ast.Attribute | ast.Subscript) for one in parts)
                return is_named and self._are_harmless([], [value])
            case ast.AnnAssign(ast.Name(), _, value):
                return self._are_harmless([], [value])
        return isinstance(statement, ast.Pass) or _is_docstring(statement)

    def _is_plain_class(self, statement: ast.ClassDef) -> bool:
        # Another base or metaclass may put the class into a registry.
        bases = (_first_name(base) for base in statement.bases)
        if statement.keywords or not all(
            base in self._trusted or base in self._plain_classes for base in bases
        ):
            return False
        if not self._are_harmless(statement.decorator_list, [*statement.bases]):
            return False
        if not all(map(self._only_defines, statement.body)):
            return False

        if not any("__init_subclass__" in _bound_names(one) for one in statement.body):
            self._plain_classes.add(statement.name)
        return True

    def _are_harmless(self, decorators: list[ast.expr], values: list[ast.expr | None]) -> bool:
        called = []
        for decorator in decorators:
            function = decorator.func if isinstance(decorator, ast.Call) else decorator
            if not (isinstance(function, ast.Attribute) and function.attr in _HARMLESS_METHODS):
                called.append(function)
            if isinstance(decorator, ast.Call):
                values = [*values, *decorator.args, *(one.value for one in decorator.keywords)]

        parts = [one for value in values if value for one in ast.walk(value)]
        called += [one.func for one in parts if isinstance(one, ast.Call)]
        return all(
            _first_name(one) in self._trusted
            and getattr(one, "attr", _first_name(one)) in _HARMLESS_CALLS
            for one in called
        )


@functools.lru_cache(maxsize=4096)
def outline_of(text: bytes) -> Outline | None:
    """Returns None if `text` is no Python."""
    with suppress(SyntaxError, ValueError, RecursionError):
        return Outline(text)
    return None


def _as_imported(statement: ast.stmt) -> list[ast.stmt]:
    """What an import runs of a statement at the top level."""
    if isinstance(statement, ast.If) and ast.unparse(statement.test) == "__name__ == '__main__'":
        return statement.orelse
    return [] if _is_docstring(statement) else [statement]


def _is_docstring(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)


def _is_future_annotations(statement: ast.stmt) -> bool:
    is_future = isinstance(statement, ast.ImportFrom) and statement.module == "__future__"
    return is_future and "annotations" in _bound_names(statement)


def _bound_names(node: ast.AST) -> list[str]:
    """The variables that a statement binds in its own scope."""
    match node:
        case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
            return [node.name]
        case ast.Name(name, ast.Store() | ast.Del()):
            return [name]
        case ast.alias(name, renamed):
            return [renamed or name.partition(".")[0]]
        case ast.comprehension() | ast.Lambda():
            return []
    return [name for child in ast.iter_child_nodes(node) for name in _bound_names(child)]


def _trusted_imports(statement: ast.stmt) -> list[str]:
    match statement:
        case ast.Import(names):
            trusted = [one for one in names if one.name.partition(".")[0] in _TRUSTED_PACKAGES]
            return [name for one in trusted for name in _bound_names(one)]
        case ast.ImportFrom(str(module), _, 0) if module.partition(".")[0] in _TRUSTED_PACKAGES:
            return _bound_names(statement)
    return []


def _first_name(expression: ast.expr) -> str:
    """The `a` of `a.b[c]`."""
    while isinstance(expression, ast.Attribute | ast.Subscript):
        expression = expression.value
    return expression.id if isinstance(expression, ast.Name) else ""
