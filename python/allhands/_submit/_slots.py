"""Adds slots when `n_jobs` or `max_workers` exceeds the cores, or warns if that is impossible."""

import sys
import weakref
from collections.abc import Callable

from allhands._submit import _session, _warnings


def ensure_slots(owner: object, option: str, calls: int, cpus: int) -> Callable[[], object]:
    """Add slots for `calls` calls, until `owner` is freed or the returned function runs."""
    slots = _session.base_slots() if calls > 1 else 0
    if calls > slots > 0:
        if _session.cores() and cpus == 1:
            _session.session().add_slots(calls)
            return weakref.finalize(owner, _session.session().add_slots, -calls)
        text = f"{option}={calls} is more than the {slots} slots, so fewer calls run at once"
        if _session.is_embedded():
            _warnings.warn_once(
                f"{text}. If they mostly wait, use allhands.init(slots=...)", "slots"
            )
        elif not _session.in_task() and _warnings.is_new("slots"):
            # Print instead of warning: a small cluster must not make the program fail under
            # `-W error`.
            print(f"allhands: {text}, until more workers join", file=sys.stderr)
    return lambda: None
