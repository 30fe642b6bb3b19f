"""The base of `Task` and `MemorizedFunc`, and helpers that inspect the wrapped function."""

import functools
import inspect
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

from allhands._serialize import _deferred, _script


class Wrapper:
    __qualname__: str
    __call__: Callable[..., Any]

    def __init__(self, function: Callable[..., Any]) -> None:
        if not callable(function):
            raise TypeError(f"expected a function, not {function!r}: pass options as keywords")
        functools.update_wrapper(self, function, updated=())
        if "__annotations__" in vars(self):
            # Copy the dict. If a call and a global shared it, they would have to be pickled again,
            # together.
            self.__annotations__ = dict(self.__annotations__)
        #: The undecorated function, which runs in the calling process.
        self.func = function

    def __reduce_ex__(self, protocol: Any) -> Any:
        """Pickle this decorated function by name if workers can import it, or else by value."""
        is_named = hasattr(self, "__qualname__") and _script.is_importable(self)
        return self.__qualname__ if is_named else super().__reduce_ex__(protocol)

    def _as_scheduled(self) -> Callable[..., Any]:
        return self


class Applied(functools.partial[Any]):
    """`Applied(how, function)` calls a user's `function` through one of ours, such as `invoke`."""


def as_scheduled(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return the callable with which an executor runs `function` in the current task.

    A `@task` is unwrapped: calling it would submit a second task, without this task's options.
    """
    if type(function) is functools.partial and isinstance(function.func, Wrapper):
        return functools.partial(as_scheduled(function.func), *function.args, **function.keywords)
    return function._as_scheduled() if isinstance(function, Wrapper) else function


def invoke(wrapper: Wrapper, /, *args: Any, **kwargs: Any) -> Any:
    return wrapper.func(*args, **kwargs)


def parameters(function: Callable[..., Any]) -> inspect.Signature:
    try:
        return _deferred.signature(function)
    except ValueError:
        # Some built-in functions have no signature.
        return inspect.signature(lambda *args, **kwargs: None)


def names_of(function: Callable[..., Any], option: str, given: str | Iterable[str]) -> list[str]:
    """Validate and return the parameter names given to an option such as `ignore`.

    As in joblib, "*" stands for the function's `*args`, and "**" for its `**kwargs`.
    """
    declared = parameters(function).parameters
    stars = {str(one).partition(name)[0]: name for name, one in declared.items()}
    names = given.replace(",", " ").split() if isinstance(given, str) else given
    names = [stars.get(name, name) for name in names]
    for name in names:
        if name not in declared:
            raise ValueError(
                f"unknown parameter {name!r} in {option}: the function has {list(declared)}"
            )
    return names


def source_of(function: Any) -> str:
    """A function's source, or an empty string if it is unavailable."""
    with suppress(OSError, TypeError):
        return inspect.getsource(function)
    return ""
