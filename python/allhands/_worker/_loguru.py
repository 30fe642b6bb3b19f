"""Sends what tasks log with loguru to the program's sinks, by the route of `logging`'s records."""

import logging
import os
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

from allhands._worker import _imports

#: The name of the `logging` records that stand for those of loguru.
RECORD_NAME = "allhands.loguru"

_EXTRA_PREFIX = "extra."

#: The forwarder's format begins with this, so a message without it is raw.
_FORMATTED = "\0"


class Settings(NamedTuple):
    """What decides whether a message is logged at all."""

    lowest_level: float
    levels: tuple[tuple[str, int], ...]
    activations: tuple[tuple[str, bool], ...]


def settings() -> Settings | None:
    """The program's settings, or None if it does not use loguru."""
    core = getattr(getattr(sys.modules.get("loguru"), "logger", None), "_core", None)
    if core is None:
        return None
    levels = tuple([level[:2] for level in core.levels.values()])
    return Settings(core.min_level, levels, tuple(core.activation_list))


class Forwarder:
    """A sink that stands for all sinks of the program, as if tasks had inherited them.

    `is_loading`: whether a call is being unpickled. The program has made the same imports.
    """

    def __init__(self, handler: logging.Handler, is_loading: Callable[[], bool]) -> None:
        self._handler = handler
        self._is_loading = is_loading
        self._logger: Any = None
        self._settings: Settings | None = None
        self._sink = 0
        self._sinks_before_import = {self._sink}

    def follow(self, now: Settings | None) -> None:
        if now is None or now == self._settings:
            return
        before, self._settings = self._settings, now
        if before is None:
            _imports.when_imported("loguru", self._start)
        elif self._logger:
            self._configure(forwards=self._sink in self._sinks())

    def _start(self, loguru: Any) -> None:
        self._logger = loguru.logger
        if self._sinks() <= {0}:
            # The forwarder takes the default sink's number, since modules call `remove(0)`.
            self._logger._core.handlers_count = 0
        self._replace_sink()
        self._before_import()
        if not _imports.is_importing():
            self._configure(forwards=False)
        _imports.before_imports.append(self._before_import)
        _imports.after_imports.append(self._after_import)

    def _sinks(self) -> set[int]:
        return set(self._logger._core.handlers)

    def _before_import(self) -> None:
        self._sinks_before_import = self._sinks()

    def _after_import(self) -> None:
        if self._is_loading():
            # The program has these sinks too, unless it has removed them.
            for sink in self._sinks() - self._sinks_before_import:
                self._logger.remove(sink)
            if self._sink in self._sinks_before_import - self._sinks():
                self._replace_sink()
        self._configure(forwards=False)

    def _configure(self, *, forwards: bool) -> None:
        assert self._settings
        for name, number in self._settings.levels:
            if name not in self._logger._core.levels:
                self._logger.level(name, number)
        # The list has the most specific names first, each with a dot at its end.
        names = [(name[:-1], is_on) for name, is_on in reversed(self._settings.activations)]
        self._logger.configure(activation=names)
        if forwards:
            self._replace_sink()

    def _replace_sink(self) -> None:
        assert self._settings
        if self._sink in self._sinks():
            self._logger.remove(self._sink)
        self._sink = self._logger.add(
            self._forward,
            level=int(min(self._settings.lowest_level, sys.maxsize)),
            format=_FORMATTED + "{message}",
            colorize=False,
            # The values of variables may be secrets, and the job's history keeps these lines.
            diagnose=False,
            backtrace=False,
        )

    def _forward(self, message: Any) -> None:
        own = message.record
        is_raw = not message.startswith(_FORMATTED)
        text = str(message) if is_raw else message[1:].removesuffix("\n")
        place = own["file"].path, own["line"]
        record = logging.LogRecord(
            RECORD_NAME, own["level"].no, *place, text, None, None, own["function"]
        )
        vars(record).update({_EXTRA_PREFIX + key: one for key, one in own["extra"].items()})
        vars(record).update(source=own["name"], level=own["level"].name, is_raw=is_raw)
        self._handler.handle(record)


def replay(record: Any) -> None:
    """Give a task's record to the sinks of this process."""
    logger = sys.modules["loguru"].logger

    def restore(own: dict[str, Any]) -> None:
        own.update(name=record.source, function=record.funcName, line=record.lineno)
        own["module"] = record.module
        own["file"].name, own["file"].path = os.path.basename(record.pathname), record.pathname
        own["process"].id, own["process"].name = record.process, record.processName
        own["level"].name = record.level
        own["time"] = own["time"].fromtimestamp(record.created, own["time"].tzinfo)

    extra = {
        key.removeprefix(_EXTRA_PREFIX): value
        for key, value in vars(record).items()
        if key.startswith(_EXTRA_PREFIX)
    }
    if not logger._core.enabled.get(__name__):
        # The task has already applied `disable`, which may cover all modules but the user's.
        logger.enable(__name__)
    level = record.level if record.level in logger._core.levels else record.levelno
    logger.opt(raw=record.is_raw).bind(**extra).patch(restore).log(level, record.msg)
