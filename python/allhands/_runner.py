"""The main module of an executor process: it unpickles calls and runs them."""

import faulthandler
import gc
import io
import logging
import math
import os
import pickle
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache, partial
from multiprocessing.reduction import ForkingPickler
from types import FunctionType
from typing import Any, TypeAlias

from allhands import _native, _reads, _refusals
from allhands._error_text import error_text
from allhands._errors import InitializerError
from allhands._native import STARTUP
from allhands._serialize import _installer, _reuse, _run_report, _script
from allhands._serialize._arguments import unpack_arguments
from allhands._serialize._arrays import INLINE_BYTES_MAX, Arrays, AttachedArrays, contiguous_layout
from allhands._serialize._globals import CallSerializer, Lifetime
from allhands._serialize._pickling import (
    SCALAR_TYPES,
    Parcel,
    Reduced,
    ResultPickler,
    result_pickling_error,
    unpack,
)
from allhands._shipping import (
    _assignments,
    _launcher,
    _library_globals,
    _module_settings,
    _repeated_imports,
    _workspace,
)
from allhands._shipping._importer import Importer
from allhands._shipping._inheritance import Inheritance
from allhands._submit import _coroutines, _session
from allhands._submit._calls import name_of
from allhands._submit._context import ContextApplier
from allhands._worker import (
    _exceptions,
    _identity,
    _imports,
    _log_levels,
    _lookup_hooks,
    _module_setup,
    _nesting,
    _output,
    _process_setup,
    _shutdown,
    _template,
)
from allhands._worker._prelude import LoadedBatch, LoadedFunctions, Prelude, load_prelude
from allhands._wrapper import as_scheduled

#: The Rust extension can encode small values of these types without pickle.
NATIVELY_ENCODED_TYPES = SCALAR_TYPES | {str, bytes, tuple, list, dict}


def main(loader: list[str]) -> None:
    _launcher.check_hash_secret()
    _workspace.activate(loader)
    # The imports of a template need these too.
    loguru = _output.capture(lambda: _session.thread.is_loading)
    _script.clear_main()
    _module_setup.begin()
    _reuse.may_report = False
    _identity.become_child()
    _shutdown.flush_at_exit()
    _workspace.make_copies_writable()
    _lookup_hooks.guard_searches()
    context_applier = ContextApplier(loguru, Importer(_is_repeated_import))

    # What is loaded by now stays to the end, where collecting it would take longer than many a job.
    gc.freeze()
    _session.thread.is_loading = True
    _template.serve(context_applier.apply_to_template)
    _session.thread.is_loading = False
    _imports.executor = os.getpid()
    _identity.take_name()
    _workspace.enter()
    # On a fatal error, print the stack. The worker includes that output in the task's error.
    faulthandler.enable(all_threads=False)
    if requests := _native.stack_requests():
        for number in requests[1]:
            faulthandler.register(number, requests[0], all_threads=False, chain=True)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(line_buffering=True)
    _shutdown.prepare()
    reduce = partial(_reduce_for_child, os.getpid())
    ForkingPickler.reducer_override = staticmethod(reduce)  # type: ignore[method-assign]
    _lookup_hooks.watch()
    _log_levels.watch()
    if not _native.enter(_Runner(context_applier)):
        sys.exit(
            f"cannot run tasks: {sys.executable} is a wrapper that starts Python as a child "
            "process. Make the wrapper `exec` Python"
        )
    _shutdown.mark_stopped()


def _is_repeated_import(module: str) -> bool:
    return _session.thread.is_loading or _module_settings.is_imported_by_program(module)


def _begin_recorded_function(function: object, args: Any, kwargs: Any) -> None:
    # Other tasks have no need of the modules that compute keys.
    from allhands._caching._constants import new_words

    _native.name_task_arguments(_reads.begin_function(args, kwargs, new_words(function)))


def _reduce_for_child(executor: int, value: Any) -> Any:
    """Pickle the script's functions and classes by value for a process that a task spawns.

    Such a process cannot import the script. A forked process already has it.
    """
    if not isinstance(value, FunctionType | type) or _script.qualified_name(value) is None:
        return NotImplemented
    if os.getpid() != executor:
        return NotImplemented
    with suppress(Exception):
        serializer = CallSerializer(Arrays(math.inf), Lifetime.PROCESS, is_program=False)
        return _for_child, (_script.qualified_name(value), serializer.pack(value, math.inf))
    return NotImplemented


def _for_child(place: _script.QualifiedName, parcel: Parcel) -> Any:
    return _script.find(place) or unpack(parcel)


#: A pickled result or exception. An exception comes with (its message, whether to retry the call).
PackedOutcome: TypeAlias = tuple[Parcel, tuple[str, bool] | None]
#: Like `PackedOutcome`, but for a call in a batch: it also has the result's out-of-band buffers.
PackedBatchOutcome: TypeAlias = tuple[Parcel, list[memoryview], tuple[str, bool] | None]

#: The maximum number of batches whose unpickled function and globals are kept in memory.
BATCHES_MAX = 8


class _Runner:
    """Unpickles and runs the tasks that the Rust extension receives from the worker.

    As a fast path, a process that runs one task at a time keeps the last task's function loaded.
    The extension calls that function directly for further tasks of the same `Parallel` or `map`
    whose arguments refer to no stored array.
    """

    def __init__(self, context_applier: ContextApplier) -> None:
        self._context_applier = context_applier
        self._context = b""
        self._is_initialized = self._has_settings = self._has_run_tasks = False
        #: The program's changes to its modules and its warning filters, until they are applied.
        self._settings: _module_settings.Modules | None = None
        #: What the program has set in installed modules, until the first task begins.
        self._assignments: _assignments.Receiver | None = None
        self._library_count = 0
        self._is_exclusive = STARTUP.is_exclusive
        self._tasks_left = STARTUP.tasks_max or -1
        #: The id of the `Executor(max_workers=1)` that this process serves. The first task reports
        #: and clears it, so that the program can detect a replaced process.
        self._affinity = STARTUP.pool if STARTUP.has_affinity and self._tasks_left < 0 else None
        # Calls that run at the same time must not share a copy of their function.
        self._load_function = LoadedFunctions().load if self._is_exclusive else load_prelude
        self._batches: dict[bytes, LoadedBatch] = {}
        #: Serializes the unpickling of calls, because several threads may run calls of one batch.
        self._load_lock = threading.RLock()
        #: The batch that this process is set up for.
        self._current_batch: LoadedBatch | None = None

    def run_single(self, arguments: Any, parcels: list[Parcel]) -> PackedOutcome:
        """Run a single call. If `arguments` is None, they are pickled in the first parcel."""
        captured = _output.begin(self._is_exclusive)
        self._current_batch = None
        retry_when = begun = None
        try:
            pickled = None if arguments else parcels.pop(0)
            self._apply_context(parcels[2:])
            if (duty := _native.task_duty()) == "rehearse":
                return (b"", [], []), None

            _reads.begin_loading()
            prelude = _load(self._load_function, parcels[0], parcels[1])
            args, kwargs = arguments or _load(unpack_arguments, pickled, prelude.definitions)
            retry_when = prelude.retry_when
            self._begin_task(prelude.ancestry)
            if duty:
                _begin_recorded_function(prelude.function, args, kwargs)

            begun = time.perf_counter()
            value = _coroutines.result(as_scheduled(prelude.function)(*args, **kwargs or {}))
            return _pack_single_result(value, prelude, captured, time.perf_counter() - begun), None
        except BaseException as error:
            report = b"" if begun is None else _run_report.pack(time.perf_counter() - begun, None)
            parcel, _, raised = _pack_exception(error, captured, retry_when, begun is None, report)
            return parcel, raised
        finally:
            _end_task()

    def run_row(self, batch: bytes, row: tuple[Any, Any, Parcel | None, bytes]) -> Any:
        """Run one call of a `Parallel` or `map`, and return its pickled result or exception.

        A simple result is returned as `(value,)` instead, for the Rust extension to encode.
        """
        captured = _output.begin(self._is_exclusive)
        self._current_batch = None
        if duty := _native.task_duty():
            _reads.begin_loading()
        try:
            with self._load_lock:
                if duty == "rehearse":
                    self._apply_context(_native.shared_parcels()[2:])
                    _end_task()
                    return (None,)

                loaded = self._enter_batch(batch)
                function, args, kwargs = loaded.call_of(*row)
                self._begin_task(loaded.prelude.ancestry)
                function = as_scheduled(function)
        except BaseException as error:
            _end_task()
            return _pack_exception(error, captured, None, True)

        if duty:
            _begin_recorded_function(function, args, kwargs)
        if self._is_exclusive:
            self._current_batch = loaded
            if not row[3] and not duty and self._tasks_left < 0:
                _native.stay_ready(loaded.plain_function(), loaded.unpickle_call)
        try:
            value = function(*args, **kwargs or {})
        except BaseException as error:
            return self._finish(loaded, error, False)
        if self._is_exclusive and type(value) in NATIVELY_ENCODED_TYPES and captured.is_empty():
            return (value,)
        return self._finish(loaded, value, True)

    def finish(self, result: Any, has_returned: bool) -> PackedBatchOutcome:
        """Pickle the result or exception of a task whose function was called directly by Rust."""
        assert self._current_batch is not None
        return self._finish(self._current_batch, result, has_returned)

    def finish_files(self) -> None:
        """Called by Rust after a call of a `Parallel` or `map` that may have written a file."""
        _workspace.finish_files()

    def forget(self, batch: bytes) -> None:
        """Drop the function and data that the calls of a finished `Parallel` or `map` shared."""
        loaded = self._batches.pop(batch, None)
        if loaded is not None and loaded is self._current_batch:
            self._current_batch = None
            _end_task()

    def _finish(self, loaded: LoadedBatch, result: Any, has_returned: bool) -> PackedBatchOutcome:
        captured = _output.thread.captured or _output.Said()
        try:
            if has_returned:
                return _pack_batch_result(_coroutines.result(result), loaded.prelude, captured)
            return _pack_exception(result, captured, loaded.prelude.retry_when, False)
        except BaseException as error:
            return _pack_exception(error, captured, loaded.prelude.retry_when, False)
        finally:
            if self._is_exclusive:
                _output.begin(True)
                _flush()
            else:
                _end_task()

    def _enter_batch(self, batch: bytes) -> LoadedBatch:
        loaded = self._batches.get(batch)
        parcels = loaded.parcels if loaded else _native.shared_parcels()
        self._apply_context(parcels[2:])
        if loaded is None:
            if len(self._batches) >= BATCHES_MAX:
                del self._batches[next(iter(self._batches))]
            loaded = self._batches[batch] = LoadedBatch(parcels, _load, self._is_exclusive)
        return loaded

    def _apply_context(self, parcels: list[Parcel]) -> None:
        """Apply the program's directory, path and variables, and run the initializer if needed."""
        settings = parcels[2] if len(parcels) > 2 else None
        parcels, libraries = parcels[:2], parcels[3:]
        if settings and not parcels[1][0]:
            del parcels[1]
        _session.thread.inherited = parcels
        if parcels[0][0] != self._context:
            _session.entered = self._context_applier.apply(parcels[0])
            self._context = parcels[0][0]
        if settings and not self._has_settings:
            self._inherit(_load(unpack, settings))
            self._has_settings = True
        for library in libraries[self._library_count :]:
            apply = partial(
                _library_globals.apply,
                has_initialized=self._is_initialized,
                has_run_tasks=self._has_run_tasks,
            )
            _load(apply, _load(unpack, library))
            self._library_count += 1
        if len(parcels) > 1 and not self._is_initialized:
            self._initialize(parcels[1])

    def _inherit(self, inheritance: Inheritance) -> None:
        self._settings, of_process, assignments = inheritance
        if assignments:
            self._assignments = _assignments.Receiver(assignments)
            _imports.after_imports.append(self._assignments.apply)
            _load(self._assignments.apply)

        if self._settings:
            _repeated_imports.is_like_fork = self._settings.is_like_fork
            _load(_module_setup.import_modules, self._settings, _process_setup.write)
        _load(_process_setup.apply, of_process)

    def _begin_task(self, ancestry: _nesting.Ancestry | None) -> None:
        self._apply_settings()
        self._has_run_tasks = True
        if self._assignments:
            self._assignments.begin_tasks()
            self._assignments = None
        _refusals.check_process()

        depth, computing, _nesting.thread.policy = ancestry or (0, (), None)
        _nesting.thread.depth = depth + 1
        if computing != _nesting.computing.get():
            _nesting.computing.set(computing)
        if self._affinity and depth == 0 and _output.thread.captured:
            _output.thread.captured.process = (self._affinity, os.urandom(8), STARTUP.reload_count)
            self._affinity = None
        if depth == 0:
            self._tasks_left -= 1
        if self._tasks_left == 0:
            _native.retire()

    def _apply_settings(self) -> None:
        """Copy the program's warning filters and assignments like `config.DEBUG = True`, once.

        This process applies them after loading its first call, because they may hold functions and
        classes of the script, and because a program usually sets filters after its imports.
        """
        if self._settings:
            _module_setup.apply(self._settings)
            self._settings = None

    def _initialize(self, parcel: Parcel) -> None:
        function, args = _load(unpack, parcel)
        self._apply_settings()
        _refusals.check_process()

        # Set the flag first, so that nested calls from the initializer do not run it again.
        self._is_initialized = True
        _nesting.thread.depth = 1
        try:
            _installer.run_initializer(partial(function, *args))
        except BaseException as error:
            self._is_initialized = False
            logger = logging.getLogger("concurrent.futures")
            if logger.handlers:
                logger.critical("Exception in initializer:", exc_info=True)
            message = f"the initializer {name_of(function)} raised {error!r}"
            raise InitializerError(message) from error
        _native.note_initialized()


def _end_task() -> None:
    _session.thread.inherited = _nesting.thread.link = None
    if _workspace.directory:
        _workspace.finish_files()
    _output.end()
    _flush()


def _flush() -> None:
    try:
        sys.stdout.flush()
        sys.stderr.flush()
    except (AttributeError, OSError, ValueError):
        pass


def _load(read: Callable[..., Any], *arguments: object) -> Any:
    """Run a function that unpickles, and so may import the program's modules."""
    depth = _nesting.thread.depth
    _session.thread.is_loading = True
    _nesting.thread.depth = 1
    try:
        return read(*arguments)
    except ModuleNotFoundError as error:
        is_sent = _workspace.IS_COPY
        where = "where you run the program" if is_sent else f"for {sys.executable} there"
        error.add_note(
            f"The module is missing on worker {os.uname().nodename}: install it {where}, or "
            "declare the script's dependencies (PEP 723)"
        )
        raise
    finally:
        _session.thread.is_loading = False
        _nesting.thread.depth = depth


def _pack_single_result(
    value: object, prelude: Prelude, captured: _output.Said, seconds: float
) -> Parcel:
    if _native.is_plain(value) and captured.is_empty():
        return _run_report.pack(seconds, None) + pickle.dumps((value, None), 5), [], []
    report = _run_report.pack(seconds, captured.take())
    return _pack_result((value, None), prelude, Arrays(writable=True), INLINE_BYTES_MAX, report)


def _pack_batch_result(value: Any, prelude: Prelude, captured: _output.Said) -> PackedBatchOutcome:
    if captured.is_empty() and (layout := contiguous_layout(value)):
        return (_array_result(*layout), [], []), [pickle.PickleBuffer(value).raw()], None
    arrays = AttachedArrays()
    return _pack_result((value, captured.take()), prelude, arrays, math.inf), arrays.buffers, None


def _pack_result(
    result: object, prelude: Prelude, arrays: Arrays, inline_bytes_max: float, prefix: bytes = b""
) -> Parcel:
    pickler = ResultPickler(arrays)
    pickler.known_classes = prelude.known_classes
    pickler.spares = _installer.spares
    try:
        return pickler.pack(result, inline_bytes_max, prefix)
    except Exception as error:
        raise result_pickling_error(error)  # noqa: B904


@lru_cache(maxsize=64)
def _array_result(kind: type, shape: tuple[int, ...], dtype: str, order: str) -> bytes:
    """Pickle an array result without its data. Cached, since most calls return the same layout."""
    array = Reduced(kind, shape, dtype, pickle.PickleBuffer(bytearray()), 0, None, order)
    return pickle.dumps((array, None), 5, buffer_callback=lambda _: False)


def _pack_exception(
    error: BaseException,
    captured: _output.Said,
    retry_when: Any,
    breaks_pool: bool,
    report: bytes = b"",
) -> PackedBatchOutcome:
    retry = retry_when is None
    with suppress(Exception):
        retry = retry or bool(retry_when(error))
    _workspace.explain(error)
    parts, trace = _exceptions.dump(error)
    outcome = (parts, trace, breaks_pool), captured.take()
    parcel = ResultPickler(Arrays()).pack(outcome, prefix=report)
    return parcel, [], (error_text(error), retry)
