"""`Parallel.reduce`: a tree of tasks combines neighbouring results on the workers."""

import functools
from collections.abc import Callable, Iterable
from typing import Any

from allhands import _native
from allhands._calls import Call, Caller, Sent, checked, name_of, named
from allhands._execution import Execution

#: The results that one task combines.
TOGETHER = 16


def reduce(
    caller: Caller,
    calls: Iterable[Call],
    function: Callable[[Any, Any], Any],
    timeout: float | None,
    overdue: Callable[[], Exception],
) -> list[Any]:
    """Return a list with the combined result, which is empty if there are no calls.

    Raises `overdue()` if no task finishes for `timeout` seconds.
    """
    sent: list[Sent] = []

    def submit(name: str, call: Call, is_leaf: bool) -> Execution[Any]:
        packed = caller.pack(name, call, retry_when=caller.retry_when if is_leaf else _never)
        awaited = [] if is_leaf else packed.parcel[2]
        sent.append(caller.send(named(name, None), packed, caller.text(call), awaited))
        return Execution(sent[-1].execution)

    try:
        level = [submit(name_of(call[0]), call, True) for call in map(checked, calls)]
        while len(level) > 1:
            groups = (level[at : at + TOGETHER] for at in range(0, len(level), TOGETHER))
            level = [
                submit(name_of(function), (_combine, (function, some), {}), False)
                for some in groups
            ]
        if not _wait(sent, timeout):
            raise overdue()
        return [last.result() for last in level]
    except BaseException:
        for one in sent:
            one.execution.cancel()
        raise


def _wait(sent: list[Sent], timeout: float | None) -> bool:
    """Raise the first exception at once: the tree would pass it on only when all calls have run."""
    watch, left = _native.Watch(), len(sent)
    for number, one in enumerate(sent):
        watch.add(number, one.execution)
    while left and (ended := watch.wait(timeout)):
        left -= len(ended)
        for number in ended:
            if sent[number].execution.failed():
                Execution(sent[number].execution).result()
    return not left


def _combine(function: Callable[[Any, Any], Any], executions: list[Execution[Any]]) -> Any:
    return functools.reduce(function, (one.result() for one in executions))


def _never(_error: BaseException) -> bool:
    """Never retry a combining task: the call that failed has used up its own retries."""
    return False
