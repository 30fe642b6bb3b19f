"""Run Python functions in parallel, on one machine or on a cluster, with joblib's interface.

Calls run on the cluster that `ALLHANDS_CLUSTER` names, or on this machine if it is not set.
Start with `Parallel` and `delayed` for many calls, `task` for single calls, `Executor` for
futures, `Pool` in place of `multiprocessing`, or `Memory` for caching.
`with allhands.joblib():` and `with allhands.pools():` run existing code unchanged, and
`python -m allhands` a whole program.
"""

from allhands import _supported  # noqa: F401

# isort: split
from allhands import _native, _plugin, _released_names
from allhands._errors import (
    ClusterError,
    TaskCancelledError,
    TaskCrashedError,
    TaskError,
    TaskTimeoutError,
)
from allhands._execution import Execution, as_completed, wait
from allhands._exemptions import exempt
from allhands._futures import Executor
from allhands._jobs import Detached, Job, detached, job
from allhands._memory import (
    MemorizedFunc,
    MemorizedResult,
    Memory,
    NotMemorizedFunc,
    NotMemorizedResult,
    expires_after,
)
from allhands._native import delayed
from allhands._parallel import Parallel
from allhands._plugin import joblib as joblib
from allhands._policy import Retries
from allhands._process_pool import Pool
from allhands._serialize._reuse import freeze_globals
from allhands._submit import _ending
from allhands._submit._session import check, init, is_embedded, put, shutdown, wait_all
from allhands._task import Cache, Task, task
from allhands._task_context import Context, cancel_group, context
from allhands._unchanged._block import pools
from allhands._worker import _lookup_hooks

__version__ = _native.VERSION

# `joblib` is left out, because `from allhands import *` would shadow the joblib package.
__all__ = [
    "Cache",
    "ClusterError",
    "Context",
    "Detached",
    "Execution",
    "Executor",
    "Job",
    "MemorizedFunc",
    "MemorizedResult",
    "Memory",
    "NotMemorizedFunc",
    "NotMemorizedResult",
    "Parallel",
    "Pool",
    "Retries",
    "Task",
    "TaskCancelledError",
    "TaskCrashedError",
    "TaskError",
    "TaskTimeoutError",
    "as_completed",
    "cancel_group",
    "check",
    "context",
    "delayed",
    "detached",
    "exempt",
    "expires_after",
    "freeze_globals",
    "init",
    "is_embedded",
    "job",
    "pools",
    "put",
    "shutdown",
    "task",
    "wait",
    "wait_all",
]

_released_names.apply()
_ending.watch_exits()
_plugin.install()
_lookup_hooks.install()
