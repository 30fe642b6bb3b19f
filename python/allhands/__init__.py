"""joblib's programs on every core of every machine.

Calls run on the cluster that `ALLHANDS_CLUSTER` names, or on this machine if it names none.
"""

from allhands import _native, _plugin
from allhands._errors import (
    ClusterError,
    TaskCancelledError,
    TaskCrashedError,
    TaskError,
    TaskTimeoutError,
)
from allhands._execution import Execution, as_completed
from allhands._futures import Executor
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
from allhands._session import init, put, shutdown, wait_all
from allhands._task import Cache, Retries, Task, task

__version__ = _native.VERSION

# Without `joblib`, which would hide the module of that name.
__all__ = [
    "Cache",
    "ClusterError",
    "Execution",
    "Executor",
    "MemorizedFunc",
    "MemorizedResult",
    "Memory",
    "NotMemorizedFunc",
    "NotMemorizedResult",
    "Parallel",
    "Retries",
    "Task",
    "TaskCancelledError",
    "TaskCrashedError",
    "TaskError",
    "TaskTimeoutError",
    "as_completed",
    "delayed",
    "expires_after",
    "init",
    "put",
    "shutdown",
    "task",
    "wait_all",
]

_plugin.install()
