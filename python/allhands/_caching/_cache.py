"""Says under which name, version and key the cluster caches the result of a function's call."""

import functools
import hashlib
import inspect
import math
import os
import sys
import warnings
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from types import FunctionType
from typing import TYPE_CHECKING, Any, NamedTuple

from allhands import _native, _reads
from allhands._caching import _fallback_keys, _history, _notices
from allhands._caching._entry import Entry
from allhands._shipping import _launcher, _workspace
from allhands._submit import _session
from allhands._submit._calls import name_of, native_function
from allhands._wrapper import parameters

if TYPE_CHECKING:
    from allhands._caching._keys import Changes

#: The version of the cache format, which is hashed into every key. Changing it would invalidate all
#: cached results.
CACHE_FORMAT_VERSION = "0.2.0"


class WrongCallError(TypeError, ValueError):
    """The arguments do not match the signature. It is also a `ValueError`, as in joblib."""


class Address(NamedTuple):
    """Where a result of a function is, or would be."""

    namespace: str
    #: None is the version that releases up to 0.1.5 gave the function.
    version: int | None
    key: str


class Caching:
    """How a function's results are cached. It travels to tasks with the function.

    `form` names the decorator: "memory" for `Memory.cache`, or "task" for `@task`. It is part of
    the version, so the two decorators never read each other's results.
    """

    # The pickles of releases up to 0.1.5 lack these.
    _form = _home = ""
    _changes: "Changes | None" = None

    def __init__(
        self,
        form: str,
        function: Callable[..., Any],
        ignored: Sequence[str],
        version: object = None,
        max_age: float | None = None,
    ) -> None:
        self.name = name_of(function)
        module = getattr(function, "__module__", None)
        if module == "__main__":
            self.name = f"{_launcher.name().removesuffix('.py')}.{self.name}"
        self._home = _directory_of(module)
        self._ignored = ignored
        self._by_code = version is None
        self._form = form if version is None else f"{form} {version}"

        # A worker may lack the source, from which the old version is computed.
        released, self._described = _fallback_keys.version_of(form, function, version)
        max_age_ms = None if max_age in (None, math.inf) else math.ceil(max_age * 1000)
        self._version = released, max_age_ms

    def is_computed_by_caller(self) -> bool:
        return not self._form.startswith("task")

    def function(self, namespace: str, version: int | None) -> _native.Function:
        released, max_age_ms = self._version
        cache = namespace, released if version is None else version, max_age_ms
        return native_function(self.name, cache if is_usable() else None)

    def entry(self, address: Address) -> Entry:
        return Entry(self.function(address.namespace, address.version), self.name, address.key)

    def has_result(self, address: Address) -> bool:
        return self.entry(address).exists(max_age_ms=self._version[1])

    def version_of(self, code: bytes) -> int:
        """The version under which the cluster lists the results of this code."""
        return _version(self._form or str(self._version[0]), code)

    def key_arguments(self, function: Callable[..., Any], args: Any, kwargs: Any) -> dict[str, Any]:
        """Return the arguments that are part of the cache key, by parameter name."""
        signature = _signature(function)
        if not kwargs and not self._ignored and _takes_only(signature, len(args)):
            return dict(zip(signature.parameters, args, strict=True))

        try:
            bound = signature.bind(*args, **kwargs)
        except TypeError as error:
            fault = "Too many" if str(error).startswith("too many") else "Wrong"
            raise WrongCallError(f"{fault} arguments for {self.name}: {error}") from None
        bound.apply_defaults()
        return {name: one for name, one in bound.arguments.items() if name not in self._ignored}


class KeyedCall:
    """One call of a cached function. `suffix` has the settings that belong to its key."""

    @_reads.unobserved
    def __init__(
        self,
        caching: Caching,
        call: tuple[Callable[..., Any], Any, Any],
        namespace: str,
        suffix: str,
    ) -> None:
        from allhands._caching._keys import Key

        function = call[0]
        self.setting = _history.setting()
        self.arguments = caching.key_arguments(*call)
        self._caching = caching
        self._namespace = namespace
        self._suffix = suffix
        self._key = Key(
            function, self.arguments, is_promised=not caching._by_code, changes=caching._changes
        )
        #: The files that the call can read through objects which have opened them already.
        self.open_files = [file for one in self._key.holdings for file in one.files]
        self._caches = [cache for one in self._key.holdings for cache in one.caches]
        if self._caches and caching.is_computed_by_caller():
            self._add_lazy_loads()
        self.address = self._address(*self._key.code)
        self.released = _fallback_keys.ReleasedCall(caching, function, self.arguments)

        identity = namespace, suffix, caching.version_of(b""), caching._home
        self._history = _history.history_of(caching.name, *identity)
        self._history.note(self._key)

    def _add_lazy_loads(self) -> None:
        from allhands._caching import _lazy_loads

        self._caches = _lazy_loads.of_user(self._caches)
        for contents in map(_lazy_loads.unobserved_contents, self._caches):
            self._suffix += contents.digest.hex()
            self.open_files += contents.files

    def of_other_code(self) -> list[Address]:
        """Where other code may have stored a result for these arguments, the best first."""
        return [self._address(*other[:2]) for other in self._history.others(self._key)]

    @_reads.unobserved
    def explain_miss(self, is_certain: bool) -> None:
        """Tell the user if stored results are passed over. The call may be a hit unless certain."""
        history = self._history
        if self.setting or not history.take_probe():
            return

        others = history.others(self._key)
        if not others and not history.is_new():
            return
        if not is_certain and self._caching.has_result(self.address):
            return

        name = self._caching.name
        for version, values, difference in others:
            address = self._address(version, values)
            if self._caching.has_result(address):
                # The cluster does not count results by the values of globals.
                counted = None if version == self._key.code.version else address.version
                _notices.tell(self._namespace, name, counted, difference)
                history.end_probes()
                return

        if history.is_new() and not others:
            _notices.tell(self._namespace, name, self._caching._version[0], None)
            history.end_probes()

    @contextmanager
    def computing(self) -> Iterator[None]:
        """Run the function in this block, in this process."""
        try:
            with self._key.computing():
                yield
        finally:
            self.released.record_side_effects()
            if self._caches:
                from allhands._caching import _lazy_loads

                _lazy_loads.accept(*self._caches)

            # Tasks get the globals as these calls have left them, and must still find their keys.
            if _session.entered is None and (changes := self._key.changes()):
                self._caching._changes = dict(changes)

    def _address(self, version: bytes, values: bytes) -> Address:
        key = (self._key.inputs + values).hex() + self._suffix
        return Address(self._namespace, self._caching.version_of(version), key)


@functools.lru_cache(maxsize=1024)
def _version(form: str, code: bytes) -> int:
    # The Python version is hashed too, because a pickled result may contain bytecode.
    described = ascii((_launcher.PYTHON, CACHE_FORMAT_VERSION, form, code))
    return int.from_bytes(hashlib.sha256(described.encode()).digest()[:16])


def _directory_of(module: str | None) -> str:
    """The directory of a module, or else of the program. It tells two projects apart."""
    file = getattr(sys.modules.get(module or ""), "__file__", None)
    if not isinstance(file, str):
        return _session.directory() if module == "__main__" else ""
    return os.path.dirname(os.path.abspath(file)).removeprefix(_workspace.files_root)


#: The signature of each function, with what it was made from. Making one takes long.
_signatures: weakref.WeakKeyDictionary[Any, tuple[inspect.Signature, tuple[object, ...]]] = (
    weakref.WeakKeyDictionary()
)


def _signature(function: Callable[..., Any]) -> inspect.Signature:
    if type(function) is not FunctionType or function.__kwdefaults__ or vars(function):
        return parameters(function)

    signature, (code, defaults) = _signatures.get(function, (None, (None, None)))
    if signature is None or code is not function.__code__ or defaults is not function.__defaults__:
        signature = parameters(function)
        _signatures[function] = signature, (function.__code__, function.__defaults__)
    return signature


def _takes_only(signature: inspect.Signature, count: int) -> bool:
    """Whether all parameters are given by `count` positional arguments, one each."""
    parameters = signature.parameters.values()
    return len(parameters) == count and all(one.kind < one.VAR_POSITIONAL for one in parameters)


def is_usable() -> bool:
    """Whether the current thread can use the result cache."""
    if _session.entered is not None:
        return _session.in_task()
    session = _session.session()
    session.has_cached = True
    if _session.parent_opened_cache and session.is_embedded:
        warnings.warn(
            "results are not cached: this process was forked after its parent opened the cache. "
            "Use the start method 'spawn', or a cluster",
            RuntimeWarning,
            stacklevel=2,
        )
        return False
    return True
