"""Makes room for an `n_jobs` or `max_workers` above the cores, or says that there is none."""

import weakref
from collections.abc import Callable

from allhands._submit import _missing, _session


def provide(owner: object, option: str, calls: int, cpus: int) -> Callable[[], object]:
    """Add slots for `calls` of `cpus` each, until `owner` is gone or the result is called."""
    slots = _session.usual_slots() if calls > 1 else 0
    if calls > slots > 0:
        if _session.cores() and cpus == 1:
            _session.session().add_slots(calls)
            return weakref.finalize(owner, _session.session().add_slots, -calls)
        how = "allhands.init(slots=...)" if _session.is_embedded() else "more workers"
        _missing.tell(
            f"{option}={calls} is more than the number of slots, {slots}, so fewer calls run at "
            f"once. If they wait for each other or for a server, use {how}",
            about="slots",
        )
    return lambda: None
