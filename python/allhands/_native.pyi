"""Type stubs for the Rust extension module in `python/src`. Times are in seconds."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final, Literal, ParamSpec, TypeAlias, final

_Parcel: TypeAlias = tuple[bytes, list[Array], list[Execution]]
_Call: TypeAlias = tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any]]
_Digests: TypeAlias = tuple[bytes, list[tuple[bytes, str | None]]]
_P = ParamSpec("_P")

VERSION: str
STARTUP: Startup
#: Single calls share a pickle of up to this size without sending it again.
REPEATED_PICKLE_BYTES_MAX: int
GROWTH_CHECK_SECONDS: float

def next_spare_slots(spare_slots: int) -> int:
    """For how many slots that may yet join to send calls, after another `GROWTH_CHECK_SECONDS`."""

def spare_slots_max(slots: int) -> int: ...
def encode_plain(args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[bytes, list[int]] | None:
    """Encode arguments that need no pickle. Also returns the ids of their lists and dicts."""

def extend_burst() -> None:
    """Count a call whose result is not awaited yet. After a few, calls are sent together."""

def end_burst() -> None:
    """Send all calls now, because the program asks for a result."""

def is_plain(value: object) -> bool:
    """Whether `value` is small, and consists of numbers, strings, tuples, lists and dicts."""

@final
class Snapshot:
    def __init__(
        self,
        values: list[Any],
        choose_reader: Callable[[Any], tuple[Callable[[Any, Any], object], bool] | None],
        arrays: object,
        counts_references: bool,
    ) -> None:
        """Record `values`. Readers are called with an object and `arrays`.

        `choose_reader` returns an object's reader, and whether an equal object may replace it. For
        an object that never changes, it returns None. With `counts_references`, a new reference to
        a container is a change too.
        """
    def matches(self, values: list[Any], arrays: object) -> bool: ...
    def __contains__(self, identity: int) -> bool:
        """Whether the object with this `id()` is part of the values, and no number or string."""

@final
class Array:
    """A handle on a shared array that tasks can memory-map."""

    @staticmethod
    def put(buffer: bytes | memoryview) -> Array: ...
    @staticmethod
    def open(path: str) -> Array: ...
    @property
    def nbytes(self) -> int: ...
    def fingerprint(self) -> bytes:
        """Return an id for detecting changes: handles with equal ids have the same contents."""
    def equals(self, buffer: bytes | memoryview) -> bool: ...
    def slice(self, start: int, end: int) -> Array: ...
    def map(self, writable: bool) -> Map:
        """Memory-map the array, fetching it if needed. A writable map is copy-on-write."""

@final
class Copies:
    """A temporary directory for arrays, in `parent` if given. Removed with its last array."""

    def __init__(self, parent: str | None) -> None: ...
    def put(self, buffer: bytes | memoryview) -> Array:
        """Copy the buffer to a file, which is removed when its last handle is dropped."""

@final
class Map:
    @property
    def address(self) -> int: ...
    @property
    def array(self) -> Array | None:
        """The shared array behind this memory map.

        None if the map is writable, or if this process inherited it through a fork.
        """
    def __buffer__(self, flags: int, /) -> memoryview: ...

@final
class Execution:
    def id(self) -> str: ...
    def done(self) -> bool: ...
    def failed(self) -> bool: ...
    def cancel(self) -> bool: ...
    def abandon(self) -> None:
        """Keep the end of the program from waiting for this task."""
    def linger(self, seconds: float) -> None:
        """Wait up to `seconds` for this task to finish.

        If the caller is itself a task, it keeps its slot meanwhile, whereas `wait` frees the slot.
        """
    def wait(self, timeout: float | None) -> tuple[bool, _Parcel, TentativeRead] | None:
        """Wait, and return (succeeded, pickled value or exception, read), or None on a timeout."""

@final
class TentativeRead:
    def confirm(self, is_decoded: bool) -> bool:
        """Commit to the value. False means that it was lost meanwhile, and must be read again."""

@final
class Watch:
    """Waits for many tasks. Each is added with a number, which `wait` returns when it finishes."""

    def __init__(self, executions: list[Execution] = ...) -> None:
        """Start with `executions`, numbered by their indices."""
    def add(self, number: int, execution: Execution) -> None: ...
    def remove(self, number: int) -> bool: ...
    def give(self, number: int) -> None: ...
    def wait(self, timeout: float | None) -> list[int]: ...

@final
class Surroundings:
    """What a call tells its tasks. In `a | b`, what `b` sets replaces that of `a`.

    `common/src/options/surroundings.rs` describes the fields.
    """

    def __init__(
        self,
        variables: dict[str, str] = ...,
        *,
        is_exclusive: bool | None = None,
        affinity: int | None = None,
        environment_stamp: str | None = None,
        run: str | None = None,
        reload_count: int | None = None,
        import_path: list[str] = ...,
        module_folders: list[str] = ...,
        activation: str | None = None,
        local_outputs: list[str] = ...,
        has_template: bool = False,
        template_imports: str | None = None,
        pool: str | None = None,
        initializer_digest: str | None = None,
        tasks_max: int | None = None,
        chain: str | None = None,
        shutdown_pipes: list[str] = ...,
        variables_digest: bytes | None = None,
    ) -> None: ...
    def __or__(self, other: Surroundings) -> Surroundings: ...
    @property
    def variables(self) -> dict[str, str]: ...
    @property
    def reload_count(self) -> int | None: ...
    def encode(self) -> dict[str, str]: ...
    @staticmethod
    def decode(encoded: dict[str, str]) -> Surroundings: ...

@final
class Startup:
    """What this process was told at its start. A path that is not set is an empty string."""

    # The surroundings of its tasks.
    is_on_cluster: Final[bool]
    is_exclusive: Final[bool]
    has_affinity: Final[bool]
    reload_count: Final[int | None]
    has_outputs: Final[bool]
    outputs: Final[list[str]]
    local_outputs: Final[list[str]]
    has_files_in_home: Final[bool]
    run: Final[str | None]
    activation: Final[str | None]
    template_imports: Final[str | None]
    pool: Final[str | None]
    tasks_max: Final[int | None]
    chain: Final[str | None]
    shutdown_pipes: Final[list[str]]
    #: Only what names its Python environment.
    environment: Final[Surroundings]

    # Its placement on the worker.
    workspace: Final[str]
    files_root: Final[str]
    relocation_reason: Final[str | None]
    #: False if the worker uses its own Python.
    has_program_environment: Final[bool]
    environment_root: Final[str]
    environment_copy: Final[str]
    environment_library_path: Final[str | None]
    environment_error: Final[str | None]
    command_library_path: Final[str | None]
    worker_path: Final[str | None]
    is_template: Final[bool]
    left_out_packages: Final[list[int]]

    # In a program of `allhands run`.
    run_id: Final[str | None]
    run_environment: Final[str | None]

@final
class Options:
    def __init__(
        self,
        surroundings: Surroundings,
        *,
        retries: tuple[int, float, float] | None = None,
        delay: float = 0,
        timeout: float = 0,
        deadline: float = 0,
        queue_timeout: float = 0,
        resources: tuple[int, int, dict[str, int]] | None = None,
        priority: int = 0,
        idempotent: bool = True,
        speculate: bool = False,
        replicas: int | None = None,
        group: str | None = None,
        record: bool = True,
        defer: str | None = None,
        n_jobs: int = -1,
        cap: Cap | None = None,
        threads: bool = False,
        batch_size: int | None = None,
    ) -> None: ...

@final
class Cap:
    """A concurrency limit: calls with the same `Cap` count toward the same `n_jobs`."""

@final
class Part:
    """A batch of calls to the same function, within one `Parallel` or `map`.

    The function is sent once for the whole batch.
    """

@final
class Run:
    """Streams the calls of a `Parallel` or a `map` to the cluster.

    The number of calls in flight is limited. If a method gets `may_queue=True`, it accepts calls
    beyond that limit and queues them in this process.
    """

    def __init__(
        self,
        options: Options,
        name: str | None,
        keep: float | None,
        files: RunFiles | None,
        ahead: tuple[int, int, bool, bool],
    ) -> None:
        """Prepare to send calls. `name` and `keep` are the `Parallel` options for resuming.

        `ahead` limits how many calls are sent before their results are read. It is a tuple: (limit
        per core, overall limit, whether the limit is raised for quick calls, whether *spare* calls
        are sent for workers that may yet join).
        """
    def part(
        self,
        label: str,
        surroundings: Surroundings,
        parcels: list[_Parcel],
        function: object,
        held: frozenset[int],
    ) -> Part: ...
    def extend(
        self, part: Part | None, calls: Iterator[_Call], may_queue: bool
    ) -> tuple[bool, tuple[Any] | None]:
        """Move calls from the iterator `calls` into the batch `part`, without pickling them.

        Stops at a call that has a different function, or whose arguments need pickling. Returns
        whether the iterator may have more calls, and the call at which it stopped, if any.
        """
    def append_plain(
        self,
        part: Part,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        digest: Callable[[], _Digests | None] | None,
        may_queue: bool,
    ) -> bool: ...
    def append(
        self,
        part: Part,
        parcel: _Parcel,
        text_and_place: tuple[str, bytes],
        digest: _Digests | None,
        stored: int,
        may_queue: bool,
    ) -> None: ...
    def expect(self, total: int) -> None:
        """Declare the total number of calls."""
    def set_listed(self) -> None:
        """Declare that the calls come from a list, so that no file is written for them."""
    def room(self) -> int:
        """Return how many more calls may be in flight."""
    def has_grown(self) -> bool: ...
    def is_next_call_spare(self) -> bool: ...
    def cancel_spare_calls(self) -> int | None:
        """Cancel the spare calls, and return the index of the first, if there are any."""
    def until_growth_check(self) -> float:
        """Return the seconds after which there may be more room, even if no outcome arrives."""
    def set_held_results(self, count: int) -> None:
        """Report how many results are held back until an earlier one arrives."""
    def counts(self) -> tuple[int, int, int]:
        """Return the numbers of calls that are (sent, sent but not yet read, queued)."""
    def send(self) -> None:
        """Send as many appended calls as the limit on calls in flight allows."""
    def pause(self, is_paused: bool) -> None: ...
    def complete(self, drop_queue: bool) -> None:
        """Declare that no more calls will be appended."""
    def refusal(self) -> Exception | None:
        """Return an error saying why no more calls can be sent, or None if the run is not over."""
    def cancel(self) -> None: ...
    def fail(self) -> None:
        """Cancel the remaining calls after a failure. A `Parallel(name=...)` stays resumable."""
    def read(self) -> list[tuple[int, Any]]:
        """Return the new outcomes, with their indices. See `_calls.decode_outcome`."""
    def wait(self, timeout: float | None) -> bool:
        """Wait up to `timeout` for outcomes, and return whether any can be read."""
    def notify(self, watch: Watch, number: int) -> None:
        """Make `watch.wait()` wake up and return `number` when results of these calls arrive."""

@final
class Context:
    def ids(self) -> tuple[str, str, int, str] | None:
        """Return the task id, attempt id, job id and idempotency key, or None outside a task."""
    def seconds_left(self) -> float | None: ...
    def progress(self, done: int, total: int) -> None: ...
    def is_cancelled(self) -> bool: ...
    def cancel_group(self, name: str) -> None: ...
    def cancel_job(self, reason: str) -> None: ...

@final
class Detached:
    id: int

    def __init__(self, name: str, seconds: float, until_collected: bool) -> None: ...
    def leave(self) -> None: ...

@final
class Job:
    def __init__(self, id: int) -> None: ...
    def name(self) -> str: ...
    def progress(self) -> tuple[int, int, int]: ...
    def execution(self, id: str) -> Execution: ...
    def cancel(self, reason: str) -> None: ...
    def results(self) -> JobResults: ...

@final
class JobResults:
    def next(self) -> Execution | None: ...

@final
class Function:
    """Submits calls under one function name. Reuse instances: each leaks a little memory.

    `cache` turns on result caching. It is (namespace, version, maximum age in milliseconds).
    """

    def __init__(self, name: str, cache: tuple[str, int, int | None] | None) -> None: ...
    def submit(
        self,
        options: Options,
        arguments: bytes | tuple[_Parcel, str],
        shared: list[_Parcel],
        awaited: Sequence[Execution],
        key: str,
        job: Detached | None,
    ) -> Execution: ...

@final
class Results:
    """Looks up and stores the cached results of one function.

    A lookup returns an `Execution`, which ends with an error if the result is not in the cache.
    """

    def __init__(self, function: Function) -> None: ...
    def ask(
        self, options: Options, step: Literal["find", "reserve", "release"], key: str
    ) -> Execution: ...
    def store(self, options: Options, key: str, parcel: _Parcel, seconds: float) -> Execution: ...
    def age_ms(self, key: str) -> int | None:
        """The age of a result, without fetching it. None if it is missing, and in a task."""
    def forget(self, key: str) -> bool: ...

@final
class Plan:
    """Tells the cluster how many calls are yet to be sent, so the job's progress counts them.

    Dropping this object removes those calls from the job's total. If it is created before the
    program connects to the cluster, it does nothing.
    """

    def set(self, total: int | None) -> None:
        """Set the number of planned calls. None means unknown, so the job shows no total."""

@final
class Lines:
    def next(self) -> tuple[str, list[tuple[str, str]]] | None: ...

def delayed(function: Callable[_P, Any]) -> Callable[_P, _Call]:
    """Capture a function and its arguments, for `Parallel` to call later: `delayed(f)(x)`."""

def address_of(buffer: memoryview) -> int: ...
def poll_with(sleep: Callable[[float], object]) -> None:
    """Make blocking calls poll and call `sleep` in between, so that green threads can run."""

def start(
    name: str,
    script: tuple[str, bool],
    command: tuple[str, list[str]],
    slots: int | None,
    job: str | None,
    lease: float | None,
) -> Lines: ...
def shutdown() -> None: ...
def shutdown_interrupted() -> None: ...
def shutdown_at_exit(error: str | None) -> None:
    """End the session when the process exits. `error` is reported if the exit status is not 0."""

def forked() -> None: ...
def slots() -> int: ...
def check(timeout: float) -> int: ...
def resize(slots: int) -> None: ...
def round_trip() -> float: ...
def wait_all() -> None: ...
def wait_for_calls(is_last: bool) -> None:
    """Wait for the calls that the end of a program waits for."""

def hash_secret() -> str | None:
    """The secret of this process's hashes of strings, in hexadecimal."""

def set_layout(set: object) -> bytes:
    """Describe the order of a set or a frozenset."""

def arrange_set(set: object, layout: bytes) -> None:
    """Give a set the order of an equal one, unless its items have other hashes here."""

def cancel_group(name: str) -> None: ...
def count_results(namespace: str, function: str) -> list[tuple[str, int]]:
    """Return each version of a function, with the number of its cached results."""

def reduce_cache(
    namespace: str, function: str | None, results: int | None, bytes: int | None, age_ms: int | None
) -> int: ...
def stack_requests() -> tuple[int, list[int]] | None:
    """Return the descriptor to write stack traces to, and the signals that request them."""

def enter(runner: object) -> bool:
    """Run tasks until told to exit. Returns False at once if this is not an executor process."""

def shared_parcels() -> list[_Parcel]:
    """Return the pickled data that all calls of the running task's batch share."""

def stay_ready(function: Callable[..., Any], unpickle: Callable[[bytes], _Call]) -> None:
    """Let the Rust extension call `function` directly for the remaining tasks of this batch.

    A task with pickled arguments gets its call from `unpickle`, unless it refers to an array.
    """

def run_chunk(
    function: Callable[..., Any],
    items: Iterable[Any],
    is_star: bool,
    describe: Callable[[Any], str],
) -> list[Any]:
    """Call `function` with each item, and tell the job history of each call that is slow or fails.

    With `is_star` an item is the call's arguments. `describe` formats the call of an item.
    """

def note_output() -> None:
    """Record that the running task has emitted a log record or a warning."""

def directory() -> str: ...
def modified_at(path: str) -> int: ...
def name_environment(
    installed: list[str],
    library: list[str],
    packages: list[str],
    own: list[str],
    library_path: list[str],
) -> str:
    """Register the Python environment's files for workers, and return a string identifying them.

    The first path in `installed` must be the interpreter.
    """

@final
class RunFiles:
    """The logs of what a named run changes. `paths` are those of `files`, `outputs` and `share`."""

    def __new__(
        cls, name: str, paths: tuple[list[str], list[str], list[str]], script: str, is_remote: bool
    ) -> RunFiles: ...
    def released_digest(self) -> bytes | None:
        """What has stood for the named files in the keys of releases up to 0.1.5."""
    def end(self, is_complete: bool) -> None: ...

def allow_stored_outputs(outputs: list[str]) -> None:
    """Let results that were imported into the embedded cache write their files to these paths."""

def name_files(paths: tuple[list[str], list[str], list[str]], is_single_call: bool) -> Surroundings:
    """Register files for workers. Returns the surroundings that name their current version."""

def named_by_variables() -> tuple[list[list[str]], bool, list[tuple[str, str]]]:
    """Return the paths that variables name, whether they leave the default, and the `env`."""

def default_folder_version() -> object:
    """Identify the version of the default folder that a call made now sees."""

def name_default_folder(import_path: list[str]) -> Surroundings:
    """Like `name_files`, for the default folder. Tasks may not add modules to `import_path`."""

def withhold_modules(paths: list[str]) -> None:
    """Leave these modules out of the folder, like files with credentials."""

def is_of_machine(name: bytes) -> bool:
    """Whether an environment variable is machine-specific, like `HOME`, and so is not sent."""

def assignments() -> int:
    """Return how often this process has set an environment variable."""

def assigned() -> list[str]:
    """Return the environment variables that this process has set, even to an unchanged value."""

def take_warnings() -> list[str]:
    """Return and clear the pending warnings about tasks' files and environment variables."""

def fail_at_exit() -> None:
    """Make this process exit with the status 1 in place of 0."""

def executor_mark(template: int, socket: str) -> tuple[str, str]:
    """Return the variable that makes a fork of the process `template` an executor."""

def reread_startup() -> None:
    """Update `STARTUP` in the fork of a template, which has set its own variables."""

def encode_run_context(interpreter: str, environment: str | None) -> dict[str, str]:
    """Return the variables with which the start script of `allhands run` answers its driver."""

def become_template() -> None:
    """Take the limits of an executor, and die with the worker."""

def umask() -> int | None: ...
def enter_view() -> None:
    """In a child of the fork server, mount the program's files at their original paths."""

def observe_program(installation: list[str]) -> bool:
    """Starts to observe this process if it is the program of `allhands run`, and says if it is."""

def note_variable(name: bytes) -> None:
    """Stop the task if its program has this variable, which it has found unset."""

def is_withheld(name: bytes) -> bool:
    """Whether the program has this variable, but has not sent it."""

def note_miss(path: str, is_read: bool) -> None:
    """Record that the user's code has not found this file, when it has read or checked it."""

def note_inspection(path: str) -> None:
    """Record that the user's code has found this file empty, or reads what it appends to."""

def may_have_written() -> bool:
    """Whether the running task may have changed a file that it sends back."""

def skip_listing(skips: bool) -> None:
    """Leave this thread's next directory listing unobserved, or take that back."""

def start_observing(installation: list[str]) -> None:
    """Begin to record reads. `installation` has the directories of Python and its packages."""

def observe_imports(is_importing: bool, is_library: bool) -> None:
    """Tell whether an import is running, and whether any is of an installed module."""

def note_modules(files: list[str]) -> None:
    """Declare that these files count as code."""

def note_constants(texts: list[str]) -> None:
    """Declare strings in the code of calls."""

def set_seeking_code(is_seeking: bool) -> bool:
    """Tell whether this thread looks for code, which is no read. Returns the earlier value."""

def pause_observing(is_paused: bool) -> bool:
    """Pause or resume the observation of this thread. Returns whether it was paused."""

def is_recording() -> bool:
    """Whether the reads of any call in this process are being recorded."""

def note_read_variable(name: bytes, value: bytes | None) -> None: ...
def note_changed_variable(name: bytes) -> None: ...
def note_all_variables() -> None: ...
def is_of_login(name: bytes) -> bool:
    """Whether a variable describes a machine, a terminal or a login."""

def prepare_fork() -> None: ...
def task_duty() -> str:
    """What the running task must do about its reads.

    With "record" it names its arguments. With "rehearse" it only applies its context, and returns.
    """

def name_task_arguments(texts: list[str]) -> None: ...
def check_reads(record: bytes, group: int) -> str | None:
    """Say why a result with this record must not be used, or return None if it may be."""

def name_inputs(paths: tuple[list[str], list[str], list[str]]) -> Surroundings:
    """What tasks are told of `files`, `outputs` and `share`, to record what they read."""

@final
class Recording:
    """Records what one call reads. Calls of one `group` never run inside each other."""

    def __new__(cls, group: int, texts: list[str], open_files: list[str]) -> Recording: ...
    def finish(self, files: list[str] | None) -> bytes:
        """Return the record. `files` are the paths that a program has named."""
    def close(self) -> None: ...

def follow_loader() -> None:
    """Start observing the file accesses of shared libraries loaded since the last call."""

def note_initialized() -> None:
    """Keep the empty directories that the initializer has made in the outputs for later tasks."""

def add_module(path: str, text: bytes) -> None:
    """Write a module's source to `path`, if that is in a private directory and does not exist."""

def set_importing(is_importing: bool) -> None:
    """Tell the worker whether this executor process imports a module."""

def retire() -> None:
    """Make this executor process exit after its current task.

    If the process is idle, the caller must also send it a signal to wake it up.
    """

def log(number: int, text: str, fields: list[tuple[str, str]]) -> None: ...
