"""The rule: a lost value is computed again, and readers never disagree.

Only a task that is not idempotent, or a random value that was used, may give an error. After a
drain, nothing may fail or run again.
"""

import allhands

from .case import EVENTS

#: The verdict of a case that keeps the rule.
RIGHT = "right"

MISLEADING = ["dropped the execution", "core::", "allhands_python"]


def reading(read, *args):
    """The stamp that one reader gets, or the text of its error."""
    try:
        return read(*args)
    except allhands.ClusterError as error:
        return str(error)


def violations(part, event, readings):
    """Yields how the readings of one value break the rule."""
    assert readings, "nobody has read the value"
    made = part.stamps()
    seen = {one for one in readings if not isinstance(one, str)}
    if len(seen) > 1:
        yield f"readers disagree: {readings}"
    if not seen.issubset(made):
        yield f"readers got {seen}, but the task made {made}"
    for one in readings:
        if isinstance(one, str):
            yield from _violations_of_error(part.case, event, one)
    if not part.case.is_idempotent and len(made) > 1:
        yield f"a task that is not idempotent ran {len(made)} times"
    steps = part.steps()
    if event == "drained" and (len(made) > 1 or len(set(steps)) < len(steps)):
        yield f"a task ran again after a drain: {steps}"


def _may_fail(case):
    """Whether the case is one of the rule's two exceptions."""
    # The program has the first run's file, and the awaiting task would get another.
    has_used_file = (case.way, case.size, case.kind) == ("awaited", "file", "random")
    return has_used_file or case.kind in ("random_used", "not_idempotent")


def _violations_of_error(case, event, error):
    if event == "drained" or not _may_fail(case):
        yield f"failed: {error}"
    lost = EVENTS[event]
    names_worker = not lost or any(name in error for name in lost)
    if not ("produce" in error and names_worker and "replicas" in error):
        yield f"the error must name the call, a lost worker and `replicas`: {error}"
    if any(text in error for text in MISLEADING):
        yield f"the error is misleading: {error}"
