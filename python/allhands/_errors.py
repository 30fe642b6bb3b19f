"""What is raised besides the exceptions of tasks themselves."""

import multiprocessing
import pickle
from concurrent.futures.process import BrokenProcessPool


class ClusterError(RuntimeError):
    """The cluster cannot be had, or cannot do what was asked."""


class TaskError(ClusterError):
    """A task has no value and no exception that can travel: its worker was lost, say."""


class ResultLostError(TaskError):
    """A task has returned, and its long result cannot be had from its worker."""


class TaskCancelledError(TaskError):
    """A task was cancelled."""


class TaskCrashedError(TaskError, BrokenProcessPool):
    """The process of a task died. Other tasks go on."""


class TaskTimeoutError(TaskError, TimeoutError, multiprocessing.TimeoutError):
    """A task took longer than its `timeout`. joblib raises the error of multiprocessing."""


class InitializerError(BrokenProcessPool):
    """An initializer has raised an exception."""


class UnreadableResultError(pickle.UnpicklingError, BrokenProcessPool):
    """The result of a task cannot be unpickled."""


class RemoteTraceback(Exception):
    """The `__cause__` of an exception that a task has raised."""
