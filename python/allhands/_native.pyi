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
        resources: tuple[int, int, dict[str, int]] | None = None,
    ) -> None: ...

@final
class Function:
    """A name for calls. It is never freed. `cache` is namespace, version and maximal age in ms."""

    def __init__(self, name: str, cache: tuple[str, int, int | None] | None) -> None: ...
    def submit(
        self,
        options: Options,
        parcels: list[_Parcel],
        text: str,
        awaited: Sequence[Execution] = (),
        key: str = "",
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
    """`delayed(f)(x)` is the call `f(x)`, for `Parallel` to make."""

def take_alike(calls: Iterator[_Call], items: list[Any]) -> tuple[Any, _Call | None]:
    """Append each `x` while calls are `f(x)` of one `f`. Returns `f`, and the call that was not."""

def call_each(
    function: Callable[..., Any],
    items: list[Any],
    seconds: float,
    coroutines: tuple[type, Callable[[Any], Any]],
) -> list[Any]:
    """Begins no further call after `seconds`. `coroutines` are their type, and what runs one."""

def address_of(buffer: memoryview) -> int: ...
def poll_with(sleep: Callable[[float], object]) -> None:
    """Make all waits poll, and call `sleep` in between."""

def start(
    name: str, text: str, interpreter: str, arguments: list[str], slots: int | None
) -> Lines: ...
def shutdown() -> None: ...
def shutdown_interrupted() -> None: ...
def shutdown_at_exit(error: str | None) -> None:
    """End the session with the process. `error` is the reason, should the status be a failure."""

def forked() -> None: ...
def slots() -> int: ...
def wait_all() -> None: ...
def reduce_cache(
    namespace: str, function: str | None, results: int | None, bytes: int | None, age_ms: int | None
) -> int: ...
def enter(run: Callable[[list[_Parcel]], tuple[_Parcel, tuple[str, bool] | None]]) -> bool:
    """Run tasks until the executor ends. False if no worker has started this process."""

def directory() -> str: ...
def retire() -> None:
    """End this executor after its task. If it has none, a signal has to wake its main thread."""

def log(number: int, text: str, fields: list[tuple[str, str]]) -> None: ...
