"""Manages the directory given to `Memory(location)`.

The results are in the cluster's cache. The directory holds only a random marker, part of every
cache key, so removing the directory invalidates the results, as in joblib.
"""

import hashlib
import os
import tempfile
import weakref
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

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
    return os.path.normpath(os.path.join(directory, os.path.expanduser(location)))


def as_namespace(path: str) -> str:
    return os.fsencode(path).decode(errors="backslashreplace")


def place_of(path: str, *, may_create: bool) -> Place:
    """Read the marker in the directory `path`. With `may_create`, create it if it is missing."""
    file = Path(path, "joblib", "allhands", ".gitignore")
    marker = ""
    with suppress(OSError):
        if may_create and not file.exists():
            file.parent.parent.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(dir=file.parent.parent) as directory:
                Path(directory, "new").mkdir()
                Path(directory, "new", file.name).write_text(f"*\n# {_new_marker(path)}\n")
                # The rename fails harmlessly if another process has already created the marker.
                os.rename(f"{directory}/new", file.parent)
    with suppress(OSError):
        marker = file.read_bytes()[-17:].strip().decode(errors="replace")
    return Place(as_namespace(os.path.realpath(path)), marker)


def _new_marker(path: str) -> str:
    """A program that `allhands run` starts again makes the same markers, and so finds its cache."""
    if not (driver := STARTUP.run_id):
        return os.urandom(8).hex()
    _marker_counts[path] += 1
    seed = os.fsencode(f"{driver} {_marker_counts[path]} {path}")
    return hashlib.blake2b(seed, digest_size=8).hexdigest()
