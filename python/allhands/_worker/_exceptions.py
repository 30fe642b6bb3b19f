"""Sends a task's exception to its caller, with all attributes that can be pickled.

Plain pickle rebuilds an exception as `cls(*error.args)`, which fails if `__init__` takes other
parameters. So this module skips `__init__`, unless the class defines its own pickling.
"""

import functools
import pickle
import sys
import traceback
from collections.abc import Iterator
from concurrent.futures.process import BrokenProcessPool
from contextlib import suppress
from types import CodeType, MemberDescriptorType, TracebackType
from typing import Any, NamedTuple, TypeAlias

from allhands._errors import RemoteTraceback, TaskError
from allhands._native import STARTUP
from allhands._serialize import _installer, _script
from allhands._serialize._pickling import Reduced, dumps
from allhands._shipping._sources import withheld

#: Where a frame was: the id of its code, its instruction and its line.
_Place: TypeAlias = tuple[int, int, int]

#: The text of the tracebacks that this process has formatted, without their exceptions. Each keeps
#: its code objects, so that their ids stay valid.
_formatted_frames: dict[tuple[_Place, ...], tuple[str, list[CodeType]]] = {}
TRACEBACKS_MAX = 256

_TITLE = "Traceback (most recent call last):\n"


class Parts(NamedTuple):
    """The parts of an exception, pickled separately so that an unreadable one affects no other."""

    kind: bytes | None
    #: The pickle of the whole exception, if its class defines `__reduce__` or `__reduce_ex__`.
    whole: bytes | None
    #: Each argument's pickle, with its `repr` as a fallback.
    args: list[tuple[bytes | None, str]]
    attributes: dict[str, bytes | None]
    #: For an exception group: its message and its sub-exceptions.
    members: "tuple[str, list[Parts]] | None"
    text: str
    line: str


def dump(error: BaseException) -> tuple[Parts, str]:
    """Serialize an exception. Returns its pickled parts and its formatted traceback."""
    return _parts(error), _trace(error)


def _trace(error: BaseException) -> str:
    """Format as Python does. That parses the source of each frame, so those are remembered."""
    # A chain has several tracebacks, and the advice for a wrong name depends on the frame's names.
    is_chain = error.__cause__ is not None or error.__context__ is not None
    is_special = isinstance(error, AttributeError | BaseExceptionGroup | NameError)
    if is_chain or is_special or hasattr(sys, "tracebacklimit"):
        return "".join(traceback.format_exception(error))

    entries = list(_entries(error.__traceback__))
    places = tuple((id(one.tb_frame.f_code), one.tb_lasti, one.tb_lineno) for one in entries)
    if (known := _formatted_frames.get(places)) is None:
        if len(_formatted_frames) >= TRACEBACKS_MAX:
            _formatted_frames.clear()
        lines = "".join(traceback.format_tb(error.__traceback__))
        codes = [one.tb_frame.f_code for one in entries]
        known = _formatted_frames[places] = lines and _TITLE + lines, codes
    return known[0] + "".join(traceback.format_exception_only(error))


def _entries(entry: TracebackType | None) -> Iterator[TracebackType]:
    while entry is not None:
        yield entry
        entry = entry.tb_next


def load(parts: Parts, trace: str, breaks_pool: bool = False) -> BaseException:
    """Rebuild a task's exception, with its traceback and hints for common mistakes.

    With `breaks_pool`, the exception is also made a `BrokenProcessPool`. That is for failures which
    `ProcessPoolExecutor` reports that way, such as a call that cannot be unpickled.
    """
    error = _exception(parts, breaks_pool)
    if isinstance(error, NameError) and _script.find(("__main__", (error.name or "",))) is not None:
        trace += (
            f"Tasks get only the globals that their functions refer to: "
            f"use {error.name} directly in the task's function"
        )
    if type(error) is ValueError and "read-only" in parts.text:
        is_run = STARTUP.run_id is not None
        folder = "a folder of `allhands run --share`" if is_run else "the working directory"
        trace += (
            "Large arrays, and memmaps on a cluster, are read-only in tasks. Return the new "
            f"values, or have each task write a file of its own into {folder}"
        )
    if isinstance(error, FileNotFoundError) and "_posixshmem.shm_open" in trace:
        error.add_note(
            "A SharedMemory exists only on the machine that has made it. For tasks on other "
            "machines, pass the array itself, or allhands.put(array)"
        )
    if isinstance(error, ModuleNotFoundError) and error.name in withheld:
        error.add_note(
            f"{withheld[error.name]} was not sent, because its name suggests a secret. To send it, "
            f"add the comment `# {error.name}` to the script"
        )
    error.__cause__ = RemoteTraceback(f"\n{trace}")
    return error


def _parts(error: BaseException) -> Parts:
    kind = type(error)
    attributes = dict(vars(error))
    for base in kind.__mro__[:-2]:
        for name, member in vars(base).items():
            # Skip `AttributeError.obj`, which may be arbitrarily large.
            if isinstance(member, MemberDescriptorType) and member is not _ATTRIBUTE_ERROR_OBJ:
                with suppress(AttributeError):
                    value = member.__get__(error)
                    if value is not None or base.__module__ != "builtins":
                        attributes[name] = value
    if isinstance(error, BlockingIOError) and hasattr(error, "characters_written"):
        attributes["characters_written"] = error.characters_written
    members = None
    args = error.args
    if isinstance(error, BaseExceptionGroup):
        members = (error.message, list(map(_parts, error.exceptions)))
        args = ()
        del attributes["message"], attributes["exceptions"]
    reduces = any(
        base.__module__ != "builtins" and {"__reduce__", "__reduce_ex__"} & vars(base).keys()
        for base in kind.__mro__
    )
    text = _safe_text(str, error)
    return Parts(
        _try_pickle(kind),
        _try_pickle(error) if reduces else None,
        [(_try_pickle(one), _safe_text(repr, one)[:1000]) for one in args],
        {name: _try_pickle(value, error) for name, value in attributes.items()},
        members,
        text,
        f"{kind.__qualname__}: {text}",
    )


_ATTRIBUTE_ERROR_OBJ = vars(AttributeError)["obj"]


def _safe_text(convert: Any, value: object) -> str:
    with suppress(Exception):
        return str(convert(value))
    return f"<{type(value).__name__}>"


def _try_pickle(value: object, within: BaseException | None = None) -> bytes | None:
    with suppress(Exception):
        # An attribute may itself be an exception, such as `URLError.reason`.
        if within is not None and isinstance(value, BaseException) and value is not within:
            return dumps(Reduced(_exception, _parts(value)))
        return dumps(value, _installer.spares)
    return None


def _try_unpickle(pickled: bytes | None, otherwise: object = None) -> Any:
    with suppress(Exception):
        return pickle.loads(pickled or b"")
    return otherwise


def _exception(parts: Parts, breaks_pool: bool = False) -> BaseException:
    kind = _try_unpickle(parts.kind)
    with suppress(Exception):
        error = _instantiate(_as_broken_pool(kind) if breaks_pool else kind, parts)
        try:
            str(error)
        except Exception:
            # `__str__` needs an attribute that could not be pickled, so use the original message.
            error = _instantiate(_subclass(type(error), __str__=lambda _: parts.text), parts)
        return error
    return TaskError(f"cannot unpickle the exception that a task raised: {parts.line}")


def _instantiate(kind: type[BaseException], parts: Parts) -> BaseException:
    error = _try_unpickle(parts.whole)
    is_whole = type(error) is kind
    if not is_whole:
        # Find the built-in base class, whose `__new__` determines the memory layout.
        base: Any = kind
        while base.__module__ != "builtins":
            base = base.__base__
        if parts.members is None:
            error = base.__new__(kind)
            error.args = tuple(_try_unpickle(*one) for one in parts.args)
        else:
            message, members = parts.members
            error = BaseExceptionGroup.__new__(kind, message, list(map(_exception, members)))  # type: ignore[type-var]
    for name, pickled in parts.attributes.items():
        if not (is_whole and hasattr(error, name)):
            with suppress(AttributeError, TypeError):
                object.__setattr__(error, name, _try_unpickle(pickled))
    assert isinstance(error, BaseException)
    return error


@functools.cache
def _as_broken_pool(kind: type[BaseException]) -> type[BaseException]:
    if issubclass(BrokenProcessPool, kind):
        return BrokenProcessPool
    return kind if issubclass(kind, BrokenProcessPool) else _subclass(kind, BrokenProcessPool)


def _subclass(kind: type[BaseException], *more: type, **members: object) -> type[BaseException]:
    members |= {"__module__": kind.__module__, "__qualname__": kind.__qualname__}
    return type(kind.__name__, (kind, *more), members)
