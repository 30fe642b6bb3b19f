"""What tasks log and warn of, on its way to the program's loggers and filters.

Log records travel at once, as lines of the cluster. Those that it would drop or cut come with the
task's outcome, and so do warnings.
"""

import functools
import inspect
import logging
import os
import sys
import threading
import time
import warnings
from typing import Any, TypeAlias

from allhands import _native

#: Text, category, file and line.
Warned: TypeAlias = tuple[str, type[Warning], str, int]

#: Different warnings of one task. Nobody reads more.
WARNINGS_MAX = 100

#: A line of the cluster has 4 KiB, for the text and the fields.
TEXT_BYTES_MAX = 3500


#: The cluster drops lines that come faster than about this many in so many seconds, ...
BURST_LINES, BURST_SECONDS = 30, 0.2
#: ... so the others wait for the task's outcome, up to this many.
HELD_LINES_MAX = 100_000


class Said:
    """What comes with the outcome of a task."""

    #: Then each hit would log its lines again.
    is_cached = False

    def __init__(self) -> None:
        self.warned: dict[Warned, None] = {}
        self.lines: list[tuple[str, list[tuple[str, str]]]] = []

    def take(self) -> "Said | None":
        """A copy, if there is anything: pickling may warn too."""
        if not self.warned and not self.lines:
            return None
        copy = Said()
        copy.warned, copy.lines = dict(self.warned), list(self.lines)
        return copy

    def repeat(self) -> None:
        for line in self.lines:
            _log(*line)
        for text, category, file, row in self.warned:
            message = Warning.__new__(_of_text(category), text)
            warnings.warn_explicit(
                message, category, file, row, _module(file), _registries.setdefault(file, {})
            )


class _Thread(threading.local):
    #: Of the task that runs on this thread.
    said: Said | None = None
    #: Whether this thread only helps the task. It cannot send lines then.
    is_helper = False


thread = _Thread()

_registries: dict[str, dict[Any, Any]] = {}


def help_with(said: Said | None) -> None:
    """Make this thread's records and warnings come with the outcome of another thread's task."""
    thread.said, thread.is_helper = said, True


def levels() -> dict[str, int]:
    """The levels that were set on loggers of this process."""
    loggers = [logging.root, *logging.root.manager.loggerDict.values()]
    return {one.name: one.level for one in loggers if isinstance(one, logging.Logger) and one.level}


class _ToProgram(logging.Handler):
    _burst_began, _burst_lines = 0.0, 0

    def emit(self, record: logging.LogRecord) -> None:
        try:
            text, said = self.format(record), thread.said
            if said is None:
                print(f"{record.levelname}:{record.name}:{text}", file=sys.stderr)
                return
            at = f"{record.filename}:{record.lineno}:{record.funcName}"
            fields = [("level", str(record.levelno)), ("logger", record.name), ("at", at)]
            if time.monotonic() - self._burst_began > BURST_SECONDS:
                self._burst_began, self._burst_lines = time.monotonic(), 0
            self._burst_lines += 1
            data = text.encode(errors="replace")
            fits = self._burst_lines <= BURST_LINES and len(data) <= TEXT_BYTES_MAX
            goes_now = (fits or said.is_cached) and not thread.is_helper
            if goes_now or len(said.lines) >= HELD_LINES_MAX:
                _native.log(record.levelno, data[:TEXT_BYTES_MAX].decode(errors="ignore"), fields)
            else:
                said.lines.append((text, fields))
        except Exception:
            self.handleError(record)


def capture() -> None:
    """Make this executor send what its tasks say."""
    os.register_at_fork(after_in_child=lambda: setattr(thread, "said", None))
    logging.root.addHandler(_ToProgram())
    show = warnings.showwarning

    def note(
        message: Any, category: Any, filename: str, lineno: int, file: Any = None, line: Any = None
    ) -> None:
        if thread.said is None:
            if not issubclass(category, (DeprecationWarning, ResourceWarning)):
                show(message, category, filename, lineno, file, line)
        elif len(thread.said.warned) < WARNINGS_MAX:
            thread.said.warned[str(message), category, filename, lineno] = None

    warnings.showwarning = note
    # The program's filters decide.
    warnings.simplefilter("always")


def hear(lines: _native.Lines) -> None:
    """Give what tasks log to the program's loggers, until the session ends."""
    while line := lines.next():
        _log(*line)


def _log(text: str, named: list[tuple[str, str]]) -> None:
    fields = dict(named)
    logger = logging.getLogger(fields.get("logger", "allhands"))
    level = int(fields.get("level", logging.WARNING))
    file, number, function = ["", "", *fields.get("at", "").rsplit(":", 2)][-3:]
    if logger.isEnabledFor(level):
        row = int(number) if number.isdigit() else 0
        logger.handle(logger.makeRecord(logger.name, level, file, row, text, (), None, function))


@functools.cache
def _module(file: str) -> str:
    """Filters name modules."""
    for name, module in list(sys.modules.items()):
        if inspect.getattr_static(module, "__file__", None) == file:
            return name
    return file.removesuffix(".py")


def _of_text(category: type[Warning]) -> type[Warning]:
    """A category that needs nothing but a text. Some make theirs of attributes."""
    if category.__str__ is Warning.__str__:
        return category
    return type(category.__name__, (category,), {"__str__": Warning.__str__})
