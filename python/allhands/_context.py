"""What makes an executor like the program, as the program is at the time of a call."""

import hashlib
import logging
import multiprocessing
import os
import pickle
import posix
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import NamedTuple

from allhands import _launcher, _native, _output, _plugin
from allhands._importer import Importer
from allhands._pickling import Parcel
from allhands._sources import Sources

#: What goes with every call is stored once if it is longer.
REPEATED_BYTES_MAX = 2 << 10

#: A level that nobody logs at. Loggers forget that they were asked for it when any level changes.
_PROBE_LEVEL = -7


class Local(NamedTuple):
    """What only executors on the program's machine get."""

    path: list[str]
    #: The key to multiprocessing's managers.
    authkey: bytes
    #: The variables that have changed since the session began. None is one that was removed.
    variables: dict[bytes, bytes | None]


class Context(NamedTuple):
    program: str
    run: str
    slots: int
    levels: dict[str, int]
    folder: str
    local: Local | None
    #: The pickle of the program's modules, or its digest if the parcel has it as an array.
    sources: bytes


class Surroundings(NamedTuple):
    parcel: Parcel
    #: The variables of executors. Other variables mean other processes.
    env: dict[str, str]


class Observer:
    """Makes the program's context anew whenever something in it has changed."""

    def __init__(self, env: Mapping[str, str], is_embedded: bool) -> None:
        self._env, self._is_embedded = dict(env), is_embedded
        self._sources = Sources(travel=not is_embedded)
        self._packed: tuple[bytes, list[_native.Array]] | None = None
        self._first_variables = dict(posix.environ)
        self._seen: tuple[object, ...] = ()
        self._imports: object = None
        self._last: Surroundings | None = None

    def look(self) -> Surroundings:
        imports, folder = (_plugin.imports, len(sys.modules)), ""
        with suppress(OSError):
            folder = os.getcwd()
        now = folder, _native.slots(), sys.path, posix.environ if self._is_embedded else None
        has_levels = _PROBE_LEVEL in getattr(logging.root, "_cache", ())
        is_current = imports == self._imports and now == self._seen and has_levels
        if self._last is None or not is_current or self._sources.is_stale():
            self._seen = (
                *now[:2],
                list(sys.path),
                dict(posix.environ) if self._is_embedded else None,
            )
            self._imports = imports
            logging.root.isEnabledFor(_PROBE_LEVEL)
            self._last = self._make(folder)
        return self._last

    def _make(self, folder: str) -> Surroundings:
        if self._sources.update() or self._packed is None:
            self._packed = self._pack(pickle.dumps(self._sources.files))
        sources, arrays = self._packed
        env = self._env | {"ALLHANDS_PYTHON_CODE": str(self._sources.generation)}
        local = None
        if self._is_embedded:
            variables = self._changed_variables()
            env = _read_at_start(variables) | env
            authkey = bytes(multiprocessing.current_process().authkey)
            later = {name: one for name, one in variables.items() if os.fsdecode(name) not in env}
            local = Local(sys.path, authkey, later)
        names = _launcher.name(), _output.run
        context = Context(*names, _native.slots(), _output.levels(), folder, local, sources)
        return Surroundings((pickle.dumps(context), arrays, []), env)

    def _pack(self, files: bytes) -> tuple[bytes, list[_native.Array]]:
        if len(files) <= REPEATED_BYTES_MAX:
            return files, []
        if not self._is_embedded:
            return hashlib.sha256(files).digest(), [_native.Array.put(files)]
        # In memory, where no cleaner of old temporary files finds it.
        with open(os.memfd_create("allhands-modules"), "wb") as file:
            file.write(files)
            file.flush()
            array = _native.Array.open(f"/proc/self/fd/{file.fileno()}")
        return hashlib.sha256(files).digest(), [array]

    def _changed_variables(self) -> dict[bytes, bytes | None]:
        first, now = self._first_variables, dict(posix.environ)
        return {name: now.get(name) for name in first | now if first.get(name) != now.get(name)}


def _read_at_start(variables: dict[bytes, bytes | None]) -> dict[str, str]:
    """Those that have an effect only on a new process."""
    return {
        name.decode(): value.decode()
        for name, value in variables.items()
        if name.endswith(b"_THREADS") or name.startswith((b"PYTHON", b"LD_", b"MALLOC_"))
        if value is not None and (name + value).isascii()
    }


class Adopter:
    """Makes this executor like the program."""

    def __init__(self) -> None:
        self._importer = Importer()
        self._levels, self._sources = {"root": logging.WARNING}, b""
        #: The values that the program's changes have replaced.
        self._replaced: dict[bytes, bytes | None] = {}

    def adopt(self, parcel: Parcel) -> Context:
        context: Context = pickle.loads(parcel[0])
        _launcher.program, _output.run = context.program, context.run
        for name, level in (dict.fromkeys(self._levels, logging.NOTSET) | context.levels).items():
            logging.getLogger(name).setLevel(level)
        self._levels = context.levels
        # Another machine may not have it.
        with suppress(OSError):
            os.chdir(context.folder)
        if context.local is not None:
            sys.path[:], multiprocessing.current_process().authkey, variables = context.local
            self._set_variables(variables)
        if context.sources != self._sources:
            files = parcel[1][0].map(False) if parcel[1] else context.sources
            self._importer.files = pickle.loads(files)
            if context.local is None and self._importer.files:
                self._importer.mirror(hashlib.sha256(context.sources).hexdigest()[:16])
            self._sources = context.sources
        return context

    def _set_variables(self, variables: dict[bytes, bytes | None]) -> None:
        for name in variables:
            self._replaced.setdefault(name, os.environb.get(name))
        for name, value in (self._replaced | variables).items():
            if value is None:
                os.environb.pop(name, None)
            else:
                os.environb[name] = value
        if b"TZ" in self._replaced:
            time.tzset()
        if b"TMPDIR" in self._replaced and "tempfile" in sys.modules:
            sys.modules["tempfile"].tempdir = None  # type: ignore[attr-defined]
