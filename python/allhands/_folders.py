"""Manages the directory given to `Memory(location)`.

The results are in the cluster's cache. The directory holds only a random marker, part of every
cache key, so removing the directory invalidates the results, as in joblib.
"""

import functools
import hashlib
import os
import tempfile
import weakref
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from allhands import _reads
from allhands._native import STARTUP


class Place(NamedTuple):
    """Identifies the cached results that belong to one `Memory` location."""

    namespace: str
    #: The random marker that is stored in the directory, or "" if the directory does not exist.
    marker: str = ""


#: The `location` of each live `Memory` and cached function in this process, keyed by `id()`.
_locations: dict[int, str] = {}

#: How often this process has made a marker in each directory.
_marker_counts: Counter[str] = Counter()


def register_location(owner: object, location: str) -> None:
    _locations[id(owner)] = location
    weakref.finalize(owner, _locations.pop, id(owner), None).atexit = False


def places(directory: str) -> dict[str, Place]:
    """Map the path of each `Memory(location)` directory to the id that cache keys use for it.

    The program sends these ids to workers, which may be unable to read the directories themselves.
    """
    paths = {path_of(location, directory) for location in list(_locations.values())}
    return {path: place_of(path, may_create=True) for path in paths}


def path_of(location: str, directory: str) -> str:
    return _joined(directory, os.path.expanduser(location) if location[:1] == "~" else location)


@functools.lru_cache(maxsize=256)
def _joined(directory: str, path: str) -> str:
    return os.path.normpath(os.path.join(directory, path))


def as_namespace(path: str) -> str:
    return os.fsencode(path).decode(errors="backslashreplace")


@_reads.unobserved
def place_of(path: str, *, may_create: bool) -> Place:
    """Read the marker in the directory `path`. With `may_create`, create it if it is missing."""
    file = f"{path}/joblib/allhands/.gitignore"
    with suppress(OSError):
        return _read_place(path, file)

    if may_create:
        with suppress(OSError):
            _create_marker(path, Path(file))
    with suppress(OSError):
        return _read_place(path, file)
    return Place(as_namespace(os.path.realpath(path)))


def _read_place(path: str, file: str) -> Place:
    # This runs for each cached call, where `pathlib` would take longer than the lookup.
    descriptor = os.open(file, os.O_RDONLY)
    try:
        status = os.fstat(descriptor)
        text = os.read(descriptor, status.st_size)
    finally:
        os.close(descriptor)
    return _place(path, text, (status.st_dev, status.st_ino))


@functools.lru_cache(maxsize=256)
def _place(path: str, text: bytes, _file: object) -> Place:
    """As long as `path` leads to the same marker, its links need not be followed again."""
    return Place(as_namespace(os.path.realpath(path)), text[-17:].strip().decode(errors="replace"))


def _create_marker(path: str, file: Path) -> None:
    file.parent.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=file.parent.parent) as directory:
        Path(directory, "new").mkdir()
        Path(directory, "new", file.name).write_text(f"*\n# {_new_marker(path)}\n")
        # The rename fails harmlessly if another process has already created the marker.
        os.rename(f"{directory}/new", file.parent)


def _new_marker(path: str) -> str:
    """A program that `allhands run` starts again makes the same markers, and so finds its cache."""
    if not (driver := STARTUP.run_id):
        return os.urandom(8).hex()
    _marker_counts[path] += 1
    seed = os.fsencode(f"{driver} {_marker_counts[path]} {path}")
    return hashlib.blake2b(seed, digest_size=8).hexdigest()
