"""What tasks log and warn of, on its way to the program's loggers and filters.

Log records travel at once, as lines of the cluster. Warnings come with the task's outcome.
"""

import functools
import inspect
import logging
import sys
import threading
import warnings
from collections.abc import Callable
from typing import Any, TypeAlias

from allhands import _native

#: Text, category, file and line.
Warned: TypeAlias = tuple[str, type[Warning], str, int]

#: Different warnings of one task. Nobody reads more.
WARNINGS_MAX = 100

#: A line of the cluster has 4 KiB, for the text and the fields.
TEXT_BYTES_MAX = 3500


class _Thread(threading.local):
    warned: dict[Warned, None] | None = None


#: What the task of this thread has warned of.
thread = _Thread()

_registries: dict[str, dict[Any, Any]] = {}


def levels() -> dict[str, int]:
    """The levels that were set on loggers of this process."""
    loggers = [logging.root, *logging.root.manager.loggerDict.values()]
    return {one.name: one.level for one in loggers if isinstance(one, logging.Logger) and one.level}


class _ToProgram(logging.Handler):
    def __init__(self, in_task: Callable[[], bool]) -> None:
        super().__init__()
        self._in_task = in_task

    def emit(self, record: logging.LogRecord) -> None:
        try:
            text = self.format(record)
            if not self._in_task():
                print(f"{record.levelname}:{record.name}:{text}", file=sys.stderr)
                return
            text = text.encode(errors="replace")[:TEXT_BYTES_MAX].decode(errors="ignore")
            at = f"{record.filename}:{record.lineno}:{record.funcName}"
            fields = [("level", str(record.levelno)), ("logger", record.name), ("at", at)]
            _native.log(record.levelno, text, fields)
        except Exception:
            self.handleError(record)


def capture(in_task: Callable[[], bool]) -> None:
    """Make this executor send what its tasks say."""
    logging.root.addHandler(_ToProgram(in_task))
    show = warnings.showwarning

    def note(
        message: Any, category: Any, filename: str, lineno: int, file: Any = None, line: Any = None
    ) -> None:
        if thread.warned is None:
            if not issubclass(category, (DeprecationWarning, ResourceWarning)):
                show(message, category, filename, lineno, file, line)
        elif len(thread.warned) < WARNINGS_MAX:
            thread.warned[str(message), category, filename, lineno] = None

    warnings.showwarning = note
    # The program's filters decide.
    warnings.simplefilter("always")


def hear(lines: _native.Lines) -> None:
    """Give what tasks log to the program's loggers, until the session ends."""
    while line := lines.next():
        text, fields = line[0], dict(line[1])
        logger = logging.getLogger(fields.get("logger", "allhands"))
        level = int(fields.get("level", logging.WARNING))
        file, number, function = ["", "", *fields.get("at", "").rsplit(":", 2)][-3:]
        if logger.isEnabledFor(level):
            row = int(number) if number.isdigit() else 0
            logger.handle(
                logger.makeRecord(logger.name, level, file, row, text, (), None, function)
            )


def warn(warned: list[Warned]) -> None:
    """Warn here as a task has."""
    for text, category, file, line in warned:
        message = Warning.__new__(_of_text(category), text)
        warnings.warn_explicit(
            message, category, file, line, _module(file), _registries.setdefault(file, {})
        )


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
