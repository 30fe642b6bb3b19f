"""The extension module, of `python/src`. Times are seconds."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Literal, ParamSpec, TypeAlias, final

_Parcel: TypeAlias = tuple[bytes, list[Array], list[Execution]]
_Call: TypeAlias = tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any]]
_P = ParamSpec("_P")

VERSION: str

@final
class Array:
    """A handle on bytes that the cluster can map."""

    @staticmethod
    def put(buffer: bytes | memoryview) -> Array: ...
    @staticmethod
    def open(path: str) -> Array: ...
    @property
    def nbytes(self) -> int: ...
    def fingerprint(self) -> bytes:
        """Equal for handles on the same bytes, if these were stored or opened in the same way."""
    def equals(self, buffer: bytes | memoryview) -> bool: ...
    def slice(self, start: int, end: int) -> Array: ...
    def map(self, writable: bool) -> Map:
        """Fetch the bytes if need be. A writable map is a copy on write."""

@final
class Copies:
    """A new directory in `parent`, or among the temporary files. It goes with its last array."""

    def __init__(self, parent: str | None) -> None: ...
    def put(self, buffer: bytes | memoryview) -> Array:
        """Copy it to a file that is used in place, and is removed with its last handle."""

@final
class Map:
    @property
    def address(self) -> int: ...
    @property
    def array(self) -> Array | None:
        """What is mapped, unless the map is writable or was inherited by a fork."""
    def __buffer__(self, flags: int, /) -> memoryview: ...

@final
class Execution:
    def id(self) -> str: ...
    def done(self) -> bool: ...
    def failed(self) -> bool: ...
    def cancel(self) -> bool: ...
    def linger(self, seconds: float) -> None:
        """Wait for its end for so long at most. A task keeps its slot meanwhile."""
    def wait(self, timeout: float | None) -> tuple[bool, _Parcel] | None:
        """Whether it has returned, and its value or exception. None after the timeout."""

@final
class Watch:
    """Executions under numbers. `wait` gives each number once, when its execution has ended."""

    def add(self, number: int, execution: Execution) -> None: ...
    def remove(self, number: int) -> bool: ...
    def give(self, number: int) -> None: ...
    def wait(self, timeout: float | None) -> list[int]: ...

@final
class Options:
    def __init__(
        self,
        env: dict[str, str],
        *,
        retries: tuple[int, float, float] | None = None,
        delay: float = 0,
        timeout: float = 0,
        deadline: float = 0,
        queue_timeout: float = 0,
        resources: tuple[int, int, dict[str, int]] | None = None,
        priority: int = 0,
        idempotent: bool = True,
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
    """Calls with the same one share their `n_jobs`."""

@final
class Part:
    """A function with what its calls in a run share."""

@final
class Run:
    """Calls that stream into batches. With `may_queue` a call waits here for the window."""

    def __init__(
        self, options: Options, name: str | None, keep: float | None, ahead: tuple[int, int, bool]
    ) -> None:
        """`ahead` is the first window: calls for each slot, calls in all, and whether it grows."""
    def part(
        self,
        label: str,
        env: list[tuple[str, str]],
        parcels: list[_Parcel],
        function: object,
        held: dict[int, object],
    ) -> Part: ...
    def extend(
        self, part: Part | None, calls: Iterator[_Call], may_queue: bool
    ) -> tuple[bool, tuple[Any] | None]:
        """Append plain calls of the part's function. Whether more follow, and one that is not."""
    def append_plain(
        self,
        part: Part,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        digest: Callable[[], bytes | None] | None,
        may_queue: bool,
    ) -> bool: ...
    def append(
        self,
        part: Part,
        parcel: _Parcel,
        text_and_place: tuple[str, bytes],
        digest: bytes | None,
        stored: int,
        may_queue: bool,
    ) -> None: ...
    def expect(self, total: int) -> None:
        """How many calls there are in all."""
    def room(self) -> int:
        """How many more calls the window takes."""
    def has_grown(self) -> bool: ...
    def counts(self) -> tuple[int, int, int]:
        """The calls that were sent, those of them that were not read, and the queued ones."""
    def send(self) -> None:
        """Update the window, and send the appended calls that fit."""
    def pause(self, is_paused: bool) -> None: ...
    def complete(self, drop_queue: bool) -> None:
        """No further call is appended."""
    def refusal(self) -> Exception | None:
        """If it has ended and all outcomes were read: the error of a call that was not sent."""
    def cancel(self) -> None: ...
    def fail(self) -> None:
        """Cancel. This process may take a named run up again."""
    def read(self) -> list[tuple[int, Any]]:
        """Outcomes that have arrived, by index. See `_calls.read_piece`."""
    def wait(self, timeout: float | None) -> bool:
        """Whether there is something to read."""
    def notify(self, watch: Watch, number: int) -> None:
        """Give `number` to `watch` when there is something to read."""

@final
class Context:
    def ids(self) -> tuple[str, str, int, str] | None:
        """Task, attempt, job and idempotency key."""
    def seconds_left(self) -> float | None: ...
    def progress(self, done: int, total: int) -> None: ...
    def is_cancelled(self) -> bool: ...
    def cancel_group(self, name: str) -> None: ...
    def cancel_job(self, reason: str) -> None: ...

@final
class Detached:
    id: int

    def __init__(self, name: str, seconds: float) -> None: ...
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
    """A name for calls. It is never freed. `cache` is namespace, version and maximal age in ms."""

    def __init__(self, name: str, cache: tuple[str, int, int | None] | None) -> None: ...
    def submit(
        self,
        options: Options,
        parcels: list[_Parcel],
        text: str,
        awaited: Sequence[Execution],
        key: str,
        job: Detached | None,
    ) -> Execution: ...

@final
class Results:
    """The cached results of a function, for callers that compute them. A miss ends as an error."""

    def __init__(self, function: Function) -> None: ...
    def ask(
        self, options: Options, step: Literal["find", "reserve", "release"], key: str
    ) -> Execution: ...
    def store(self, options: Options, key: str, parcel: _Parcel, seconds: float) -> Execution: ...
    def forget(self, key: str) -> bool: ...

@final
class Plan:
    """Calls that wait in the program. They count for the total of its job until this is dropped.

    It belongs to the session in which it is made. Without one it does nothing.
    """

    def set(self, total: int | None) -> None:
        """None: nobody knows how many, and so the job has no total."""

@final
class Lines:
    def next(self) -> tuple[str, list[tuple[str, str]]] | None: ...

def delayed(function: Callable[_P, Any]) -> Callable[_P, _Call]:
    """Capture a function and its arguments, for `Parallel` to call later: `delayed(f)(x)`."""

def address_of(buffer: memoryview) -> int: ...
def poll_with(sleep: Callable[[float], object]) -> None:
    """Make all waits poll, and call `sleep` in between."""

def start(
    name: str, text: str, interpreter: str, arguments: list[str], slots: int | None, job: str | None
) -> Lines: ...
def shutdown() -> None: ...
def shutdown_interrupted() -> None: ...
def shutdown_at_exit(error: str | None) -> None:
    """End the session with the process. `error` is the reason, should the status be a failure."""

def forked() -> None: ...
def slots() -> int: ...
def round_trip() -> float: ...
def wait_all() -> None: ...
def cancel_group(name: str) -> None: ...
def reduce_cache(
    namespace: str, function: str | None, results: int | None, bytes: int | None, age_ms: int | None
) -> int: ...
def stack_requests() -> tuple[int, list[int]] | None:
    """The file for the stacks of tasks, and the signals by which the worker asks for them."""

def enter(runner: object) -> bool:
    """Run tasks until the executor ends. False if no worker has started this process."""

def shared_parcels() -> list[_Parcel]:
    """What the calls of the running task's batch share."""

def stay_ready(function: Callable[..., Any]) -> None:
    """Let the next plain calls of the running task's batch go straight to `function`."""

def note_output() -> None:
    """The running task has logged or warned."""

def directory() -> str: ...
def name_environment(
    installed: list[str],
    library: list[str],
    packages: list[str],
    own: list[str],
    library_path: list[str],
) -> str:
    """The value of the variable that names these files. `installed` begins with the interpreter."""

def name_files(paths: list[str]) -> str:
    """The value of the variable that names these files, as they are now."""

def retire() -> None:
    """End this executor after its task. If it has none, a signal has to wake its main thread."""

def log(number: int, text: str, fields: list[tuple[str, str]]) -> None: ...
