"""Calls as the dashboard shows them. Only plain values are spelt out: a `repr` may be slow."""

from collections.abc import Mapping, Sequence
from itertools import islice

ARGUMENTS_MAX = 8
LETTERS_MAX = 60


def call_text(name: str, args: Sequence[object], kwargs: Mapping[str, object], calls: int) -> str:
    """The first of so many calls that travel as one task."""
    named = (f"{key}={_value(value)}" for key, value in kwargs.items())
    shown = [*map(_value, args[:ARGUMENTS_MAX]), *islice(named, ARGUMENTS_MAX)]
    if len(shown) < len(args) + len(kwargs):
        shown.append("…")
    text = f"{name}({', '.join(shown)})" + (f" and {calls - 1} more" if calls > 1 else "")
    return text.encode(errors="replace").decode()


def _value(value: object) -> str:
    if type(value) is str or type(value) is bytes:
        return repr(value[:LETTERS_MAX]) + "…" * (len(value) > LETTERS_MAX)
    is_short = type(value) is int and value.bit_length() < 200
    if is_short or value is None or type(value) in (bool, float, complex):
        return repr(value)
    return f"<{type(value).__name__}>"


def arguments_text(args: Sequence[object], kwargs: Mapping[str, object] | None) -> str:
    return call_text("", args, kwargs or {}, 1)


def error_text(error: BaseException) -> str:
    return f"raised {type(error).__name__}"
