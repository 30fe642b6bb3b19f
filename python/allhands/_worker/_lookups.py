"""Helps to note the files and variables that tasks look for, and that only their program may have.

The extension sees what this process asks of the C library (`worker/executor/src/workspace/`).
This module adds what only the interpreter knows.
"""

import _imp
import os
import re
import sys
import traceback
from collections.abc import Iterator
from typing import Any

from allhands import _native
from allhands._shipping import _workspace
from allhands._shipping._sources import LIBRARY, is_installed

#: The code that lists folders for an import, or for a search that has its own event.
_LISTERS = re.compile(r"importlib|pkg_resources|/(glob|pkgutil|shutil)\.py|:_scandir$")

#: The code that starts commands for others: the standard library, and ours.
_PASSED = re.compile(rf"<frozen|{re.escape(LIBRARY)}(?!.*-packages/)|.*-packages/allhands/")


def watch() -> None:
    """Begin, in a process for the tasks of a cluster."""
    get, execute = os._Environ.__getitem__, _imp.exec_dynamic

    def get_item(self: Any, name: Any) -> Any:
        try:
            return get(self, name)
        except KeyError:
            _native.note_variable(os.fsencode(name))
            raise

    def exec_dynamic(module: Any) -> int:
        _native.follow_loader()
        return execute(module)

    if _workspace.is_on_cluster():
        os._Environ.__getitem__ = get_item  # type: ignore[method-assign]
    if _workspace.folder:
        _imp.exec_dynamic = exec_dynamic  # type: ignore[assignment]
        sys.addaudithook(_audit)


def _audit(event: str, args: tuple[Any, ...]) -> None:
    if event in {"os.listdir", "os.scandir"} and not isinstance(args[0], int):
        if _LISTERS.search(next(_callers(), "")):
            _native.skip_listing()
    elif event == "glob.glob/2" and args[3] is None:
        _native.note_pattern(os.fsdecode(args[2] or ""), os.fsdecode(args[0]))
    elif event in {"pathlib.Path.glob", "pathlib.Path.rglob"}:
        _native.note_pattern(str(args[0]), "**/" * event.endswith("rglob") + str(args[1]))
    elif event in {"subprocess.Popen", "os.system"}:
        # Libraries start commands to learn about the machine.
        if not is_installed(next((one for one in _callers() if not _PASSED.match(one)), "")):
            _native.note_command()
    elif event == "ctypes.dlsym":
        _native.follow_loader()


def _callers() -> Iterator[str]:
    """The functions that have led to an audit event, as `file:name`, from the innermost."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if frame.f_globals is not globals():
            yield f"{frame.f_code.co_filename}:{frame.f_code.co_name}"
