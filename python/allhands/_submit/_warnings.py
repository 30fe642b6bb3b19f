"""Gives the warnings that come once in a session."""

import sys
import warnings

from allhands import _native
from allhands._shipping._sources import is_installed

_PASSED = "allhands", "joblib"

#: What the program was warned about.
_told: set[str] = set()


def end() -> None:
    warn()
    _told.clear()


def warn() -> None:
    """Warn of the files and variables that tasks lack or lose. It is cheap if there are none."""
    for text in _native.take_warnings():
        tell(text)


def tell(text: str, about: str = "", also_for_libraries: bool = True) -> None:
    """Warn once of the subject `about`, at the line that has called us or joblib."""
    frame, level = sys._getframe(), 1
    while frame.f_back and frame.f_globals.get("__name__", "").partition(".")[0] in _PASSED:
        frame, level = frame.f_back, level + 1
    is_wanted = also_for_libraries or not is_installed(frame.f_code.co_filename)
    if is_wanted and is_new(about or text):
        warnings.warn(text, RuntimeWarning, stacklevel=level)


def ignore(why: str, also_for_libraries: bool = True, /, **options: object) -> None:
    """Warn once of each of the `options` that is set: it has no effect."""
    for name in filter(options.get, options):
        tell(f"allhands ignores the option {name!r}, because {why}", "", also_for_libraries)


def is_new(subject: str) -> bool:
    """Whether the program has yet to be told of `subject`. From now on it counts as told."""
    was_told = subject in _told
    _told.add(subject)
    return not was_told
