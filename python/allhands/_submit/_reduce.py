"""`Parallel.reduce`: a tree of tasks combines neighbouring results on the workers."""

import functools
import math
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

from allhands import _native
from allhands._errors import LeaseExpiredError, ResultLostError, TaskTimeoutError
from allhands._execution import Execution
from allhands._submit._calls import (
    LOSSES_MAX,
    Call,
    Caller,
    PackedCall,
    name_of,
    native_function,
    validate_call,
)

#: The maximum number of results that one task combines.
FAN_IN = 16


def reduce(
    caller: Caller,
    calls: Iterable[Call],
    function: Callable[[Any, Any], Any],
    timeout: float | None,
    timeout_error: Callable[[], Exception],
) -> list[Any]:
    """Return a list with the combined result, which is empty if there are no calls.

    Raises `timeout_error()` if no task finishes for `timeout` seconds.
    """
    tree = _Tree(caller, function)
    try:
        level = [tree.leaf(call) for call in map(validate_call, calls)]
        while len(level) > 1:
            level = [tree.join(level[at : at + FAN_IN]) for at in range(0, len(level), FAN_IN)]
        return [tree.result(root, timeout, timeout_error) for root in level]
    except BaseException:
        tree.cancel()
        raise


@dataclass(eq=False, slots=True)
class _Node:
    name: str
    text: str = ""
    #: The call of a leaf. Other nodes combine their children.
    call: PackedCall | None = None
    children: "list[_Node]" = field(default_factory=list)
    parent: "_Node | None" = None
    #: The index of this node's latest submission in `_Tree._executions`.
    number: int = -1
    losses: int = 0


class _Tree:
    """The tasks of one `Parallel.reduce`: leaves run the calls, and other nodes combine results.

    If a node's result is lost with its worker, the node and its ancestors run again. No other task
    has read the lost result, so it does no harm if the new result differs.
    """

    def __init__(self, caller: Caller, function: Callable[[Any, Any], Any]) -> None:
        self._caller = caller
        self._function = function
        self._executions: list[_native.Execution] = []
        self._running: dict[int, _Node] = {}
        self._watch = _native.Watch()
        #: Whether the tree can be resubmitted if the job expires. All calls must be idempotent, and
        #: none may take an `Execution`, which would expire with the job.
        self._may_repeat = caller.is_idempotent
        self._deadline = time.monotonic() + (caller.deadline or math.inf)

    def leaf(self, call: Call) -> _Node:
        name = name_of(call[0])
        packed = self._caller.pack(name, call, retry_when=self._caller.retry_when)
        self._may_repeat &= not packed.parcel[2]
        return self._submit(_Node(name, self._caller.text(call), packed))

    def join(self, children: list[_Node]) -> _Node:
        node = _Node(name_of(self._function), children=children)
        for child in children:
            child.parent = node
        return self._submit(node)

    def result(
        self, root: _Node, timeout: float | None, timeout_error: Callable[[], Exception]
    ) -> Any:
        """Wait for the root's result. Raise a task's exception without waiting for the others."""
        while True:
            try:
                self._wait(timeout, timeout_error)
                try:
                    return self._execution(root).result()
                except ResultLostError as error:
                    self._rerun([root], error)
            except LeaseExpiredError:
                if not self._may_repeat:
                    raise
                # The job expired and its finished results were dropped, so start again.
                self._submit_all(root)

    def _wait(self, timeout: float | None, timeout_error: Callable[[], Exception]) -> None:
        while self._running:
            limits = [one for one in (self._check_deadline(), timeout) if one is not None]
            ended = self._watch.wait(min(limits, default=None))
            if not ended:
                self._check_deadline()
                raise timeout_error()
            for number in sorted(ended):
                node = self._running.pop(number, None)
                if node is not None and self._executions[number].failed():
                    self._recover(node)

    def _check_deadline(self) -> float | None:
        """Return the seconds left for the whole reduction. The cluster counts per task."""
        if (left := self._deadline - time.monotonic()) <= 0:
            limit = self._caller.deadline
            raise TaskTimeoutError(f"the reduction did not finish within its deadline of {limit} s")
        return left if left < math.inf else None

    def _submit_all(self, node: _Node) -> None:
        for child in node.children:
            self._submit_all(child)
        self._submit(node)

    def cancel(self) -> None:
        for execution in self._executions:
            execution.cancel()

    def _recover(self, node: _Node) -> None:
        """Handle a failed task: recompute its inputs if they were lost, or else raise its error."""
        for child in node.children:
            if self._executions[child.number].failed():
                return self._recover(child)
        try:
            self._execution(node).result()
        except ResultLostError as error:
            if not node.children:
                raise
            self._rerun(node.children, error)
        return None

    def _rerun(self, siblings: list[_Node], error: ResultLostError) -> None:
        """Recompute lost results: resubmit the tasks in `siblings` and their dependent tasks."""
        for node in siblings:
            node.losses += 1
            if node.losses > LOSSES_MAX or not self._caller.is_idempotent:
                raise error
            self._submit(node)
        above = siblings[0].parent
        while above is not None:
            above = self._submit(above).parent

    def _execution(self, node: _Node) -> Execution[Any]:
        return Execution(self._executions[node.number])

    def _submit(self, node: _Node) -> _Node:
        self._check_deadline()
        if node.number >= 0:
            self._running.pop(node.number, None)
            self._executions[node.number].cancel()
        packed = node.call
        awaited = []
        if packed is None:
            call: Call = _combine, (self._function, [*map(self._execution, node.children)]), {}
            packed = self._caller.pack(node.name, call, retry_when=_never)
            node.text = self._caller.text(call)
            awaited = packed.parcel[2]
        execution = self._caller.send(
            native_function(node.name, None), packed, node.text, awaited
        ).execution
        node.number = len(self._executions)
        self._executions.append(execution)
        self._running[node.number] = node
        self._watch.add(node.number, execution)
        return node


def _combine(function: Callable[[Any, Any], Any], executions: list[Execution[Any]]) -> Any:
    return functools.reduce(function, (one.result() for one in executions))


def _never(_error: BaseException) -> bool:
    """A retry predicate that always says no, for the tasks that combine results in `reduce`.

    Such a task also fails when one of its input calls has failed, and a retry cannot fix that.
    """
    return False
