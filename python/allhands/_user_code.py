"""Finds the line of the user's program at which a warning should point."""

import sys
import threading
import warnings
from typing import Any, NamedTuple

_SKIPPED_PACKAGES = "allhands", "cloudpickle", "concurrent", "joblib", "multiprocessing"


class Line(NamedTuple):
    file: str
    number: int
    globals: dict[str, Any]


class _Thread(threading.local):
    #: On a thread of ours: the line whose calls it serves.
    serves: Line | None = None


thread = _Thread()


def calling_line() -> Line:
    """The line that has called allhands, joblib or a standard pool."""
    frame = sys._getframe()
    while frame.f_back and _package(frame.f_globals) in _SKIPPED_PACKAGES:
        frame = frame.f_back
    if thread.serves and _package(frame.f_globals) == "threading":
        return thread.serves
    return Line(frame.f_code.co_filename, frame.f_lineno, frame.f_globals)


def warn(text: str, category: type[Warning] = RuntimeWarning) -> None:
    file, number, found = calling_line()
    registry = found.setdefault("__warningregistry__", {})
    warnings.warn_explicit(text, category, file, number, found.get("__name__", file), registry)


def warn_without_raising(text: str) -> None:
    """For where an exception would break a program that runs under `-W error`."""
    try:
        warn(text)
    except RuntimeWarning:
        print(f"allhands: {text}", file=sys.stderr)


def calling_module() -> str:
    return str(calling_line().globals.get("__name__"))


def _package(found: dict[str, Any]) -> str:
    return str(found.get("__name__")).partition(".")[0]
