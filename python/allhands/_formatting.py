"""Formats calls for the dashboard and the command line.

It never calls the `repr` of a user's class, which may be slow or fail. Executors import this
module, so it imports little, and recognizes libraries by the names of their classes.
"""

import functools
import inspect
import sys
from collections.abc import Callable, Mapping, Sequence
from itertools import islice
from types import BuiltinFunctionType, FunctionType
from typing import Any

from allhands._by_class import cached_by_class

#: The size limit for the arguments after a function's name in the job history.
ARGUMENTS_BYTES_MAX = 900

ARGUMENTS_MAX = 16
CHARACTERS_MAX = 80
#: How many items of a container are shown, and how many levels of nesting.
ITEMS_MAX = 6
DEPTH_MAX = 3
#: How many fields are shown for an estimator, a record or a grid search's `parameters`.
PARAMETERS_MAX = 24
#: The maximum number of nested values that are shown for one argument.
VALUES_MAX = 64

_SCALAR_TYPES = {type(None), bool, float, complex}
_BRACKETS: dict[type, str] = {list: "[]", tuple: "()", set: "{}", frozenset: "{}"}

_TEXT_LIBRARIES = {"datetime", "decimal", "uuid"}
#: Libraries with lazy arrays are not listed, because reading `shape` could start a computation.
_ARRAY_LIBRARIES = {"numpy", "pandas", "scipy", "torch"}
_KNOWN_LIBRARIES = {"builtins", "pathlib", *_TEXT_LIBRARIES, *_ARRAY_LIBRARIES}
_ENUM = "enum", "Enum"
_ESTIMATOR = "sklearn.base", "BaseEstimator"

_signature = functools.lru_cache(inspect.signature)


def arguments_text(args: Sequence[object], kwargs: Mapping[str, object] | None) -> str:
    """Format arguments as `(1, 'x', scale=2.0)`, shortening the longest ones if needed."""
    shown = [_format_argument(value) for value in args[:ARGUMENTS_MAX]]
    if len(args) > ARGUMENTS_MAX:
        shown.append("…")
    preferred = None
    if kwargs:
        for key, value in islice(kwargs.items(), ARGUMENTS_MAX):
            # Calls in a scikit-learn search differ only in this argument, so show more of it.
            if key == "parameters" and type(value) is dict:
                preferred = len(shown)
                shown.append(f"{key}={_format_argument(value, PARAMETERS_MAX)}")
            else:
                shown.append(f"{key}={_format_argument(value)}")
        if len(kwargs) > ARGUMENTS_MAX:
            shown.append("…")
    text = ", ".join(shown)
    if len(text) > ARGUMENTS_BYTES_MAX or not (text.isascii() or _fits_as_it_is(text)):
        text = ", ".join(_shorten_arguments(shown, preferred))
    return f"({text})"


def utf8_length(text: str) -> int:
    return len(text.encode(errors="replace"))


def _fits_as_it_is(text: str) -> bool:
    """Whether text is short, and has no surrogate that would have to be replaced."""
    return text.isprintable() and len(text.encode()) <= ARGUMENTS_BYTES_MAX // 2


def elide_middle(text: str, characters: int) -> str:
    """Shorten text in the middle. More of the end is kept, where file names differ."""
    if len(text) <= characters:
        return text
    return f"{text[: characters // 3]}…{text[characters // 3 + 1 - characters :]}"


def truncate_bytes(text: str, size: int) -> str:
    """Shorten text to `size` bytes of UTF-8, keeping both ends."""
    encoded = text.encode(errors="replace")
    if len(encoded) > size:
        half = (size - utf8_length("…")) // 2
        encoded = encoded[:half] + "…".encode() + encoded[len(encoded) - half :]
    return encoded.decode(errors="ignore")


def _shorten_arguments(shown: list[str], preferred: int | None) -> list[str]:
    """Shorten the argument texts in `shown` to `ARGUMENTS_BYTES_MAX` bytes in total.

    `preferred` is the index of an argument to keep as complete as possible, or None.
    """
    room = ARGUMENTS_BYTES_MAX - 2 * len(shown)
    order = sorted(range(len(shown)), key=lambda at: (at != preferred, len(shown[at])))
    for served, at in enumerate(order):
        others = len(order) - served - 1
        shown[at] = truncate_bytes(
            shown[at], room - 12 * others if at == preferred else room // (others + 1)
        )
        room -= utf8_length(shown[at])
    return shown


def _format_argument(value: Any, items: int = ITEMS_MAX) -> str:
    kind = type(value)
    if kind is int and value.bit_length() < 200:
        return repr(value)
    try:
        return _opaque_text(kind) or _ValueFormatter().value(value, DEPTH_MAX, items)
    except Exception:
        # The class may only share its name with a known one, or another thread may be mutating the
        # value.
        return f"<{type(value).__name__}>"


class _ValueFormatter:
    """Formats one argument for display, visiting only a limited number of nested values."""

    def __init__(self) -> None:
        self._values_left = VALUES_MAX

    def value(self, value: Any, depth: int, items: int = ITEMS_MAX) -> str:
        self._values_left -= 1
        kind = type(value)
        if kind in _SCALAR_TYPES or (kind is int and value.bit_length() < 200):
            return repr(value)
        if kind is str:
            return repr(elide_middle(value, CHARACTERS_MAX))
        if kind is bytes or kind is bytearray:
            return repr(value) if len(value) <= 24 else f"<{len(value):,} bytes>"
        if kind is dict:
            pairs = self._items(value.items(), len(value), depth, items, self._pair)
            return f"{{{pairs}}}"
        if brackets := _BRACKETS.get(kind):
            if not value and brackets == "{}":
                return f"{kind.__name__}()"
            inner = self._items(value, len(value), depth, items, self.value)
            return brackets[0] + inner + "," * (kind is tuple and len(value) == 1) + brackets[1]
        if text := _opaque_text(kind):
            return text
        if kind.__name__ == "ndarray" and kind.__module__ == "numpy":
            return _ndarray_text(value.shape, value.dtype)
        if kind is range or kind is slice:
            bounds = [value.start, value.stop, *([] if value.step in (1, None) else [value.step])]
            return f"{kind.__name__}({self._items(bounds, len(bounds), depth, 3, self.value)})"
        if kind is FunctionType or kind is BuiltinFunctionType or issubclass(kind, type):
            return str(value.__qualname__)
        return self._instance(value, kind, depth)

    def _instance(self, value: Any, kind: type, depth: int) -> str:
        name = kind.__name__
        library = kind.__module__.partition(".")[0]
        if library == "pathlib":
            return f"Path({elide_middle(str(value), CHARACTERS_MAX)!r})"
        if library in _TEXT_LIBRARIES and getattr(value, "tzinfo", None) is None:
            return elide_middle(str(value), CHARACTERS_MAX)
        if library == "numpy" and isinstance(value, sys.modules["numpy"].generic):
            if value.dtype.kind in "biufc":
                return str(value)
            if value.dtype.kind == "U":
                return self.value(str(value), depth)
        if library in _ARRAY_LIBRARIES and hasattr(kind, "shape"):
            shape = _shape_text(value.shape)
            if name == "DataFrame":
                kinds = sorted(set(map(str, value.dtypes[:VALUES_MAX])))
                return f"<{name} {shape} {'/'.join(kinds)}>"
            return f"<{name} {shape} {elide_middle(str(value.dtype), 24)}>"
        bases = _bases(kind)
        if _ENUM in bases:
            return f"{name}.{value._name_}"
        if _ESTIMATOR in bases:
            named = _changed_parameters(value)
        elif issubclass(kind, tuple) and hasattr(kind, "_fields"):
            named = list(zip(kind._fields, value, strict=True))
        elif fields := getattr(kind, "__dataclass_fields__", None):
            # Skip fields declared with `repr=False`, which may hold secrets.
            own = getattr(value, "__dict__", {})
            named = [(key, own[key]) for key, one in fields.items() if one.repr and key in own]
            if not named:
                return f"<{name}>"
        else:
            return f"<{name}>"
        return f"{name}({self._items(named, len(named), depth + 1, PARAMETERS_MAX, self._keyword)})"

    def _items(
        self,
        items: Any,
        length: int,
        depth: int,
        limit: int,
        format_item: Callable[[Any, int], str],
    ) -> str:
        first = islice(items, limit if depth > 0 else 0)
        shown = [format_item(item, depth - 1) for item in first if self._values_left > 0]
        if len(shown) < length:
            shown.append(f"… {length:,} in all" if shown else "…")
        return ", ".join(shown)

    def _pair(self, pair: tuple[object, object], depth: int) -> str:
        return f"{self.value(pair[0], depth)}: {self.value(pair[1], depth)}"

    def _keyword(self, pair: tuple[str, object], depth: int) -> str:
        return f"{pair[0]}={self.value(pair[1], depth)}"


def _bases(kind: type) -> set[tuple[str, str]]:
    return {(base.__module__, base.__name__) for base in kind.__mro__}


@cached_by_class
def _opaque_text(kind: type) -> str:
    """The text of every instance of `kind`, or "" if instances show their contents."""
    shows_contents = (
        kind.__module__.partition(".")[0] in _KNOWN_LIBRARIES
        or issubclass(kind, type | tuple)
        or hasattr(kind, "__dataclass_fields__")
        or _bases(kind) & {_ENUM, _ESTIMATOR}
    )
    return "" if shows_contents else f"<{kind.__name__}>"


def _shape_text(shape: Sequence[int]) -> str:
    return "×".join(map(str, shape)) or "()"  # noqa: RUF001


@functools.lru_cache
def _ndarray_text(shape: tuple[int, ...], dtype: object) -> str:
    """This is cached, because `str(dtype)` takes longer than pickling a small array."""
    return f"<ndarray {_shape_text(shape)} {elide_middle(str(dtype), 24)}>"


def _changed_parameters(estimator: object) -> list[tuple[str, object]]:
    """The parameters of an estimator that differ from their defaults."""
    own = vars(estimator)
    declared = _signature(type(estimator).__init__).parameters
    given = [(name, own[name]) for name in declared if name in own]
    return [(name, one) for name, one in given if not _equals_default(one, declared[name].default)]


def _equals_default(value: object, default: object) -> bool:
    """Whether a value equals a parameter's default. NaN, a common default, equals itself."""
    if type(value) is not type(default):
        return False
    if type(value) is tuple and type(default) is tuple:
        return len(value) == len(default) and all(map(_equals_default, value, default))
    is_plain = type(value) in _SCALAR_TYPES or type(value) in (int, str)
    return value is default or (is_plain and repr(value) == repr(default))
