"""Values as parcels: a pickle, and the arrays and executions that it names by their places."""

import io
import marshal
import math
import pickle
import sys
import traceback
from collections.abc import Iterator
from contextlib import suppress
from contextvars import ContextVar
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import Any, TypeAlias

import cloudpickle

from allhands._arrays import INLINE_BYTES_MAX, Arrays
from allhands._errors import ClusterError, RemoteTraceback, TaskError
from allhands._native import Array, Execution

Parcel: TypeAlias = tuple[bytes, list[Array], list[Execution]]

#: Values that need nothing of `pack`.
PLAIN = frozenset({type(None), bool, int, float})

_unpacking: ContextVar[Parcel] = ContextVar("unpacking")


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    arrays: Arrays
    is_result: bool
    named: tuple[list[Array], list[Execution]]

    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        if kind is Array or kind is Execution:
            named: list[Any] = self.named[kind is Execution]
            named.append(value)
            return _named, (kind is Execution, len(named) - 1)
        if kind is CodeType:
            # cloudpickle drops the file's name, which tracebacks need. Version 2 is deterministic.
            return marshal.loads, (marshal.dumps(value, 2),)
        if kind is memoryview:
            return self.arrays.reduce_view(value)
        if kind.__module__ == "numpy" and kind.__name__ in ("ndarray", "memmap"):
            return self.arrays.reduce_ndarray(value)
        if self.is_result and isinstance(value, type) and value.__module__ == "__main__":
            return _class_of_main, (value.__qualname__, cloudpickle.dumps(value))
        return super().reducer_override(value)


def pack(
    value: object,
    arrays: Arrays,
    *,
    inline_bytes_max: float = INLINE_BYTES_MAX,
    is_result: bool = False,
    main: dict[str, Any] | None = None,
) -> Parcel:
    """Pickle `value`. `main` stands in for the globals of `__main__`."""
    buffers: list[Array] = []

    def is_inline(buffer: pickle.PickleBuffer) -> bool:
        if buffer.raw().nbytes <= arrays.inline_bytes_max:
            return True
        buffers.append(arrays.put(buffer.raw()))
        return False

    file = io.BytesIO()
    pickler = _Pickler(file, 5, is_inline)
    pickler.arrays, pickler.is_result, pickler.named = arrays, is_result, ([], [])
    if main is not None:
        pickler.globals_ref[id(vars(sys.modules["__main__"]))] = main
    pickler.dump(value)
    data, (named, executions) = file.getvalue(), pickler.named
    is_long = len(data) > inline_bytes_max
    if buffers or is_long:
        outer = _Outer(None if is_long else data, len(named), arrays.writable)
        named += [*buffers, arrays.put(data)] if is_long else buffers
        data = pickle.dumps(outer)
    return data, named, executions


def is_named(function: Any) -> bool:
    """Whether `pickle` and `pack` alike send nothing but its name."""
    if type(function) is BuiltinFunctionType:
        return type(function.__self__) is ModuleType
    return (
        type(function) is FunctionType
        and function.__module__ != "__main__"
        and getattr(sys.modules.get(function.__module__), function.__qualname__, None) is function
        and not cloudpickle.list_registry_pickle_by_value()
    )


def unpack(parcel: Parcel) -> Any:
    if not parcel[1] and not parcel[2]:
        return pickle.loads(parcel[0])
    token = _unpacking.set(parcel)
    try:
        return pickle.loads(parcel[0])
    finally:
        _unpacking.reset(token)


class _Outer:
    """Stands for a pickle that is an array itself, or whose buffers are."""

    def __init__(self, *arguments: object) -> None:
        self._arguments = arguments

    def __reduce__(self) -> Any:
        return _inner, self._arguments


def _inner(data: bytes | None, first_buffer: int, writable: bool) -> Any:
    arrays = _unpacking.get()[1]
    buffers = (array.map(writable) for array in arrays[first_buffer:])
    return pickle.loads(data or arrays[-1].map(False), buffers=buffers)


def _named(is_execution: bool, place: int) -> Array | Execution:
    _, arrays, executions = _unpacking.get()
    return executions[place] if is_execution else arrays[place]


def _class_of_main(name: str, pickled: bytes) -> Any:
    """The program's own class, untouched: cloudpickle would give its methods other globals.

    A cached result may have been made with the class of an earlier run.
    """
    own = getattr(sys.modules["__main__"], name, None)
    return own if isinstance(own, type) else pickle.loads(pickled)


def unpicklable(what: str, error: Exception) -> Exception:
    """What to raise for an error of `pack`."""
    if isinstance(error, ClusterError):
        return error
    refusal = pickle.PicklingError(
        f"Could not pickle {what}: {error!r}. Open files, connections and locks cannot leave "
        "their process: make them where they are used"
    )
    refusal.__cause__ = error
    return refusal


def dump_exception(error: BaseException) -> tuple[bytes, str]:
    """The pickle of an exception, empty if there can be none, and its traceback."""
    text = "".join(traceback.format_exception(error))
    for form in _forms(error):
        with suppress(Exception):
            pickled = pack(form, Arrays(math.inf), inline_bytes_max=math.inf, is_result=True)[0]
            _exception(pickled)
            return pickled, text
    return b"", text


def _forms(error: BaseException) -> Iterator[object]:
    yield error
    # Its `__init__` may want other arguments than `args`.
    yield type(error), error.args, vars(error)
    # Its type is what callers catch.
    yield type(error), (traceback.format_exception_only(error)[0].partition(": ")[2].strip(),), {}


def _exception(pickled: bytes) -> BaseException:
    form = pickle.loads(pickled)
    if isinstance(form, BaseException):
        return form
    kind, args, attributes = form
    error: BaseException = kind.__new__(kind)
    error.args = args
    vars(error).update(attributes)
    return error


def load_exception(pickled: bytes, text: str) -> BaseException:
    try:
        error = _exception(pickled)
    except Exception:
        last = text.strip().rpartition("\n")[2]
        error = TaskError(f"a task has raised an exception that cannot be made here: {last}")
    error.__cause__ = RemoteTraceback(f"\n{text}")
    return error
