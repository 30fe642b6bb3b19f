"""What newer Pythons evaluate only on first use: annotations from 3.14, and lazy imports from 3.15.

Pickling is such a use. It must not fail where the program itself would never have looked.
"""

import functools
import importlib
import inspect
import sys
import types
from collections.abc import Callable
from contextlib import suppress
from typing import Any

#: The class of a global that `lazy import` has bound and nothing has read, if Python has that.
LAZY_IMPORT_TYPE: Any = getattr(types, "LazyImportType", None)


def annotations(function: Any) -> dict[str, Any]:
    """A function's annotations. Those that cannot be evaluated are strings."""
    try:
        return function.__annotations__  # type: ignore[no-any-return]
    except Exception:
        return _evaluate(function.__annotate__)


def is_annotate_function(value: Any) -> bool:
    is_possible = sys.version_info >= (3, 14) and type(value) is types.FunctionType
    return is_possible and value.__name__ == "__annotate__"


def reduce_annotate_function(annotate: types.FunctionType) -> Any:
    """A decorator may keep this function. Its closure has all attributes of the method's class."""
    return functools.partial, (_give_annotations, _evaluate(annotate))


def _give_annotations(values: dict[str, Any], _format: int) -> dict[str, Any]:
    return dict(values)


def _evaluate(annotate: Any) -> dict[str, Any]:
    library = importlib.import_module("annotationlib")
    texts = library.call_annotate_function(annotate, library.Format.STRING)
    return {name: _evaluated(text, annotate) for name, text in texts.items()}


def _evaluated(text: str, function: Any) -> object:
    try:
        return eval(text, function.__globals__)
    except Exception:
        return text


def signature(function: Callable[..., Any]) -> inspect.Signature:
    """Like `inspect.signature`, but an annotation may name what is not defined."""
    options: dict[str, Any] = {}
    if sys.version_info >= (3, 14):
        options["annotation_format"] = importlib.import_module("annotationlib").Format.FORWARDREF
    return inspect.signature(function, **options)


def value_of_alias(alias: Any) -> object:
    """What a `type` statement names, or only its name if that cannot be evaluated."""
    try:
        return alias.__value__
    except Exception:
        return alias.__name__


def reduce_forward_reference(reference: Any) -> Any:
    """A dataclass keeps these for the annotations that it could not evaluate."""
    return type(reference), (reference.__forward_arg__,)


def resolved(value: Any) -> Any:
    """What a lazy import stands for. Other values and failing imports stay as they are."""
    if type(value) is LAZY_IMPORT_TYPE:
        with suppress(ImportError):
            return value.resolve()
    return value


def reduce_lazy_import(value: Any) -> Any:
    try:
        return next, (iter([value.resolve()]),)
    except ImportError as error:
        return _failing_import, (error.name,)


def _failing_import(name: str) -> Any:
    """A task that reads this global gets the error, as the program would."""
    found: dict[str, Any] = {}
    exec(f"lazy import {name}", found)
    return found[name.partition(".")[0]]


def module(name: str) -> types.ModuleType | None:
    """The module `name` if the program has imported it, even if only lazily."""
    if LAZY_IMPORT_TYPE and name not in sys.modules:
        pending = list(vars(sys)["lazy_modules"])
        if any(f"{one}.".startswith(f"{name}.") for one in pending):
            with suppress(ImportError):
                importlib.import_module(name)
    return sys.modules.get(name)
