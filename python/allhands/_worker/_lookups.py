"""Notes the files and variables that tasks look for, and that only their program may have.

A task often handles a missing one without an error, and so returns a wrong result. The program
compares each *lookup* with what it has, and warns (`_submit/_missing.py`).
"""

import functools
import glob
import json
import os
import posix
import re
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Literal, TypeAlias

from allhands import _native
from allhands._shipping import _workspace

#: A missing file; one that is at another path; a file that was written outside the workspace; a
#: folder that was listed; a pattern of `glob`; a missing variable.
Kind: TypeAlias = Literal["missing", "relocated", "written", "listed", "pattern", "variable"]

#: Of one process. The first few nearly always show what is missing.
LOOKUPS_MAX = 10_000

#: A line of the cluster has 4 KiB.
LINE_BYTES_MAX = 3800

#: Each machine has its own of these, and libraries look for many.
_SYSTEM = re.compile(r"/(bin|dev|etc|lib|lib64|proc|run|sbin|sys|usr|var/(cache|lib|run))(/|$)")
_CODE = re.compile(r"(\.py[ci]?|\.so[.\d]*|/\.git)$|/(__pycache__|(site|dist)-packages|\.git)(/|$)")

_OPEN_BY_DESCRIPTOR = "_rmtree_safe_fd", "_rmtree_safe_fd_step", "_fwalk"

_seen: set[tuple[Kind, str]] = set()
_new: list[tuple[Kind, str]] = []

#: The folders whose files are none of the program's, each with a slash, and its directory.
_own: tuple[str, ...] = ()
_directory = ""


class _Thread(threading.local):
    #: Whether this module is at work, whose own lookups do not count.
    is_busy = False


_thread = _Thread()


def watch() -> None:
    """Note lookups from now on, in a process for the tasks of a cluster."""
    global _own, _directory
    if not _workspace.is_on_cluster():
        return
    _watch_variables()
    if not _workspace.folder:
        return
    _directory = os.environ.get("ALLHANDS_DIRECTORY", "/").rstrip("/") + "/"
    of_worker = os.path.dirname(os.path.dirname(_workspace.folder))
    own = of_worker, os.environ.get("TMPDIR", of_worker), sys.prefix, sys.base_prefix
    _own = tuple(f"{one}/" for one in own if not _directory.startswith(f"{one}/"))
    sys.addaudithook(_audit)
    # These have no audit events.
    for name in "stat", "lstat", "access":
        plain = getattr(os, name)
        setattr(os, name, _watched(plain))
        for functions in os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks:
            functions.update([getattr(os, name)] * (plain in functions))
    os.supports_effective_ids.add(os.access)


def begin() -> None:
    """Forget the files that were missed while a task was loaded. `errno` would blame the task."""
    if _directory:
        posix.access("/dev/null/none", os.F_OK)


def _watch_variables() -> None:
    get = os._Environ.__getitem__

    def get_item(self: Any, name: Any) -> Any:
        try:
            return get(self, name)
        except KeyError:
            if not _native.is_of_machine(os.fsencode(name)):
                _note("variable", os.fsdecode(name))
            raise

    os._Environ.__getitem__ = get_item  # type: ignore[method-assign]


def _watched(plain: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(plain)
    def watched(path: Any, *args: Any, **kwargs: Any) -> Any:
        found = False
        try:
            found = plain(path, *args, **kwargs)
            return found
        finally:
            if found is False and kwargs.get("dir_fd") is None:
                _audit("missed", (path,))

    watched.__module__ = "os"
    return watched


def _audit(event: str, args: tuple[Any, ...]) -> None:
    if (handle := _HANDLERS.get(event)) and not _thread.is_busy:
        _thread.is_busy = True
        try:
            _native.note_lookup(False)
            handle(*args)
        except (OSError, TypeError, ValueError):
            # The task's own call reports what is wrong with its arguments.
            pass
        finally:
            _thread.is_busy = False


def _note(kind: Kind, what: str) -> None:
    if (kind, what) not in _seen and len(_seen) < LOOKUPS_MAX:
        _seen.add((kind, what))
        _new.append((kind, what))
        _native.note_lookup(True)


def _of_program(path: Any) -> str | None:
    """The program's path for what a task calls `path`, unless it cannot be a file of the user."""
    whole = os.path.abspath(os.fsdecode(path))
    if _workspace.files_root:
        whole = whole.removeprefix(_workspace.files_root) or "/"
    is_near = f"{whole}/".startswith(_directory) and _directory != "/"
    if _CODE.search(whole) or f"{whole}/".startswith(_own):
        return None
    return whole if is_near or not (_SYSTEM.match(whole) or "/." in whole) else None


def _exists(path: Any) -> bool:
    return posix.access(path, os.F_OK)


def _missed(path: Any, *_: Any) -> None:
    if (whole := _of_program(path)) and not _exists(path):
        _note("relocated" if _workspace.is_relocated(whole) else "missing", whole)


def _opened(path: Any, _: Any, flags: int) -> None:
    # These open a name in another folder, which the event does not tell.
    if sys._getframe(1).f_back and sys._getframe(2).f_code.co_name in _OPEN_BY_DESCRIPTOR:
        return
    # What is appended to a missing file would have gone after the program's contents.
    if (
        not flags & (os.O_TRUNC | os.O_EXCL) and flags & os.O_ACCMODE != os.O_WRONLY
    ) or flags & os.O_APPEND:
        _missed(path)
    if flags & os.O_ACCMODE != os.O_RDONLY and (whole := _of_program(path)):
        place = os.path.realpath(os.path.dirname(os.path.abspath(os.fsdecode(path))))
        if not _is_private(place):
            _note("written", whole)


def _is_private(place: str) -> bool:
    """Whether the folder at `place` stands for one of the program, or is new in such a one."""
    if not place.startswith(_workspace.files_root):
        return False
    path = place.removeprefix(_workspace.files_root) or "/"
    if _native.is_private(path):
        return True
    above = os.path.dirname(place)
    with suppress(OSError):
        is_own = os.path.samefile(place, f"{_workspace.folder}/root{path}")
        return is_own and above != place and _is_private(above)
    return False


def _listed(path: Any) -> None:
    caller = sys._getframe(2).f_code
    # An import looks for modules, and a search has its own event.
    if re.search(r"importlib|pkg_resources|/(glob|pkgutil|shutil)\.py", caller.co_filename):
        return
    if caller.co_name != "_scandir":
        _search("listed", "." if path is None else path, "." if path is None else path)


def _globbed(pattern: Any, _: Any, root: Any, descriptor: Any) -> None:
    if descriptor is None:
        _globbed_in(root or "", pattern)


def _globbed_in(folder: Any, pattern: Any) -> None:
    whole = os.path.join(glob.escape(os.fsdecode(folder)), os.fsdecode(pattern))
    _search("pattern", whole, os.path.dirname(re.split(r"[*?[]", whole)[0]) or ".")


def _search(kind: Kind, what: Any, start: Any) -> None:
    """Note a search that begins in the folder `start`, unless the worker has all of that."""
    if (whole := _of_program(what)) and (
        not _exists(start) or _is_private(os.path.realpath(start))
    ):
        _note(kind, whole)


def _started(command: Any, folder: Any = None) -> None:
    """Any word of a command may be the name of a file."""
    for argument in command[:100] if isinstance(command, list | tuple) else [command]:
        text = os.fsdecode(argument)
        for word in dict.fromkeys([text, *re.split(r"""[\s'"=<>|;&]+""", text)[:100]]):
            if 0 < len(word) < 256 and word[0] != "-" and "\n" not in word:
                _missed(os.path.join(folder or "", word))


def _connected(database: Any) -> None:
    if os.fsdecode(database) not in ("", ":memory:"):
        _opened(os.fsdecode(database).removeprefix("file:").partition("?")[0], None, os.O_RDWR)


def _nothing(*_: Any) -> None:
    """The event only explains why a file was missing."""


_HANDLERS: dict[str, Callable[..., None]] = {
    "missed": _missed,
    "open": _opened,
    "os.chdir": _missed,
    "os.listdir": _listed,
    "os.scandir": _listed,
    "glob.glob/2": _globbed,
    "pathlib.Path.glob": _globbed_in,
    "pathlib.Path.rglob": lambda folder, pattern: _globbed_in(folder, f"**/{pattern}"),
    "sqlite3.connect": _connected,
    "subprocess.Popen": lambda _, command, folder, __: _started(command, folder),
    "os.system": _started,
    "os.remove": lambda path, descriptor: _missed(path) if descriptor in (None, -1) else None,
    "os.rename": _missed,
    **dict.fromkeys(("import", "ctypes.dlopen", "os.mkdir", "socket.getaddrinfo"), _nothing),
}


def matches(kind: Kind, path: str) -> Iterator[str]:
    """The files that a search finds, apart from code and hidden ones."""
    with suppress(OSError):
        if kind == "listed":
            found = (f"{path}/{name}" for name in sorted(os.listdir(path)) if name[0] != ".")
            yield from (one for one in found if not _CODE.search(one))
        else:
            yield from (one for one in glob.iglob(path, recursive=True) if not _CODE.search(one))


def _found(kind: Kind, what: str) -> int:
    """What the task has had by its end: a count of matches, or a file's inode, or else 0."""
    if kind in ("listed", "pattern"):
        root = _workspace.files_root
        return sum(
            1 for _ in matches(kind, (glob.escape(root) if kind == "pattern" else root) + what)
        )
    with suppress(OSError):
        if kind == "written":
            return posix.stat(what).st_ino
        if kind == "missing":
            place = _workspace.files_root + what
            inode = posix.stat(place).st_ino
            # A private file is soon removed, and one of the program may get its inode.
            return -1 if _is_private(os.path.realpath(os.path.dirname(place))) else inode
    return 0


def take() -> list[str]:
    """Encode the new lookups, at the end of a task."""
    _thread.is_busy, lines = True, [""]
    try:
        while _new:
            kind, what = _new.pop(0)
            why = _workspace.relocation() if kind == "relocated" else ""
            text = json.dumps([kind, what, _found(kind, what), why]) + "\n"
            if len(lines[-1]) + len(text) > LINE_BYTES_MAX:
                lines.append("")
            lines[-1] += text if len(text) <= LINE_BYTES_MAX else ""
    finally:
        _thread.is_busy = False
    return list(filter(None, lines))
