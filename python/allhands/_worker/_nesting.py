"""Decides which process runs a call that a task makes.

Normally each task has its own process, even while it waits for a nested call. A deep recursion
would need too many processes, so beyond a certain depth a call runs in the process of its waiting
caller. The tasks in that process form a *chain*: each is the caller of the next, so unrelated tasks
never share globals.
"""

import os
import threading
from contextvars import ContextVar
from typing import Any, NamedTuple

from allhands import _native
from allhands._errors import ClusterError
from allhands._native import STARTUP

#: Calls up to this depth have processes of their own.
OWN_PROCESS_DEPTH_MAX = 32

#: The maximum number of chains between the program and a nested call. Each occupies one process.
CHAINS_MAX = 200

#: These give a call a process to itself, or let it share one. Neither joins its caller's chain.
EXCLUSIVE = _native.Surroundings(is_exclusive=True, chain="")
SHARED = _native.Surroundings(is_exclusive=False, chain="")


class Ancestry(NamedTuple):
    """Describes the stack of calls that led to a nested call.

    `depth` is the number of tasks in the stack. `computing` holds the keys of its cached calls, to
    detect a cached function that calls itself with equal arguments and would wait for itself
    forever.
    """

    depth: int = 0
    #: The keys of the cached calls that the callers are computing. Waiting for one would deadlock.
    computing: tuple[str, ...] = ()
    #: The scheduling options that the called function inherits if it is a `@task`.
    policy: dict[str, Any] | None = None


class _Thread(threading.local):
    #: The nesting depth of the calls that this thread submits.
    depth = 0
    policy: dict[str, Any] | None = None
    #: The latest nested call that this thread's task has sent to its own process.
    link: _native.Execution | None = None


thread = _Thread()
computing: ContextVar[tuple[str, ...]] = ContextVar("computing", default=())


def ancestry(policy: dict[str, Any]) -> Ancestry | None:
    """Return this thread's task nesting depth, and the keys of the cached calls it is inside.

    Returns None outside any task or cached call, unless there is a `policy` to hand down.
    """
    keys = computing.get()
    return Ancestry(thread.depth, keys, policy or None) if keys or thread.depth or policy else None


def is_deep() -> bool:
    return thread.depth > OWN_PROCESS_DEPTH_MAX


def chain() -> tuple[_native.Surroundings, bool]:
    """Decide whether a deeply nested call runs in its caller's process or in a new process.

    Returns `(surroundings, is_same_process)`. Workers assign calls to processes by their
    surroundings, so submitting the call with these sends it to the chosen process.
    """
    own = STARTUP.chain or ""
    if own and (thread.link is None or thread.link.done()):
        return SHARED | _native.Surroundings(chain=own), True

    chains = int(own.partition(".")[0] or 0) + 1
    if chains > CHAINS_MAX:
        raise ClusterError(
            f"task recursion is too deep: it needs more than {OWN_PROCESS_DEPTH_MAX + CHAINS_MAX} "
            "processes. Make the task an `async def`, or have it submit the recursive call first: "
            "the first call can share its caller's process"
        )
    return SHARED | _native.Surroundings(chain=f"{chains}.{os.urandom(8).hex()}"), False
