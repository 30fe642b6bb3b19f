"""The keys under which releases up to 0.1.2 have cached results, where those differ from today's.

Arguments are not stored, so no migration can compute the new keys. Instead, a call that misses
looks under its old keys. They differ in three ways:

* 0.1.0 hashed less of a call (`Key.legacy_digest`).
* 0.1.0 named a `Memory` by its path as it was written, and had no marker in its directory.
* Embedded clusters up to 0.1.2 left the output paths out.
"""

from typing import TYPE_CHECKING, Any, NamedTuple

from allhands._caching._cache import Caching
from allhands._caching._entry import Entry
from allhands._folders import Place
from allhands._submit import _session

if TYPE_CHECKING:
    from allhands._caching._hashing import Key


def memory_entries(caching: Caching, key: "Key", place: Place, old_namespace: str) -> list[Entry]:
    """Return the old entries of a call of a `Memory` whose results are now in `place`."""
    current = place.namespace, key.digest + place.marker
    return [
        Entry(caching.function(old_namespace), caching.name, digest)
        for digest in (key.digest, key.legacy_digest)
        if digest is not None and (old_namespace, digest) != current
    ]


def migrate(old_entries: list[Entry], entry: Entry) -> tuple[Any] | None:
    """Return the first result of a `Memory` in `old_entries`, and move it to `entry`."""
    for old in old_entries:
        if found := old.read(old.find()):
            metadata = found[0][1]
            # Tasks may not remove results.
            if entry.store(found[0], metadata["duration"]) and not _session.in_task():
                old.forget()
            return found
    return None


class TaskKeys(NamedTuple):
    #: The key under which the cluster looks the call up, and stores its result.
    key: str
    #: The keys that the task tries with `recall` before it computes.
    fallbacks: list[str]


def task_keys(caching: Caching, namespace: str, key: "Key", outputs: str) -> TaskKeys:
    """Return the keys of a call of a cached task that may write to `outputs`."""
    current = key.digest + outputs
    fallbacks = [key.legacy_digest] if key.legacy_digest else []
    if not outputs:
        return TaskKeys(current, fallbacks)

    # Elsewhere, a result without the paths was cached without files, and could not restore them.
    if not _session.has_legacy_keys():
        return TaskKeys(current, [])

    if not caching.expires:
        return TaskKeys(current, [key.digest, *fallbacks])

    # Recalling would store the result again, and let it outlive its maximum age.
    if Entry(caching.function(namespace), caching.name, key.digest).find():
        return TaskKeys(key.digest, fallbacks)
    return TaskKeys(current, fallbacks)


def recall(caching: Caching, namespace: str, keys: list[str]) -> tuple[Any] | None:
    """In a task, return the first result that is cached under one of `keys`."""
    for key in keys:
        entry = Entry(caching.function(namespace), caching.name, key)
        if found := entry.read(entry.find()):
            return found
    return None


def run_settings(settings: object, outputs: str) -> object:
    """Return what a named run's old keys had in place of `settings` and `outputs`, or None."""
    return settings if outputs and _session.has_legacy_keys() else None
