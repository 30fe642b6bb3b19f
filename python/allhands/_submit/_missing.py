"""Warns of what tasks on other machines lack or lose: files, folders and variables.

Their processes report what they have looked for (`_worker/_lookups.py`). That is worth a warning
only if this program has it. `tell` also gives the other warnings that come once in a session.
"""

import json
import os
import re
import sys
import warnings
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice

from allhands import _native
from allhands._shipping._sources import is_installed
from allhands._worker._lookups import Kind, matches

#: Of one session. Nobody reads more.
WARNINGS_MAX = 16

#: Beside those that workers keep their own of: variables that describe a machine, a terminal or
#: a login. Libraries ask for many.
_OF_MACHINE = re.compile(
    r"_|BROWSER|CI|COLUMNS|EDITOR|LINES|LNAME|LOGNAME|MAIL|MPLBACKEND|OLDPWD|PAGER|SHELL|SHLVL|TEMP"
    r"|TERM|TMP|USERNAME|VISUAL|(CLI|FORCE_|LS_?|NO_|PY_)COLORS?|(WAYLAND_)?DISPLAY"
    r"|.*(_CA_BUNDLE|_PROXY|_proxy)|(COLORTERM|CONDA|DBUS_|JPY_|KMP_|MAMBA_|PIP_|PYCHARM|PYDEVD"
    r"|PYENV_|PYTEST_|PYTHON|SSH_|SSL_CERT_|TERM_|TERMINFO|UV_|VIRTUAL_ENV|VSCODE_).*"
)

_PASSED = "allhands", "joblib"

#: The files that the program has named, and what it was warned about.
_named: list[str] = []
_told: set[str] = set()


def begin(named: list[str]) -> None:
    """Start anew, for a session that has `named` these files."""
    _named[:] = named


def end() -> None:
    warn()
    _told.clear()


def warn() -> None:
    """Warn of what has been found out since the last call. It is cheap if there is nothing."""
    for is_warning, text in _native.take_findings():
        found = [(text, text)] if is_warning else _judged(text)
        for about, warning in found:
            if len(_told) < WARNINGS_MAX:
                tell(warning, about)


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


def _judged(lookups: str) -> Iterator[tuple[str, str]]:
    """Yield the warnings for some lookups, each after its subject."""
    for line in lookups.splitlines():
        kind, what, found, why = json.loads(line)
        with suppress(OSError):
            if kind == "variable":
                yield from _variable(what)
            elif kind == "relocated":
                yield kind, f"a task has looked for {what} in vain: {why}"
            elif kind == "written":
                yield from _written(what, found)
            elif missed := _missed(kind, what, found):
                yield _advice(missed)


def _variable(name: str) -> Iterator[tuple[str, str]]:
    if name in os.environ and not _OF_MACHINE.fullmatch(name):
        text = (
            f"a task has read the variable {name}, which it does not get: those of the shell stay "
            f"here, since they may be secrets. To send it, use allhands.init(env={{{name!r}: "
            f"os.environ[{name!r}]}}), or set ALLHANDS_ENV={name}"
        )
        yield name, text


def _written(path: str, inode: int) -> Iterator[tuple[str, str]]:
    # On a shared file system the file is here too. One that is gone was temporary.
    if inode and not (os.path.exists(path) and os.stat(path).st_ino == inode):
        text = (
            f"a task has written {path}, which stays on its worker. To get it back, use "
            f"allhands.init(outputs=[{path!r}]), or set ALLHANDS_OUTPUTS={path}"
        )
        yield f"written {os.path.dirname(path)}", text


def _missed(kind: Kind, path: str, found: int) -> str | None:
    """A file that the task would have found here, if any."""
    if kind == "missing":
        # The task has made it afterwards, and this is what it has sent.
        is_its_own = found and (os.path.isdir(path) or _native.was_created(path))
        # Or it has waited for the file, on a shared file system.
        return None if is_its_own or os.stat(path).st_ino == found else path
    here = list(islice(matches(kind, path), found + 1))
    if len(here) <= found:
        return None
    return next((one for one in here if not _is_named(one)), here[-1])


def _is_named(path: str) -> bool:
    return any(f"{path}/".startswith(f"{one}/") for one in _named)


def _advice(path: str) -> tuple[str, str]:
    near = os.path.relpath(path)
    is_far = near.startswith("..")
    shown = path if is_far else near
    # A file in a named folder has stayed on purpose, and travels only by its own name.
    name = shown if is_far or _is_named(path) else near.partition("/")[0]
    text = (
        f"a task has looked for {shown}, which only this machine has. To send it to the workers, "
        f"use allhands.init(files=[{name!r}]), or set ALLHANDS_FILES={name}"
    )
    return f"missing {os.path.dirname(path) if is_far else name}", text
