"""The exceptions that allhands itself raises."""

import multiprocessing
import pickle
from concurrent.futures.process import BrokenProcessPool


class ClusterError(RuntimeError):
    """The cluster is unreachable or cannot carry out a request. The base class of `TaskError`.

    Examples
    --------
    >>> import allhands
    >>> try:
    ...     allhands.job(10**9)
    ... except allhands.ClusterError:
    ...     print("no such job")
    no such job
    """


class LeaseExpiredError(ClusterError):
    """A call was cancelled because its program was disconnected from the cluster for too long."""


class TaskError(ClusterError):
    """A task ended without a result or an exception of its own, for example on a lost worker.

    An exception that the task's function raises keeps its own type, and is not a `TaskError`.

    Examples
    --------
    >>> import time, allhands
    >>> try:
    ...     allhands.task(time.sleep, timeout=0.05)(60)
    ... except allhands.TaskError as error:
    ...     print(type(error).__name__)
    TaskTimeoutError
    """


class ResultLostError(TaskError):
    """A task finished, but its large result cannot be fetched from its worker."""


class TaskCancelledError(TaskError):
    """A task was cancelled, either individually or as part of its group or job.

    Examples
    --------
    >>> import time, allhands
    >>> execution = allhands.task(time.sleep, delay=60).submit(1)
    >>> execution.cancel()
    True
    >>> isinstance(execution.exception(), allhands.TaskCancelledError)
    True
    """


class TaskCrashedError(TaskError, BrokenProcessPool):
    """The process of a task died: three times, or once with `idempotent=False`.

    Other tasks are not affected. It is also a `BrokenProcessPool`, as in `ProcessPoolExecutor`.

    Examples
    --------
    >>> import os, allhands
    >>> try:
    ...     allhands.task(os._exit)(1)
    ... except allhands.TaskCrashedError:
    ...     print("crashed")
    crashed
    """


class TaskTimeoutError(TaskError, TimeoutError, multiprocessing.TimeoutError):
    """A task exceeded its time limit, or `Parallel` waited too long for a result.

    It is also a `TimeoutError`, and a `multiprocessing.TimeoutError` as in joblib.

    Examples
    --------
    >>> import time
    >>> from allhands import Parallel, TaskTimeoutError, delayed
    >>> try:
    ...     Parallel(timeout=0.05)([delayed(time.sleep)(60)])
    ... except TaskTimeoutError:
    ...     print("too slow")
    too slow
    """


class InitializerError(BrokenProcessPool):
    """An initializer raised an exception."""


class UnreadableResultError(pickle.UnpicklingError, BrokenProcessPool):
    """The result of a task cannot be unpickled."""


class RemoteTraceback(Exception):
    """Holds a task's traceback. It is the `__cause__` of the exception that the task raised."""
