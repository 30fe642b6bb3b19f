"""Sends a call and reads its outcome. `Parallel`, `Executor` and `task` all build on this."""

import functools
import hashlib
import marshal
import math
import os
import pickle
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from importlib import import_module
from types import BuiltinFunctionType, FunctionType
from typing import Any, NamedTuple, TypeAlias, cast

import cloudpickle

from allhands import _native
from allhands._errors import ClusterError, LeaseExpiredError, ResultLostError, UnreadableResultError
from allhands._formatting import arguments_text
from allhands._serialize import _run_report, _script
from allhands._serialize._arrays import INLINE_BYTES_MAX, ArrayDirectory, Arrays
from allhands._serialize._globals import CallSerializer, Lifetime
from allhands._serialize._pickling import (
    SCALAR_TYPES,
    Parcel,
    Reduced,
    pack,
    pickling_error,
    unpack,
)
from allhands._serialize._plain_state import Snapshot, is_atom
from allhands._shipping import _settings
from allhands._submit import _session, _slots, _warnings
from allhands._submit._context import RELOAD_COUNT_VARIABLE, REPEATED_BYTES_MAX, CallEnvironment
from allhands._worker import _exceptions, _nesting
from allhands._wrapper import invoke

Call: TypeAlias = tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any]]

#: How often a call is resubmitted after its result was lost. It matches the cluster's limit on lost
#: workers per task.
LOSSES_MAX = 3

#: The options that a `@task` with options of its own inherits from the `Parallel` or `Executor`
#: that calls it. All other options apply only to the outer task, which waits for it.
INHERITED_OPTIONS = ("idempotent", "priority", "queue_timeout", "record", "resources", "timeout")

NO_INITIALIZER: Parcel = b"", [], []

native_function = functools.cache(_native.Function)


def unwrapped(function: Any) -> Any:
    """Return the function inside a `functools.partial` or scikit-learn's `delayed` wrapper."""
    return getattr(function, "func", None) or getattr(function, "function", None) or function


def name_of(function: Any) -> str:
    """The display name of a function."""
    function = unwrapped(function)
    name = str(getattr(function, "__qualname__", type(function).__qualname__))
    module = getattr(function, "__module__", None)
    return name if module in (None, "__main__", "builtins") else f"{module}.{name}"


def call_pickling_error(name: str, error: Exception) -> Exception:
    return pickling_error(f"the task to send it to the workers (the task calls {name})", error)


def validate_call(call: Any) -> Call:
    try:
        function, args, kwargs = call
        return function, tuple(args), dict(kwargs)
    except (TypeError, ValueError):
        kind = type(call).__name__
        raise TypeError(f"Parallel expects calls like `delayed(f)(x)`, but got `{kind}`") from None


class Caller:
    """Pickles and submits calls that have the same settings.

    `may_share`: while one call waits, another may run in the same process.
    `has_own_processes`: keep using the same executor processes. By default, new ones are started
    when the program changes a start-up environment variable such as `OMP_NUM_THREADS`.
    `retry_when`: takes an exception and returns whether to retry the call.
    `is_like_fork`: tasks see assignments such as `config.DEBUG = True` that the program made before
    its first call, as a forked process would.
    `workers`: the `n_jobs` or `max_workers` that the program has asked for, if any.
    `options`: scheduling options such as `priority`, passed on to `_native.Options`.
    """

    def __init__(
        self,
        *,
        max_nbytes: int | None = INLINE_BYTES_MAX,
        mmap_mode: str | None = "r",
        as_memmap: bool = False,
        directory: ArrayDirectory | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Sequence[object] = (),
        env: Mapping[str, str] | None = None,
        may_share: bool = False,
        has_own_processes: bool = False,
        is_like_fork: bool = False,
        is_single_call: bool = False,
        workers: int = 0,
        retry_when: Callable[[BaseException], bool] | None = None,
        lifetime: Lifetime = Lifetime.UNTIL_CHANGE,
        **options: Any,
    ) -> None:
        self.arrays = Arrays(
            math.inf if max_nbytes is None else max_nbytes,
            writable=mmap_mode != "r",
            as_memmap=as_memmap and mmap_mode is not None,
            parts=True,
            directory=None if _session.in_task() else directory or ArrayDirectory(),
            same_machine=_session.is_embedded(),
        )
        if mmap_mode in ("r+", "w+"):
            _warnings.warn_once(
                f"mmap_mode={mmap_mode!r} acts as 'c': no task sees another's writes"
            )
        self.arrays.workers = workers
        self._has_history = os.environ.get("ALLHANDS_HISTORY") != "0" or not _session.is_embedded()
        self._inherited = _session.thread.inherited
        self._session = None if self._inherited else _session.session()
        self.check_files(is_single_call=is_single_call)
        self._env = (_nesting.SHARED_ENV if may_share else _nesting.EXCLUSIVE_ENV) | dict(env or {})
        self.group: str | None = options.get("group")
        self.deadline: float | None = options.get("deadline")
        self.queue_timeout: float | None = options.get("queue_timeout")
        self.is_idempotent: bool = options.get("idempotent", True)
        self._given_options = options
        self._may_share = may_share
        self.retry_when = retry_when
        self._inherited_options = {
            name: options[name] for name in INHERITED_OPTIONS if name in options
        }
        self._initializer = self._inherited[1:] if self._inherited else []
        self._call_environment = (
            CallEnvironment(self._inherited[0], {}, {}) if self._inherited else None
        )
        self._setup: Setup | None = None
        self._startup_env: dict[str, str] | None = None
        self._has_own_processes = has_own_processes
        # Deeply nested calls share a process with their waiting callers, so globals must not be
        # reset.
        lifetime = Lifetime.PROCESS if _nesting.is_deep() else lifetime
        self.resets_globals = lifetime is Lifetime.CALL
        self._cap = None if lifetime is Lifetime.UNTIL_CHANGE else _native.Cap()
        option = "max_workers" if has_own_processes else "n_jobs"
        #: A function that removes any extra slots that were added for these calls.
        self.release = _slots.ensure_slots(self, option, workers, options.get("resources", [1])[0])
        self._serializer = CallSerializer(self.arrays, lifetime, is_program=not self._inherited)
        #: The program's pickled changes to its modules. `_reload_count` is the reload count when
        #: they were taken.
        self._settings: list[Parcel] = []
        self._reload_count = ""
        self._is_like_fork = is_like_fork
        self._has_modules = False
        if initializer is not None:
            self._initialize(initializer, tuple(initargs))
        # Set after pickling the initializer, so that the modules' state is captured at the first
        # call.
        self._has_modules = has_own_processes

    def _initialize(self, initializer: Callable[..., object], args: tuple[object, ...]) -> None:
        if not callable(initializer):
            raise TypeError("initializer must be a callable")
        name = name_of(initializer)
        call = (initializer, args, dict[str, Any]())
        parcel = self.pack(name, call, REPEATED_BYTES_MAX, is_initializer=True).parcel
        self.arrays.forget()
        digest = hashlib.sha256(parcel[0])
        for array in parcel[1]:
            digest.update(array.map(False))
        # Calls with another initializer get other processes.
        self._env["ALLHANDS_PYTHON_INITIALIZER"] = digest.hexdigest()
        self._initializer = [parcel]
        self._setup = None

    def ancestry(self) -> _nesting.Ancestry | None:
        return _nesting.ancestry(self._inherited_options)

    def check_files(self, *, is_single_call: bool = False) -> None:
        if self._session:
            self._session.check_files(is_single_call)

    def current_setup(self) -> "Setup":
        """Return the options and context to send with a call, rebuilding them after a change."""
        now = self._session.call_environment() if self._session else self._call_environment
        assert now is not None
        if self._setup is None or now is not self._call_environment:
            if self._startup_env is None or not self._has_own_processes:
                self._startup_env = now.startup_env
            env = self._startup_env | now.env | self._env
            options = self._options(env)
            if self._has_modules and self._reload_count != now.env[RELOAD_COUNT_VARIABLE]:
                settings = _settings.snapshot_modules(self._is_like_fork)
                self._settings = [pack(settings, Arrays(), REPEATED_BYTES_MAX)] if settings else []
                self._reload_count = now.env[RELOAD_COUNT_VARIABLE]
            initializer = self._initializer or [NO_INITIALIZER] * len(self._settings)
            parcels = [now.parcel, *initializer, *self._settings]
            self._call_environment = now
            self._setup = Setup(options, env, parcels)
        return self._setup

    def pack(
        self,
        name: str,
        call: Call,
        inline_bytes_max: int = INLINE_BYTES_MAX,
        retry_when: object = None,
        is_initializer: bool = False,
    ) -> "PackedCall":
        setup = self.current_setup()
        ancestry = self.ancestry()
        try:
            function, args, kwargs = call
            if (
                not (kwargs or retry_when or ancestry)
                and SCALAR_TYPES.issuperset(map(type, args))
                and (place := importable_name(function))
            ):
                return PackedCall((marshal.dumps((*place, *args), 2), [], []), setup)
            if (
                function is invoke
                and retry_when is None
                and (ancestry is None or Snapshot([*ancestry]).is_complete)
                and all(map(is_atom, (*args[1:], *kwargs, *kwargs.values())))
                and (task := self._serializer.pickle_task(args[0]))
            ):
                # These arguments share no object with the task, so they are pickled apart.
                apart = invoke, (Reduced(pickle.loads, task), *args[1:]), kwargs
                data = pickle.dumps((apart, None, ancestry), 5)
                if len(data) <= inline_bytes_max:
                    return PackedCall((data, [], []), setup)
            parcel = self._serializer.pack(
                (call, retry_when, ancestry), inline_bytes_max, is_initializer
            )
        except Exception as error:
            raise call_pickling_error(name, error)  # noqa: B904
        # Get the setup again, because pickling the call may have imported modules.
        return PackedCall(parcel, self.current_setup())

    def pack_shared(
        self, name: str, value: object, inline_bytes_max: int
    ) -> tuple[Parcel, dict[int, object], "Setup"]:
        """Pickle the function and globals that calls share. See `CallSerializer.pack_shared`."""
        try:
            return *self._serializer.pack_shared(value, inline_bytes_max), self.current_setup()
        except Exception as error:
            raise call_pickling_error(name, error)  # noqa: B904

    def pack_calls(self, calls: list[Call], inline_bytes_max: int | None) -> Parcel:
        try:
            return self._serializer.pack(calls, inline_bytes_max or INLINE_BYTES_MAX)
        except Exception as error:
            raise call_pickling_error(name_of(calls[0][0]), error)  # noqa: B904

    def run_options(self) -> _native.Options:
        """Return the scheduling options, such as retries, for a whole `Parallel` or `map`."""
        self.current_setup()
        return self._options({})

    def _options(self, env: dict[str, str]) -> _native.Options:
        given = self._given_options
        cores = self._session and self._session.cores
        if self._cap and cores and given.get("n_jobs", -1) == -1 and _native.slots() > cores:
            # Slots beyond the number of cores were added for another `Parallel` or `Executor`.
            given = given | {"n_jobs": cores, "cap": self._cap}
        return _native.Options(env, **given)

    def text(self, call: Call) -> str:
        """Format the arguments of a single call for the job history."""
        return arguments_text(tuple(call[1]), call[2]) if self._has_history else ""

    def send(
        self,
        function: _native.Function,
        call: "PackedCall",
        text: str,
        awaited: Sequence[_native.Execution] = (),
        key: str = "",
        job: _native.Detached | None = None,
    ) -> "SubmittedCall":
        def submit() -> _native.Execution:
            if self._session is not None and self._session.has_ended:
                raise ClusterError(_session.SESSION_ENDED_MESSAGE)
            options = call.setup.options
            is_link = False
            if self._inherited and _nesting.is_deep() and not self._may_share:
                chain, is_link = _nesting.chain()
                options = _native.Options(self._env | chain, **self._given_options)
            parcels = [call.parcel, *call.setup.parcels]
            execution = function.submit(options, parcels, text, awaited, key, job)
            if is_link:
                _nesting.thread.link = execution
            return execution

        is_independent = job is None and not awaited and not call.parcel[2]
        return SubmittedCall(submit(), submit if self.is_idempotent else None, is_independent)


class Setup(NamedTuple):
    """What is sent with every call of a `Caller`."""

    options: _native.Options
    env: dict[str, str]
    #: The pickled program context, optionally followed by the initializer and the module settings.
    parcels: list[Parcel]


@dataclass(slots=True)
class PackedCall:
    """A pickled call, with the program's directory and environment variables at pickling time."""

    parcel: Parcel
    setup: Setup


def importable_name(function: Any) -> tuple[str, str] | None:
    """Return a function's module and name if workers can import it by those, or else None."""
    if type(function) is not BuiltinFunctionType and (
        type(function) is not FunctionType
        or _script.namespace(function.__module__) is not None
        or cloudpickle.list_registry_pickle_by_value()
    ):
        return None
    module = function.__module__
    name = function.__qualname__
    return (module, name) if getattr(sys.modules.get(module), name, None) is function else None


def unpack_call(parcel: Parcel) -> tuple[Call, Any, _nesting.Ancestry | None]:
    """Unpickle a call, and return `(call, retry_when, ancestry)`. The last two may be None.

    `retry_when` decides which exceptions to retry. `ancestry` says how deeply the call is nested in
    other tasks.
    """
    if parcel[0].startswith(pickle.PROTO):
        whole: tuple[Call, Any, Any] = unpack(parcel)
        return whole
    # Simple calls use marshal, which avoids pickle's import lookup on both sides.
    module, name, *args = marshal.loads(parcel[0])
    function = getattr(sys.modules.get(module) or import_module(module), name)
    return (function, (*args,), {}), None, None


@dataclass(slots=True)
class Outcome:
    value: Any = None
    error: BaseException | None = None
    #: How long the function ran.
    seconds: float = 0

    def get(self) -> Any:
        if self.error is not None:
            raise self.error
        return self.value


class SubmittedCall:
    """A submitted call, which is submitted again if the worker that holds its result is lost.

    `resubmit`: a function that resubmits the call, or None to forbid it. A second run may return a
    different value, so pass `resubmit` only if nobody else can have read the first result.
    `may_repeat`: also resubmit if the cluster cancelled the call because the program was
    disconnected for too long.
    """

    def __init__(
        self,
        execution: _native.Execution,
        resubmit: Callable[[], _native.Execution] | None = None,
        may_repeat: bool = False,
    ) -> None:
        self.execution = execution
        self._resubmit = resubmit
        self._losses = 0
        self._may_repeat = may_repeat

    def wait(
        self, timeout: float | None = None, return_on_resubmit: bool = False
    ) -> Outcome | None:
        try:
            while True:
                try:
                    return self._read_outcome(timeout)
                except ResultLostError:
                    self._losses += 1
                    if self._resubmit is None or self._losses > LOSSES_MAX:
                        raise
                    self.execution = self._resubmit()
                except LeaseExpiredError:
                    if self._resubmit is None or not self._may_repeat:
                        raise
                    self.execution = self._resubmit()
                    if return_on_resubmit:
                        return None
        except ClusterError as error:
            return Outcome(error=error)

    def _read_outcome(self, timeout: float | None) -> Outcome | None:
        while (ended := self.execution.wait(timeout)) is not None:
            succeeded, parcel, read = ended
            # Unpickling fetches the arrays. If they are lost, the task may return another value.
            try:
                outcome = _read(succeeded, parcel)
            except ClusterError:
                if read.confirm():
                    raise
                continue
            if read.confirm():
                return outcome
        return None

    def result(self) -> Any:
        """Wait for the call's value. Ctrl-C cancels the call."""
        try:
            return cast(Outcome, self.wait()).get()
        except BaseException:
            self.execution.cancel()
            raise


def decode_outcome(piece: Any) -> list[Any] | BaseException:
    """Decode an outcome from `_native.Run.read` into a list of results, or one exception."""
    if type(piece) is not tuple:
        return piece  # type: ignore[no-any-return]
    try:
        outcome = _read(*piece)
    except ResultLostError as error:
        return error
    return [outcome.value] if outcome.error is None else outcome.error


def _read(has_returned: bool, parcel: Parcel, buffers: list[Any] | None = None) -> Outcome:
    try:
        value, captured = unpack(parcel, buffers)
        seconds, reported = _run_report.unpack(parcel[0])
        captured = captured or reported
    except ClusterError as error:
        raise ResultLostError(f"cannot fetch the result of a task: {error}") from None
    except (Exception, SystemExit) as error:
        refusal = UnreadableResultError(f"Could not unpickle the result of a task: {error!r}")
        refusal.__cause__ = error
        return Outcome(error=refusal)
    try:
        _warnings.warn()
        if captured:
            captured.replay()
    except Warning as error:
        if has_returned:
            return Outcome(error=error)
    if not has_returned:
        return Outcome(error=_exceptions.load(*value))
    return Outcome(value, seconds=seconds)
