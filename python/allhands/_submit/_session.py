"""The program's connection to its cluster, and the settings that are sent with each call.

A process that runs tasks has no such connection. Nested calls go through the worker, and inherit
the settings of the task that makes them.
"""

import atexit
import multiprocessing
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from datetime import timedelta
from typing import Any, TypeVar, overload

from allhands import _native, _reads
from allhands._error_text import error_text
from allhands._errors import ClusterError
from allhands._native import STARTUP, Surroundings
from allhands._serialize import _reuse, _script
from allhands._serialize._arrays import Arrays, drop_copies, in_flight
from allhands._serialize._pickling import Parcel, pack, unpack
from allhands._shipping import _launcher, _workspace
from allhands._shipping._environment import Environment
from allhands._submit import _ending, _warnings
from allhands._submit._cluster_choice import ClusterChoice
from allhands._submit._context import CallEnvironment, Context, ContextObserver, Files, tracker_pipe
from allhands._units import seconds
from allhands._worker import _output

T = TypeVar("T")

#: How long an exiting program waits for a large cached result to be uploaded to a worker.
UPLOAD_SECONDS_MAX = 600

#: A shorter lease could expire between two heartbeats of a connected program.
LEASE_SECONDS_MIN = 2

#: The protocol holds a lease as 32 bits of milliseconds.
LEASE_SECONDS_MAX = 49 * 24 * 3600

#: More does not fit into a variable. A cluster refuses such calls, so no keys need to match theirs.
OUTPUT_PATHS_BYTES_MAX = 65_524

ENDED_SESSION = "a session that has ended, by allhands.shutdown(), a fork or a new cluster"
SESSION_ENDED_MESSAGE = (
    f"cannot submit the call: this Parallel, Pool or Executor belongs to {ENDED_SESSION}. "
    "Create a new one"
)


class Session:
    @_reads.unobserved
    def __init__(
        self,
        slots: int | None,
        env: Mapping[str, str],
        name: str | None,
        files: Files,
        lease: float | None,
    ) -> None:
        self.is_embedded = "ALLHANDS_CLUSTER" not in os.environ
        self.choice = ClusterChoice()
        self.arguments = slots, env, name, files, lease
        self.files = files
        #: The idle `Caller`s of tasks, each with its policy, by their ids.
        self.callers: dict[int, tuple[dict[str, Any], Any]] = {}
        self.has_cached = self.has_ended = False

        # A unique value keeps other runs of the program from reusing our executors or template.
        surroundings = Surroundings(
            dict(env),
            run=os.urandom(8).hex(),
            has_template=True,
            local_outputs=_keyed_paths(files.outputs + files.shared) if self.is_embedded else [],
        )

        #: The paths that tasks are given to read.
        self.inputs = [*files.given, *files.by_variable, *files.shared]
        paths = files.given + files.by_variable, files.outputs, files.shared
        surroundings |= _native.name_inputs(paths)

        metadata = "" if self.is_embedded else _launcher.metadata()
        is_portable = _launcher.is_portable(metadata)
        script = _launcher.script(metadata, is_portable)
        command = (sys.executable, _launcher.arguments())
        slots = slots if self.is_embedded else None
        _script.register_spawned_main()
        lines = _native.start(_launcher.name(), script, command, slots, name, lease)
        #: The embedded cluster's initial number of slots, or 0 if the cluster is remote or has a
        #: fixed size.
        self.cores = self._slots = _native.slots() if self.is_embedded and not slots else 0
        self.has_env = bool(env)
        if _has_green_threads():
            _native.poll_with(time.sleep)
        self.listener = threading.Thread(
            target=_output.receive_logs, args=(lines,), name="allhands-log", daemon=True
        )
        self.listener.start()

        if metadata:
            surroundings = _launcher.TIME_TO_INSTALL | surroundings
        self._uploads: dict[object, tuple[_native.Execution, Parcel]] = {}
        skips_environment = self.is_embedded or is_portable
        self._observer = ContextObserver(
            surroundings, self.is_embedded, None if skips_environment else Environment(), files
        )

    def add_slots(self, count: int) -> None:
        with _lock:
            self._slots += count
            if not self.has_ended:
                _native.resize(self._slots)

    def uploads(self) -> dict[object, tuple[_native.Execution, Parcel]]:
        """Return the cached results that are still on their way to the cluster."""
        for key, (execution, _) in list(self._uploads.items()):
            if execution.done():
                self._uploads.pop(key, None)
        return self._uploads

    def check_files(self, is_single_call: bool) -> None:
        """Check packages and named files for changes, so later calls get the new files."""
        if not self.is_embedded:
            with _lock:
                if self.has_ended or self.choice.is_replaced():
                    raise ClusterError(SESSION_ENDED_MESSAGE)
                self._observer.check_files(is_single_call)
        if not self.has_ended:
            self.choice.warn_if_changed()

    def call_environment(self) -> CallEnvironment:
        """Return the program's current directory, import path and variables, to send to tasks."""
        with _lock:
            if self.has_ended:
                raise ClusterError(SESSION_ENDED_MESSAGE)
            return self._observer.snapshot()


def _has_green_threads() -> bool:
    """Whether gevent or eventlet has replaced threads with green threads."""
    return threading.get_ident.__module__.partition(".")[0] in ("gevent", "eventlet")


class _Thread(threading.local):
    #: The pickled context and initializer of the task on this thread, which nested calls inherit.
    inherited: list[Parcel] | None = None
    #: Whether this thread is unpickling a call, which may import the modules that the call needs.
    is_loading = False


thread = _Thread()

#: In an executor process, the program context of the latest task. None in the program itself.
entered: Context | None = None

#: True in a forked child whose parent had opened the cache database. The child must not use it.
parent_opened_cache = False

_lock = threading.RLock()
_session: Session | None = None


def init(
    *,
    slots: int | None = None,
    env: Mapping[str, str] | None = None,
    name: str | None = None,
    share: os.PathLike[str] | Iterable[str | os.PathLike[str]] | None = None,
    files: Iterable[str | os.PathLike[str]] = (),
    outputs: Iterable[str | os.PathLike[str]] = (),
    lease: float | timedelta | None = None,
) -> None:
    """Connect to the cluster with these settings. Without `init`, the first call connects.

    Parameters
    ----------
    slots : int, optional
        How many tasks run at once without a cluster. By default one for each core, and more for a
        larger `n_jobs` or `max_workers`.
    env : mapping of str to str, optional
        Environment variables for all tasks.
    name : str, optional
        The job's name in the dashboard. By default the script's.
    share : path or iterable of paths
        Folders and files that tasks read and write, such as `"."`. On any worker, tasks see them
        as they were when the call was made, and what they write there comes back. Unless `share`,
        `files` or `outputs` is named, that is the working directory. `[]` turns this off.
    files : iterable of paths
        Files and folders that tasks only read.
    outputs : iterable of paths
        Files and folders that tasks write. What a task writes there is in this program's
        directory before its result is, also if its worker does not see that directory.
    lease : float or timedelta, optional
        How many seconds this program may be paused or disconnected before the cluster stops its
        tasks, from 2 seconds to 49 days. By default 15. If the program is killed, its tasks also
        keep running for this long. It has no effect without a cluster.

    Raises
    ------
    ClusterError
        If the program is connected already, or the cluster cannot be reached.
    FileNotFoundError
        If one of `files` does not exist.

    Examples
    --------
    >>> import allhands, os
    >>> allhands.shutdown()
    >>> allhands.init(env={"COLOUR": "red"})
    >>> allhands.task(os.getenv)("COLOUR")
    'red'
    """
    global _session
    if slots is not None and slots < 1:
        raise ValueError(f"slots must be at least 1, not {slots}")
    if lease is not None:
        lease = seconds("lease", lease)
        if not LEASE_SECONDS_MIN <= lease <= LEASE_SECONDS_MAX:
            raise ValueError(f"lease must be between 2 seconds and 49 days, not {lease} seconds")
    paths = _absolute(files)
    by_variables, wants_default, more_env = _native.named_by_variables()
    by_variable, more_outputs, more_shared = by_variables
    for path in paths:
        # Raise for a missing file even without a cluster, where the files are not sent.
        os.stat(path)

    written, shared = _absolute(outputs) + more_outputs, _absolute(share or ()) + more_shared
    wants_default &= share is None and not paths and not written
    named = Files(paths, by_variable, written, shared, wants_default)

    with _lock:
        if entered is not None:
            raise ClusterError(
                "cannot connect to the cluster from inside a task. A task can submit calls only "
                "on its own thread, not on threads or processes that it started"
            )
        if _session is not None:
            raise ClusterError(
                "allhands is already connected: call allhands.init() once, before running any task"
            )
        _session = Session(slots, {**dict(more_env), **(env or {})}, name, named, lease)
        if multiprocessing.parent_process() is not None:
            from multiprocessing.util import Finalize

            # Child processes of `multiprocessing` exit without running `atexit` handlers.
            Finalize(None, _end_child, exitpriority=0)


def _absolute(paths: os.PathLike[str] | Iterable[str | os.PathLike[str]]) -> list[str]:
    listed = [paths] if isinstance(paths, str | os.PathLike) else paths
    return [os.path.abspath(os.path.expanduser(path)) for path in listed]


def outputs() -> str:
    """Encode the paths that tasks write to, for use in cache keys. Empty if there are none."""
    return _join(_output_paths()).hex()


def relative_outputs() -> str:
    """Like `outputs`, but the same in a copy of the project."""
    paths = _output_paths()
    return _join([os.path.relpath(path, directory()) for path in paths]).hex()


@_reads.unobserved
def _output_paths() -> list[str]:
    if entered is not None:
        return STARTUP.local_outputs or STARTUP.outputs

    files = session().files
    paths = files.outputs + files.shared
    if paths and session().is_embedded:
        _native.allow_stored_outputs(paths)
    return _keyed_paths(paths)


def has_legacy_keys() -> bool:
    """Whether the cache may have keys that lack `outputs()`, as embedded ones up to 0.1.2 did."""
    return session().is_embedded if entered is None else not STARTUP.is_on_cluster


def _keyed_paths(paths: list[str]) -> list[str]:
    """The outputs as cache keys have them."""
    resolved = [os.path.realpath(path) for path in paths]
    return resolved if len(_join(resolved)) <= OUTPUT_PATHS_BYTES_MAX else []


def _join(paths: list[str]) -> bytes:
    return os.fsencode("\0".join(paths))


def session() -> Session:
    global _session
    with _lock:
        if _session is None:
            init()
        elif _session.choice.is_replaced():
            print("allhands: the cluster was replaced, so a new session begins", file=sys.stderr)
            ended = _session
            ended.uploads().clear()
            shutdown()
            # If the new cluster is not ready, the next call must still find these settings.
            _session = ended
            _session = Session(*ended.arguments)
        assert _session is not None
        return _session


def shutdown() -> None:
    """Disconnect from the cluster and cancel unfinished calls.

    Detached jobs keep running. The next call connects again, as a new job. A program that ends
    well without `shutdown` first waits for the calls that it has submitted.

    Until `shutdown`, a program stays with the cluster of its first call. If a new cluster has taken
    the old one's directory, the next call joins it. Either way, create your pools anew.

    Examples
    --------
    >>> import allhands
    >>> allhands.task(pow)(2, 3)
    8
    >>> allhands.shutdown()
    """
    _end(_native.shutdown)


@atexit.register
def _exit() -> None:
    """End the session so that the cluster's history learns how the program has ended."""
    _wait_for_calls()
    error = _ending.uncaught_error()

    # Stop local executors now: Python may wait at exit for its resource tracker, which waits for
    # them.
    if _session is None or (_session.is_embedded and tracker_pipe()):
        shutdown()
    elif isinstance(error, KeyboardInterrupt):
        _end(_native.shutdown_interrupted)
    else:
        text = f"the program {error_text(error)}" if isinstance(error, BaseException) else None
        _end(lambda: _native.shutdown_at_exit(text))


def _end_child() -> None:
    # This runs while the exception of a failed child is being raised.
    error = sys.exception()
    if error is None or (isinstance(error, SystemExit) and not error.code):
        _wait_for_calls()
    shutdown()


def _wait_for_calls() -> None:
    if _session is not None:
        _ending.wait(is_last=True)


def _end(leave: Callable[[], None]) -> None:
    global _session
    for execution, (_, arrays, _) in list(_session.uploads().values() if _session else ()):
        if not arrays or slots_now():
            with suppress(ClusterError):
                execution.wait(UPLOAD_SECONDS_MAX)
    with _lock:
        ended, _session = _session, None
        if ended is not None and not ended.has_ended:
            ended.has_ended = True
            ended.callers.clear()
            _reuse.frozen.clear()
            drop_copies()
            in_flight.clear()
            del ended._observer
            leave()
    if ended is not None:
        ended.listener.join(timeout=5)
        _warnings.end()


def _forked() -> None:
    global _lock, _session, parent_opened_cache
    _native.forked()
    drop_copies()
    if _session is not None:
        _session.has_ended = True
        parent_opened_cache |= _session.is_embedded and _session.has_cached
    _lock = threading.RLock()
    _session = None
    thread.inherited = None


# Hold the lock across a fork, so that the child never inherits a half-started session.
os.register_at_fork(
    before=lambda: _lock.acquire(), after_in_parent=lambda: _lock.release(), after_in_child=_forked
)


def in_task() -> bool:
    return thread.inherited is not None


def is_embedded() -> bool:
    """Whether calls run on this machine, for want of a cluster. Connects if necessary.

    Examples
    --------
    >>> import allhands, os
    >>> allhands.is_embedded() == ("ALLHANDS_CLUSTER" not in os.environ)
    True
    """
    return entered.local is not None if entered and in_task() else session().is_embedded


def check(timeout: float | timedelta = 10) -> int:
    """Check that the cluster's leader answers now and has slots, and return their number.

    Parameters
    ----------
    timeout : float or timedelta
        How many seconds to wait for both, once the program is connected. Slots count also while
        they are busy.

    Raises
    ------
    ClusterError
        If no leader answers in time, if no worker accepts tasks, or inside a task.

    Examples
    --------
    >>> import allhands
    >>> allhands.check() > 0
    True
    """
    timeout = seconds("timeout", timeout)
    session()
    return _native.check(timeout)


def has_cluster() -> bool:
    """Whether this is a program whose calls go to a cluster. Does not connect."""
    if _session is None:
        return entered is None and "ALLHANDS_CLUSTER" in os.environ
    return not _session.is_embedded


def current() -> Session | None:
    return _session


def has_env() -> bool:
    """Whether the program has given tasks variables that it lacks itself. Does not connect."""
    return _session is not None and _session.has_env


def directory() -> str:
    """Return the working directory, as a path on the program's machine.

    In a task, that path may not exist on the worker.
    """
    if entered is not None and not _workspace.files_root and not os.path.isdir(entered.directory):
        return entered.directory
    return os.getcwd().removeprefix(_workspace.files_root)


def slots() -> int:
    if entered is not None:
        return entered.slots
    session()
    return _native.slots()


def cores() -> int:
    return 0 if entered is not None else session().cores


def base_slots() -> int:
    """Return the slots without those that were added for a large `n_jobs` or `max_workers`."""
    return cores() or slots()


def may_exceed(calls: int) -> bool:
    """Whether more than `calls` tasks could run at once.

    Always true when connected to a cluster, because more workers may join it.
    """
    return not is_embedded() or slots() > calls or 0 < cores() < calls


def slots_now() -> int:
    """Return the cluster's number of slots without connecting, or 0 if not connected."""
    with _lock, suppress(ClusterError):
        return _native.slots() if _session and not _session.has_ended else 0
    return 0


def effective_n_jobs(n_jobs: int) -> int:
    """Resolve `n_jobs` to a number of concurrent calls. 1 means running in the caller's thread."""
    if n_jobs == 0:
        raise ValueError("n_jobs == 0 in Parallel has no meaning")
    # Run inline during an import, where each new task would import the module again, endlessly.
    # Also run inline in a task's own threads and forks, which cannot submit calls.
    if (entered is not None and not in_task()) or thread.is_loading:
        return 1
    if n_jobs > 0:
        return n_jobs
    # With at least 2, calls go to the cluster even if its workers have not joined yet.
    return max(base_slots() + 1 + n_jobs, 1 if n_jobs < -1 and is_embedded() else 2)


def cluster_n_jobs(n_jobs: int) -> int:
    """Return the `n_jobs` for the cluster to enforce. A negative one follows its slots."""
    if n_jobs == -1 or not is_embedded():
        return n_jobs
    jobs = effective_n_jobs(n_jobs)
    return jobs if may_exceed(jobs) else -1


#: The objects that track running `Parallel` and `map` calls, by `id()`. Each has a `wait_all`
#: method.
streams: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
os.register_at_fork(after_in_child=streams.clear)


def wait_all() -> None:
    """Wait for all calls that this program and its tasks have submitted.

    Raises
    ------
    ClusterError
        If it is called inside a task.

    Examples
    --------
    >>> import allhands
    >>> executions = [allhands.task(pow).submit(2, n) for n in range(3)]
    >>> allhands.wait_all()
    >>> [execution.result() for execution in executions]
    [1, 2, 4]
    """
    session()
    _native.end_burst()
    for reference in streams.valuerefs():
        if stream := reference():
            stream.wait_all()
    _native.wait_all()
    _warnings.warn()


@overload
def put(value: bytes | bytearray) -> memoryview: ...
@overload
def put(value: T) -> T: ...
def put(value: Any) -> Any:
    """Copy an array into the cluster once, so that tasks can share it without further copies.

    Parameters
    ----------
    value : object
        A NumPy array, another buffer such as `bytes`, or any object that contains arrays.

    Returns
    -------
    object
        A read-only memory map of the copy. Pass it, or any slice of it, to tasks. A NumPy array
        stays an array, and other buffers become a `memoryview`. Any other object is copied, with
        its arrays replaced by maps.

    Raises
    ------
    ClusterError
        If the copy cannot be stored, for example on a full disk.

    Examples
    --------
    >>> from allhands import Parallel, delayed, put
    >>> data = put(bytes(range(100)))
    >>> Parallel()(delayed(sum)(data[start : start + 50]) for start in (0, 50))
    [1225, 3725]
    """
    if not in_task():
        session()
    if not hasattr(value, "__array_interface__"):
        with suppress(TypeError):
            value = memoryview(value)
    return unpack(pack(value, Arrays(0, parts=True)))
