"""Encodes the calls of a `Parallel` or a `map` for the cluster: one task, or *row*, per call.

The calls of one function form a *part*. What they share is pickled once, as the part's *prelude*:
the function, the script's functions and classes among the arguments, and the globals those use.

A row holds one of:

* simple arguments such as numbers, which the Rust extension encodes without pickle;
* a pickle of the arguments;
* an index into a *bundle*, which is one pickle of several calls with their functions.

Bundles are for calls that share large arguments, or need code that the prelude lacks.

The program may modify the function or its globals while calls are still being sent. To detect that,
the function is prepared again. After a change, all further calls go in bundles.
"""

import sys
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import TYPE_CHECKING, Any

from allhands import _native
from allhands._formatting import arguments_text
from allhands._serialize import _cloudpickle, _script
from allhands._serialize._arguments import DEFINITIONS_MAX, ArgumentPickler, MissingDefinition
from allhands._serialize._arrays import UNHASHED_ARGUMENT_BYTES_MIN, UNHASHED_BYTES_MIN
from allhands._serialize._pickling import Parcel
from allhands._serialize._prepared import Prepared
from allhands._submit._calls import (
    Call,
    Caller,
    Setup,
    call_pickling_error,
    name_of,
    validate_call,
)
from allhands._submit._context import REPEATED_BYTES_MAX
from allhands._worker import _prelude

if TYPE_CHECKING:
    from allhands._caching._keys import Memo
    from allhands._caching._resume import CallHasher, Digests

#: Up to this many functions get a batch each. The calls of any further functions share one batch.
FUNCTIONS_MAX = 32
OVERFLOW_LABEL = "other functions"

#: A larger prelude is sent as a shared array, so workers fetch it from each other, not the leader.
PRELUDE_BYTES_MAX = 16 << 10

#: Calls whose pickles exceed this size may share large arguments, so bundling them is worth a try.
LARGE_PICKLE_BYTES = 4 << 10

#: The maximum number of calls in a bundle, and the extra bytes allowed over a single call's pickle.
BUNDLE_CALLS_MAX = 1024
BUNDLE_SLACK_BYTES = 16 << 10

#: The cost of one array or execution handle, expressed as an equivalent number of pickled bytes.
HANDLE_BYTES = 1 << 10

#: Time limits for reading the input iterator: before checking for results, and to fill one bundle.
FEED_SECONDS_MAX = 0.05
BUNDLE_SECONDS = 0.01

#: The time budgets for checking whether the function or its globals have changed, for slow and for
#: quick calls. Each is (fraction of elapsed time, maximum seconds saved up).
CHANGE_CHECK_BUDGET = (0.5, 1.0)
QUICK_CHANGE_CHECK_BUDGET = (0.02, 0.002)
#: `Executor.map` queues calls before their duration is known. Each time it reads its input, this
#: many calls are checked for changes regardless of the budget.
QUEUED_CHANGE_CHECKS = 4


@dataclass(slots=True)
class _Part:
    """A batch of calls that share one pickled function and its globals."""

    native: _native.Part
    label: str
    setup: Setup
    #: The batch's function, or None if each call is pickled with its own function.
    function: Callable[..., Any] | None
    #: The values in the function's closure at the time it was pickled.
    cells: list[object]
    definitions: list[object]
    prepared: Prepared
    #: The digest of the prelude, to detect changes. None if the prelude cannot change.
    digest: object
    #: For a resumable run: the hashes of the functions and classes, as they were pickled.
    memo: "Memo | None"
    #: An idle pickler for the arguments of its next call.
    pickler: ArgumentPickler | None = None


class CallEncoder:
    """Encodes the calls of a `Parallel` or `map`, and passes them to `run` for sending.

    `bundle_size`: how many calls may be pickled together and so share objects, like joblib's
    `batch_size`. None adapts to the duration of the calls.
    `is_self_contained`: pickle the function with each call, instead of once for all.
    `lock`: held while `caller` pickles calls, because other threads use `caller` too.
    `digests`: hashes each call, if the `Parallel` is resumable.
    """

    def __init__(
        self,
        caller: Caller,
        run: _native.Run,
        bundle_size: int | None,
        *,
        is_sequence: bool = False,
        is_self_contained: bool = False,
        may_queue: bool = False,
        lock: AbstractContextManager[Any] | None = None,
        digests: "CallHasher | None" = None,
    ) -> None:
        self._caller = caller
        self._run = run
        self._bundle_size = bundle_size
        self._digests = digests
        self._is_sequence = is_sequence
        self._may_queue = may_queue
        self._lock = lock or nullcontext()
        self._parts: dict[str, _Part] = {}
        self._part: _Part | None = None
        self._definitions_left = DEFINITIONS_MAX
        self._bundle_sizer = _BundleSizer()
        #: Whether each call is pickled with its function and globals, leaving the preludes empty.
        self._is_self_contained = is_self_contained
        #: Whether a function could not be pickled, whatever its arguments.
        self.is_function_refused = False
        #: The number of calls that the current `feed` has passed to `_append`.
        self._calls_read = 0
        #: The remaining time budget for change checks, in seconds, and when it was last updated.
        self._credit = 0.0
        self._credit_updated = time.monotonic()
        #: The stored arrays of unfinished calls, by call index. They are kept so later calls can
        #: reuse them.
        self._arrays: deque[tuple[int, list[_native.Array]]] = deque()

    def feed(self, calls: Iterator[Call]) -> bool:
        """Send calls from the iterator, and return whether it may have more.

        If calls may be queued in this process, the whole iterator is consumed. Otherwise this
        returns once the maximum number of calls is in flight, or after `FEED_SECONDS_MAX`.
        """
        run = self._run
        until = time.monotonic() + FEED_SECONDS_MAX
        run.send()
        self.release()
        self._calls_read = 0
        try:
            while self._may_queue or (run.room() and time.monotonic() < until):
                last = self._part
                part = (
                    None
                    if last is None or last.memo is not None or self._is_change_check_due(last)
                    else last.native
                )
                has_more, call = run.extend(part, calls, self._may_queue)
                if not has_more:
                    return False
                if call is not None:
                    self._append(validate_call(call[0]), calls)
            return True
        finally:
            run.send()

    def release(self) -> None:
        """Drop the references to the array arguments of finished calls, to free their storage.

        It assumes that calls finish in the order in which they were sent.
        """
        sent, unread, queued = self._run.counts()
        # Another thread may empty the deque at the same time.
        with suppress(IndexError):
            while self._arrays[0][0] < sent - unread or not (unread or queued):
                self._arrays.popleft()

    def _append(self, call: Call, others: Iterator[Call]) -> None:
        with self._lock:
            self._caller.choose_packages(call)
            opened = len(self._parts)
            part, has_function = self._part_of(call[0])
            if (
                len(self._parts) == opened
                and self._is_change_check_due(part)
                and self._has_changed(part)
            ):
                self._is_self_contained = True
                self._parts = {}
                self._part = None
            self._calls_read += 1
            if self._is_self_contained:
                size = min(self._bundle_calls_max(), BUNDLE_CALLS_MAX)
            elif has_function and self._append_plain(part, call):
                return
            else:
                size = self._bundle_sizer.size
                size = 1 if size == 1 else min(size, self._bundle_calls_max())
                if size == 1 and self._append_alone(part, has_function, call):
                    return
        bundle = [call]
        until = time.monotonic() + BUNDLE_SECONDS
        # The lock is not held here, because the input iterator may block or submit other calls.
        while len(bundle) < size and time.monotonic() < until:
            if (other := next(others, self)) is self:
                break
            bundle.append(validate_call(other))
        with self._lock:
            self._append_bundle(bundle)

    def _is_change_check_due(self, part: _Part) -> bool:
        """Whether it is time to check if the program has modified the function or its globals."""
        if part.digest is None or (self._is_sequence and self._calls_read):
            return False
        is_quick = self._may_queue or self._run.has_grown()
        now = time.monotonic()
        share, most = QUICK_CHANGE_CHECK_BUDGET if is_quick else CHANGE_CHECK_BUDGET
        self._credit = min(self._credit + share * (now - self._credit_updated), most)
        self._credit_updated = now
        if self._may_queue:
            return self._credit > 0 or self._calls_read < QUEUED_CHANGE_CHECKS
        sent, unread, _ = self._run.counts()
        if self._credit > 0 or self._bundle_size == 1:
            return True
        # No slot waits for a spare call, so there is time to check it.
        return not is_quick and (sent == unread or self._run.is_next_call_spare())

    def _has_changed(self, part: _Part) -> bool:
        begun = time.monotonic()
        prepared = self._prepare(part.label, part.function, part.definitions)
        self._credit = max(self._credit, 0) - (time.monotonic() - begun)
        return prepared.pickled.digest != part.digest

    def _bundle_calls_max(self) -> int:
        if self._bundle_size is not None:
            return self._bundle_size
        # A generator may mutate an argument after yielding it. So, as in joblib, its calls are
        # pickled one at a time until they prove to be quick.
        return self._run.room() or 1 if self._is_sequence or self._run.has_grown() else 1

    def _part_of(self, function: Callable[..., Any]) -> tuple[_Part, bool]:
        """Find or create the batch for calls of `function`. Returns `(batch, has_function)`.

        Functions with the same name, such as two lambdas, share a batch, but the batch stores only
        one of them. If `has_function` is False, `function` must be pickled with each call.
        """
        if self._part is not None and _is_same_function(function, self._part):
            return self._part, True
        label = name_of(function)
        if label not in self._parts and len(self._parts) >= FUNCTIONS_MAX:
            label = OVERFLOW_LABEL
        part = self._parts.get(label) or self._open_part(label, function, [])
        self._part = part
        return part, _is_same_function(function, part)

    def _prepare(self, label: str, function: Any, definitions: list[object]) -> Prepared:
        return self._caller.prepare(
            label,
            function,
            definitions,
            PRELUDE_BYTES_MAX,
            is_exact=self._bundle_size == 1,
            is_renewed=self._caller.resets_globals and not _is_constant(function, definitions),
        )

    def _open_part(self, label: str, function: Any, definitions: list[object]) -> _Part:
        function = None if label == OVERFLOW_LABEL or self._is_self_contained else function
        try:
            prepared = self._prepare(label, function, definitions)
        except Exception:
            self.is_function_refused = not definitions
            raise
        if any(parcel[2] for parcel in prepared.parcels) and function is not None:
            # The function captures an `Execution`. The cluster keeps its result only for calls that
            # refer to it directly, so the function must be pickled with each call.
            return self._open_part(label, None, definitions)
        setup = self._caller.current_setup()
        parcels = prepared.parcels + setup.parcels
        held = prepared.pickled.held
        native = self._run.part(label, setup.surroundings, parcels, function, held)
        digest = None if _is_constant(function, definitions) else prepared.pickled.digest
        memo = self._digests.memo_of(function, definitions) if self._digests else None
        cells = _cells(function)
        part = _Part(native, label, setup, function, cells, definitions, prepared, digest, memo)
        self._part = self._parts[label] = part
        return part

    def _refreshed(self, part: _Part) -> _Part:
        """Return the batch `part`, or a replacement if the program's context has since changed.

        A batch carries the program's working directory, import path and modules as they were when
        it was created. Even pickling an argument can change those, by importing a module.
        """
        setup = self._caller.current_setup()
        if setup is part.setup or setup.parcels[0][0] == part.setup.parcels[0][0]:
            return part
        return self._open_part(part.label, part.function, part.definitions)

    def _key(self, part: _Part, has_function: bool, call: Call) -> "Digests | None":
        """Return the hash by which a resumed `Parallel(name=...)` recognizes this call."""
        if self._digests is None or part.memo is None:
            return None
        function = part.function if has_function and part.function is not None else call[0]
        return self._digests.hash_call(part.label, (function, call[1], call[2]), part.memo)

    def _append_plain(self, part: _Part, call: Call) -> bool:
        key = partial(self._key, part, True, call) if self._digests else None
        return self._run.append_plain(part.native, call[1], call[2], key, self._may_queue)

    def _append_alone(self, part: _Part, has_function: bool, call: Call) -> bool:
        """Pickle one call's arguments on their own, and add the call to the batch `part`.

        Returns False, adding nothing, if the arguments must be pickled together with the function:
        for example, if an argument is a list that the function also uses as a global.
        """
        arrays = self._caller.arrays
        before = arrays.stored_bytes
        pickler = part.pickler or ArgumentPickler(arrays, part.definitions)
        part.pickler = None
        modules = len(sys.modules)
        try:
            parcel = _pack_row(pickler, (None if has_function else call[0], call[1], call[2]))
        except MissingDefinition as missing:
            value = missing.value
            if not self._definitions_left or not (
                isinstance(value, type) or _script.qualified_name(value)
            ):
                return False
            self._definitions_left -= 1
            wider = self._open_part(part.label, part.function, [*part.definitions, value])
            return self._append_alone(wider, has_function and wider.function is not None, call)
        except Exception as error:
            raise call_pickling_error(name_of(call[0]), error)  # noqa: B904
        if pickler.has_any(part.prepared.pickled.held):
            return False
        if self._caller.is_pool and pickler.needs_script(parcel):
            return False
        if pickler.length > LARGE_PICKLE_BYTES:
            self._bundle_sizer.record(1, pickler.length)
        else:
            pickler.reset()
            part.pickler = pickler
        # Between the items of a list, only pickling runs code of the program.
        if not (self._is_sequence and self._calls_read > 1) or len(sys.modules) != modules:
            part = self._refreshed(part)
        key = self._key(part, has_function, call)
        self._send(part, parcel, call, b"", key, arrays.stored_bytes - before)
        return True

    def _append_bundle(self, calls: list[Call]) -> None:
        arrays = self._caller.arrays
        before = arrays.stored_bytes
        parcel = self._caller.pack_calls(calls, REPEATED_BYTES_MAX if len(calls) > 1 else None)
        stored = (arrays.stored_bytes - before) // len(calls)
        number = self._bundle_sizer.record(len(calls), _cost_in_bytes(parcel))
        digests = self._digests
        memo: Memo = {}
        for place, call in enumerate(calls):
            part = self._refreshed(self._part_of(call[0])[0])
            key = digests.hash_call(part.label, call, memo) if digests else None
            self._send(
                part, parcel, call, _prelude.BUNDLE_POSITION.pack(number, place), key, stored
            )

    def _send(
        self,
        part: _Part,
        parcel: Parcel,
        call: Call,
        place: bytes,
        key: "Digests | None",
        stored: int,
    ) -> None:
        text = arguments_text(call[1], call[2])
        self._run.append(part.native, parcel, (text, place), key, stored, self._may_queue)
        if parcel[1]:
            sent, _, queued = self._run.counts()
            self._arrays.append((sent + queued - 1, parcel[1]))


class _BundleSizer:
    """Chooses how many calls go into one pickle, so that arguments they share are sent only once.

    The number grows as long as a pickle of several calls is not much larger than that of one call.
    """

    def __init__(self) -> None:
        self.size = 1
        self._count = self._single_call_bytes = 0
        #: Backoff for bundling that saves no space: the number of calls to send singly before the
        #: next try, and the pause to use if that try fails too.
        self._pause = 0
        self._next_pause = 2

    def record(self, calls: int, length: int) -> int:
        """Adjust the number of calls per pickle, given that `calls` calls took `length` bytes.

        Returns a serial number for that pickle.
        """
        if calls == 1:
            self._single_call_bytes = length
            self._pause = self._pause - 1
            self.size = max(self.size, 1 if self._pause > 0 else 2)
        elif length > 0.75 * calls * self._single_call_bytes:
            self.size = 1
            self._pause = self._next_pause
            self._next_pause *= 4
        elif length < 1.5 * self._single_call_bytes + BUNDLE_SLACK_BYTES:
            self.size = min(max(self.size, 4 * calls), BUNDLE_CALLS_MAX)
        else:
            self.size = max(calls // 2, 2)
        self._count += 1
        return self._count


def _pack_row(pickler: ArgumentPickler, row: object) -> Parcel:
    pickler.arrays.unhashed_bytes_min = UNHASHED_ARGUMENT_BYTES_MIN
    try:
        return pickler.pack(row)
    finally:
        pickler.arrays.unhashed_bytes_min = UNHASHED_BYTES_MIN


def _is_importable(function: Any) -> bool:
    is_function = type(function) in (FunctionType, BuiltinFunctionType)
    return is_function and _script.is_at_top_of_module(function)


def _is_constant(function: Any, definitions: list[object]) -> bool:
    return not definitions and (function is None or _is_importable(function))


def _cost_in_bytes(parcel: Parcel) -> int:
    data, arrays, executions = parcel
    handles = HANDLE_BYTES * (len(arrays) + len(executions))
    return len(data) + handles + sum(array.nbytes for array in arrays)


def _is_same_function(function: Any, part: _Part) -> bool:
    """Whether `function` is equivalent to the already pickled `part.function`.

    Comparing identity is not enough: each evaluation of `obj.method` or a lambda makes a new
    object.
    """
    previous: Any = part.function
    if function is previous and not part.cells:
        return True
    if type(function) is MethodType and type(previous) is MethodType:
        return function.__self__ is previous.__self__ and function.__func__ is previous.__func__
    if type(function) is not FunctionType or type(previous) is not FunctionType:
        return function is previous
    is_alike = function is previous or (
        function.__code__ is previous.__code__
        and function.__globals__ is previous.__globals__
        and not (
            function.__defaults__ or function.__kwdefaults__ or vars(function) or vars(previous)
        )
    )
    return is_alike and list(map(id, _cells(function))) == list(map(id, part.cells))


def _cells(function: Any) -> list[object]:
    closure = function.__closure__ if type(function) is FunctionType else None
    return list(map(_cloudpickle.cell_value, closure or ()))
