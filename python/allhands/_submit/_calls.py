"""Sends a call and reads its outcome. `Parallel`, `Executor` and `task` all build on this."""

import functools
import hashlib
import math
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeAlias, cast

from allhands import _native
from allhands._errors import (
    ClusterError,
    LeaseExpiredError,
    ResultLostError,
    TaskError,
    UnreadableResultError,
)
from allhands._formatting import arguments_text
from allhands._native import Surroundings
from allhands._serialize import _libraries, _run_report
from allhands._serialize._arguments import DEFINITIONS_MAX, ArgumentPickler, MissingDefinition
from allhands._serialize._arrays import INLINE_BYTES_MAX, ArrayDirectory, Arrays
from allhands._serialize._fork import Fork
from allhands._serialize._globals import CallSerializer, Lifetime
from allhands._serialize._pickling import Parcel, pack, pickling_error, unpack
from allhands._serialize._prepared import Prepared, Preparer
from allhands._shipping import (
    _inheritance,
    _launcher,
    _library_globals,
    _preload,
    _process_settings,
)
from allhands._submit import _session, _slots, _warnings
from allhands._submit._context import REPEATED_BYTES_MAX, CallEnvironment
from allhands._worker import _exceptions, _nesting
from allhands._wrapper import Applied, as_scheduled

Call: TypeAlias = tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any]]

#: The arguments of a single call: in the plain encoding, or pickled and as text.
Arguments: TypeAlias = bytes | tuple[Parcel, str]

#: The options that a `@task` with options of its own inherits from the `Parallel` or `Executor`
#: that calls it. All other options apply only to the outer task, which waits for it.
INHERITED_OPTIONS = ("idempotent", "priority", "queue_timeout", "record", "resources", "timeout")

#: Larger settings of modules and of the process are stored as an array.
SETTINGS_BYTES_MAX = 8 << 10

NO_INITIALIZER: Parcel = b"", [], []
NO_LIBRARY: Parcel = b"", [], []
_NO_ARGUMENTS = pack(((), {}), Arrays())

native_function = functools.cache(_native.Function)


def unwrapped(function: Any) -> Any:
    """Return the function inside a `functools.partial` or scikit-learn's `delayed` wrapper."""
    if type(function) is Applied:
        function = function.args[0]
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

    `surroundings`: what the tasks are told besides `env`, and besides what the session tells them.
    `may_share`: while one call waits, another may run in the same process.
    `has_own_processes`: keep using the same executor processes. By default, new ones are started
    when the program changes a start-up environment variable such as `OMP_NUM_THREADS`.
    `retry_when`: takes an exception and returns whether to retry the call.
    `is_like_fork`: tasks see assignments such as `config.DEBUG = True` that the program made before
    its first call, as a forked process would.
    `is_unported`: the program has asked for a standard pool, and may rely on more of one.
    `is_keyed`: the results are stored under keys that cover the program's current globals.
    `reads_all_results`: only this process reads the results.
    `workers`: what the program has given as its `workers_option`, if anything.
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
        surroundings: Surroundings | None = None,
        may_share: bool = False,
        has_own_processes: bool = False,
        is_like_fork: bool = False,
        is_unported: bool = False,
        is_single_call: bool = False,
        is_keyed: bool = False,
        reads_all_results: bool = False,
        workers: int = 0,
        workers_option: str = "n_jobs",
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
        self.arrays.workers = workers

        # A task has no session. Its calls get the context and the initializer of its own call.
        self._has_history = os.environ.get("ALLHANDS_HISTORY") != "0" or not _session.is_embedded()
        self._inherited = _session.thread.inherited
        self.session = None if self._inherited else _session.session()
        self.check_files(is_single_call=is_single_call)
        self._initializer = self._inherited[1:] if self._inherited else []
        self._call_environment = CallEnvironment(self._inherited[0]) if self._inherited else None

        self._surroundings = _nesting.SHARED if may_share else _nesting.EXCLUSIVE
        if env:
            self._surroundings |= Surroundings(dict(env))
        if is_like_fork or _launcher.always_shares_secret:
            self._surroundings |= _launcher.with_hash_secret()
        if surroundings:
            self._surroundings |= surroundings

        self.group: str | None = options.get("group")
        self.deadline: float | None = options.get("deadline")
        self.queue_timeout: float | None = options.get("queue_timeout")
        self.is_idempotent: bool = options.get("idempotent", True)
        self.cpus: int = options.get("resources", [1])[0]
        self._given_options = options
        self._may_share = may_share
        self.retry_when = retry_when
        self._inherited_options = {
            name: options[name] for name in INHERITED_OPTIONS if name in options
        }
        self._has_own_processes = has_own_processes

        # Deeply nested calls share a process with their waiting callers, so globals must not be
        # reset.
        lifetime = Lifetime.PROCESS if _nesting.is_deep() else lifetime
        self.resets_globals = lifetime is Lifetime.CALL
        self._cap = None if lifetime is Lifetime.UNTIL_CHANGE else _native.Cap()
        #: A function that removes any extra slots that were added for these calls.
        self.release = _slots.ensure_slots(self, workers_option, workers, self.cpus)

        self._serializer = CallSerializer(
            self.arrays,
            lifetime,
            is_program=not self._inherited,
            may_freeze=not is_keyed,
            is_like_fork=is_like_fork,
        )
        self._is_unported = is_unported
        self.is_pool = self._serializer.is_pool
        self._preparer = Preparer(self._serializer, reads_all_results=reads_all_results)
        self.is_like_fork = is_like_fork

        self._setup: Setup | None = None
        self._at_start: Surroundings | None = None
        #: The program's pickled changes to its modules. `_reload_count` is the reload count when
        #: they were taken.
        self._settings: list[Parcel] = []
        self._reload_count: int | None = None
        #: The pickled globals of installed modules that calls bring, and those that they may need.
        self._libraries: dict[str, Parcel] = {}
        self._early_libraries: dict[str, Parcel] = {}
        self._process_settings: _process_settings.Taken | None = None
        #: The modules for the template, once the first call is known, and their encoding.
        self._packages: list[str] | None = None
        self._preload: str | None = None

        # The modules' state is taken at the first call, and must not be while the initializer is
        # pickled.
        self._has_modules = False
        self._initializer_call = () if initializer is None else (initializer, tuple(initargs))
        if initializer is not None:
            self._initialize(initializer, tuple(initargs))
        self._has_modules = has_own_processes
        #: Whether the initializer holds a queue or the like, through which it reaches the program.
        self.has_shared_initializer = bool(self.arrays.in_use)

    def _initialize(self, initializer: Callable[..., object], args: tuple[object, ...]) -> None:
        if not callable(initializer):
            raise TypeError("initializer must be a callable")
        if _libraries.only_sets_tqdm_lock(initializer) and not self.arrays.same_machine:
            return
        self.current_setup()
        try:
            parcel = self._serializer.pack(
                (initializer, args), REPEATED_BYTES_MAX, is_initializer=True
            )
        except Exception as error:
            what = f"the initializer {name_of(initializer)} with its initargs"
            raise pickling_error(what, error)  # noqa: B904
        self.arrays.forget()
        digest = hashlib.sha256(parcel[0])
        for array in parcel[1]:
            digest.update(array.map(False))
        # Calls with another initializer get other processes.
        self._surroundings |= Surroundings(initializer_digest=digest.hexdigest())
        self._initializer = [parcel]
        self._setup = None

    def choose_packages(self, call: Call) -> None:
        """Let the first call decide which packages new processes get from their template."""
        if self._packages is not None:
            return
        initializer, self._initializer_call = self._initializer_call, ()
        if self._inherited:
            self._packages = []
            if initializer:
                # The caller's packages would be imported before this initializer has run.
                self._surroundings |= Surroundings(template_imports="")
        else:
            self._packages = _preload.choose(call, initializer, self._has_own_processes)
        self._setup = self._preload = None

    def fork(self, maker: str, *, forks_again: bool) -> None:
        """Take the state that a fork would inherit now. The module `maker` has made the pool.

        A pool that replaces its processes forks again, so its calls get the current globals.
        """
        self._serializer.fork = None if forks_again else Fork()
        self.current_setup()
        if _library_globals.is_library(maker):
            self._early_libraries[maker] = self._take_library(maker)

    def send_globals_of(self, modules: list[str]) -> None:
        for name in modules:
            if name not in self._libraries:
                taken = self._early_libraries.pop(name, None) or self._take_library(name)
                self._libraries = self._libraries | {name: taken}
                self._setup = None

    def release_fork(self) -> None:
        self._serializer.release_fork()
        self._early_libraries.clear()
        self._preparer.clear()

    def _take_library(self, name: str) -> Parcel:
        try:
            taken = _library_globals.take(name, self._serializer, only_shared=not self._is_unported)
            return pack(taken, Arrays(), REPEATED_BYTES_MAX) if taken.values else NO_LIBRARY
        finally:
            self.arrays.forget()

    def take_process_settings(self) -> None:
        """Take settings such as the decimal context now, unless that was done before."""
        self._process_settings = self._process_settings or _process_settings.take()

    def take_inheritance(self) -> _inheritance.Inheritance:
        of_process = self._process_settings or _process_settings.take()
        return _inheritance.take(of_process, self.arrays, is_like_fork=self.is_like_fork)

    def check_files(self, *, is_single_call: bool = False) -> None:
        if self.session:
            self.session.check_files(is_single_call)

    def current_setup(self) -> "Setup":
        """Return the options and context to send with a call, rebuilding them after a change."""
        now = self.session.call_environment() if self.session else self._call_environment
        assert now is not None
        if self._setup is None or now is not self._call_environment:
            surroundings = self._current_surroundings(now)
            options = self._options(surroundings)
            if self._has_modules and self._reload_count != now.surroundings.reload_count:
                self.take_process_settings()
                self._settings = [pack(self.take_inheritance(), Arrays(), SETTINGS_BYTES_MAX)]
                self._reload_count = now.surroundings.reload_count
            initializer = self._initializer or [NO_INITIALIZER] * len(self._settings)
            libraries = [one for one in self._libraries.values() if one is not NO_LIBRARY]
            parcels = [now.parcel, *initializer, *self._settings, *libraries]
            self._call_environment = now
            self._setup = Setup(options, surroundings, parcels)
        return self._setup

    def _current_surroundings(self, now: CallEnvironment) -> Surroundings:
        # A pool keeps its processes, so it goes on with what they have read at their start.
        if self._at_start is None or not self._has_own_processes:
            self._at_start = now.at_start
        surroundings = self._at_start | now.surroundings | self._surroundings

        # An initializer may set any variable.
        if now.variables is not None and not self._initializer:
            own = sorted(one for one in surroundings.variables.items() if one[0][:9] != "ALLHANDS_")
            digest = hashlib.sha256(ascii((now.variables, own)).encode()).digest()
            surroundings |= Surroundings(variables_digest=digest[:16])

        if self._packages and now.import_context:
            if self._preload is None or not self._has_own_processes:
                self._preload = _preload.encode(self._packages, now.import_context)
            surroundings |= Surroundings(template_imports=self._preload)
        return surroundings

    def prepare(
        self,
        name: str,
        function: object,
        definitions: list[object],
        inline_bytes_max: int,
        *,
        is_exact: bool,
        is_renewed: bool,
    ) -> Prepared:
        """Pickle the function of a batch. `_prelude.Prelude` explains the two flags."""
        ancestry = _nesting.ancestry(self._inherited_options)
        values = [function, self.retry_when, ancestry, is_exact, is_renewed, *definitions]
        try:
            return self._preparer.prepare(values, inline_bytes_max)
        except Exception as error:
            raise call_pickling_error(name, error)  # noqa: B904

    def pack(
        self, name: str, call: Call, retry_when: object = None, text: str | None = None
    ) -> "PackedCall":
        """Encode a single call. The job history shows `text`, or by default its arguments."""
        self.choose_packages(call)
        setup = self.current_setup()
        modules = len(sys.modules)
        settings = (
            retry_when or self.retry_when,
            _nesting.ancestry(self._inherited_options),
            True,
            True,
        )
        try:
            arguments, prepared = self._pack_apart(call, settings, text) or self._pack_whole(
                call, settings, text
            )
        except Exception as error:
            raise call_pickling_error(name, error)  # noqa: B904
        if len(sys.modules) != modules:
            # Pickling has imported a module, which may have to travel.
            setup = self.current_setup()
        return PackedCall(arguments, prepared.parcels, setup)

    def _pack_apart(
        self, call: Call, settings: tuple[object, ...], text: str | None
    ) -> tuple[Arguments, Prepared] | None:
        """Encode the arguments alone, unless they share an object with the function."""
        function, args, kwargs = call
        if text is None and (plain := _native.encode_plain(args, kwargs)):
            prepared = self._preparer.prepare([function, *settings], INLINE_BYTES_MAX)
            return (plain[0], prepared) if prepared.pickled.held.isdisjoint(plain[1]) else None
        definitions: list[object] = []
        pickler = ArgumentPickler(self.arrays, definitions, DEFINITIONS_MAX)
        try:
            parcel = pickler.pack((args, kwargs))
        except MissingDefinition:
            return None
        if self.is_pool and pickler.needs_script(parcel):
            return None
        prepared = self._preparer.prepare([function, *settings, *definitions], INLINE_BYTES_MAX)
        if pickler.has_any(prepared.pickled.held_strictly):
            return None
        return (parcel, self.text(call) if text is None else text), prepared

    def _pack_whole(
        self, call: Call, settings: tuple[object, ...], text: str | None
    ) -> tuple[Arguments, Prepared]:
        prepared = self._preparer.prepare_once([Applied(_call, *call), *settings], INLINE_BYTES_MAX)
        return (_NO_ARGUMENTS, self.text(call) if text is None else text), prepared

    def pack_calls(self, calls: list[Call], inline_bytes_max: int | None) -> Parcel:
        try:
            return self._serializer.pack(calls, inline_bytes_max or INLINE_BYTES_MAX)
        except Exception as error:
            raise call_pickling_error(name_of(calls[0][0]), error)  # noqa: B904

    def run_options(self) -> _native.Options:
        """Return the scheduling options, such as retries, for a whole `Parallel` or `map`."""
        self.current_setup()
        return self._options(Surroundings())

    def _options(self, surroundings: Surroundings) -> _native.Options:
        given = self._given_options
        cores = self.session and self.session.cores
        if self._cap and cores and given.get("n_jobs", -1) == -1 and _native.slots() > cores:
            # Slots beyond the number of cores were added for another `Parallel` or `Executor`.
            given = given | {"n_jobs": cores, "cap": self._cap}
        return _native.Options(surroundings, **given)

    def text(self, call: Call) -> str:
        """Format the arguments of a single call for the job history."""
        return arguments_text(tuple(call[1]), call[2]) if self._has_history else ""

    def send(
        self,
        function: _native.Function,
        call: "PackedCall",
        awaited: Sequence[_native.Execution] = (),
        key: str = "",
        job: _native.Detached | None = None,
    ) -> "SubmittedCall":
        execution = self._submit(function, call, awaited, key, job)
        is_independent = job is None and not awaited and not call.executions()
        may_resubmit = self.is_idempotent and is_independent
        return SubmittedCall(execution, (self, function, call, key) if may_resubmit else None)

    def _submit(
        self,
        function: _native.Function,
        call: "PackedCall",
        awaited: Sequence[_native.Execution],
        key: str,
        job: _native.Detached | None,
    ) -> _native.Execution:
        if self.session is not None and self.session.has_ended:
            raise ClusterError(_session.SESSION_ENDED_MESSAGE)
        options = call.setup.options
        is_link = False
        if self._inherited and _nesting.is_deep() and not self._may_share:
            chain, is_link = _nesting.chain()
            options = _native.Options(self._surroundings | chain, **self._given_options)
        shared = call.prepared + call.setup.parcels
        execution = function.submit(options, call.arguments, shared, awaited, key, job)
        if is_link:
            _nesting.thread.link = execution
        return execution


def _call(function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
    return as_scheduled(function)(*args, **kwargs)


class Setup(NamedTuple):
    """What is sent with every call of a `Caller`."""

    options: _native.Options
    surroundings: Surroundings
    #: The pickled program context. Optionally, the initializer follows, then the module settings,
    #: and then the globals of libraries.
    parcels: list[Parcel]


@dataclass(slots=True)
class PackedCall:
    """A pickled call, with the program's directory and environment variables at pickling time."""

    arguments: Arguments
    #: The pickles of the function and of its globals.
    prepared: list[Parcel]
    setup: Setup

    def executions(self) -> list[_native.Execution]:
        """The executions anywhere in the call."""
        function, its_globals = self.prepared
        found = function[2] + its_globals[2]
        return found if isinstance(self.arguments, bytes) else self.arguments[0][2] + found

    def nbytes(self) -> int:
        """The most that the call takes in a message."""
        own = self.arguments if isinstance(self.arguments, bytes) else self.arguments[0][0]
        return len(own) + len(self.prepared[0][0]) + len(self.prepared[1][0])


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
    """A submitted call.

    `origin`: what submits it again, if the cluster has cancelled it because the program was
    disconnected for too long.
    """

    __slots__ = "_origin", "execution"

    def __init__(
        self,
        execution: _native.Execution,
        origin: tuple[Caller, _native.Function, PackedCall, str] | None = None,
    ) -> None:
        self.execution = execution
        self._origin = origin

    def wait(
        self, timeout: float | None = None, return_on_resubmit: bool = False
    ) -> Outcome | None:
        try:
            while True:
                try:
                    return self._read_outcome(timeout)
                except LeaseExpiredError:
                    if self._origin is None:
                        raise
                    caller, function, call, key = self._origin
                    self.execution = caller._submit(function, call, (), key, None)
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
                if read.confirm(is_decoded=False):
                    raise
                continue
            if read.confirm(not isinstance(outcome.error, UnreadableResultError)):
                return outcome
        return None

    def result(self) -> Any:
        """Wait for the call's value. Ctrl-C cancels the call."""
        _native.end_burst()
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
    except TaskError as error:
        # If the task has not caught it, its own exception has the traceback too.
        raised = None if has_returned else _exceptions.load(*value)
        return Outcome(error=raised if isinstance(raised, TaskError) else error)
    except Warning as error:
        if has_returned:
            return Outcome(error=error)
    if not has_returned:
        return Outcome(error=_exceptions.load(*value), seconds=seconds)
    return Outcome(value, seconds=seconds)
