"""The options that say when and how often a call runs. All calling interfaces take them."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from numbers import Integral
from typing import Any, TypedDict

from allhands._units import seconds, size_in_bytes


@dataclass(frozen=True)
class Retries:
    """Settings for running a call again after an exception or a timeout: `retries=Retries(...)`.

    Parameters
    ----------
    limit : int, optional
        The maximum number of retries. The default is no limit.
    backoff : (float, float)
        The first and the longest pause before a retry, in seconds. The pause doubles each time.
    when : exception class, tuple of them, or callable, optional
        The exceptions to retry, or a function that takes an exception and returns whether to
        retry. The default is all exceptions.

    Examples
    --------
    >>> import allhands
    >>> @allhands.task(retries=allhands.Retries(3, backoff=(1, 10), when=ConnectionError))
    ... def fetch(number):
    ...     return f"page {number}"
    >>> fetch(7)
    'page 7'
    """

    limit: int | None = None
    backoff: tuple[float, float] = (0.1, 30)
    when: type[BaseException] | tuple[type[BaseException], ...] | Callable[[Any], bool] | None = (
        None
    )

    def _allows(self, error: BaseException) -> bool:
        if isinstance(self.when, type | tuple):
            return isinstance(error, self.when)
        return self.when is None or self.when(error)


class SharedPolicy(TypedDict, total=False):
    """The scheduling options that mean the same in `Parallel` and `task`: all but `timeout`."""

    resources: Mapping[str, int | str]
    retries: int | Retries
    deadline: float | timedelta | None
    queue_timeout: float | timedelta | None
    priority: int
    idempotent: bool
    speculate: bool
    replicas: int | None
    group: str | None
    env: Mapping[str, str]
    record: bool


class Policy(SharedPolicy, total=False):
    timeout: float | timedelta | None


def read(owner: str, options: Mapping[str, Any], schema: type = Policy) -> dict[str, Any]:
    """Validate scheduling options such as `retries`, and convert them to `Caller` arguments."""
    names = schema.__annotations__
    for name in options.keys() - names:
        raise TypeError(f"{owner} has no option {name!r}: valid options are {list(names)}")
    for name, value in options.items():
        if name in _OPTION_TYPES and not isinstance(value, _OPTION_TYPES[name][0]):
            raise TypeError(f"{name} must be {_OPTION_TYPES[name][1]}, not {value!r}")
    settings = {name: options[name] for name in _PASS_THROUGH_OPTIONS if name in options}
    for name in ("timeout", "deadline", "queue_timeout"):
        if options.get(name) is not None:
            settings[name] = seconds(name, options[name])
    if not -(2**15) <= settings.get("priority", 0) < 2**15:
        raise ValueError(f"priority must be from -32768 to 32767, not {settings['priority']}")
    if settings.get("replicas") not in (None, *range(1, 9)):
        raise ValueError(f"replicas must be from 1 to 8, not {settings['replicas']}")
    if settings.get("speculate") and not settings.get("idempotent", True):
        raise ValueError(
            "speculate=True starts a slow call a second time, which idempotent=False forbids: "
            "remove one of the two"
        )
    for name, value in settings.get("env", {}).items():
        if not isinstance(value, str) or not name or "=" in name or "\0" in name + value:
            raise ValueError(
                f"cannot set the environment variable {name!r} to {value!r}: both must be strings "
                "without NUL, and the name must not be empty or contain '='"
            )
    if retries := options.get("retries"):
        if not isinstance(retries, Retries):
            retries = Retries(None if retries is True else retries)
        limit = 2**32 - 2 if retries.limit is None else retries.limit
        if limit < 0:
            raise ValueError(f"retries must be at least 0, not {limit}")
        settings["retries"] = limit, *retries.backoff
        settings["retry_when"] = retries._allows if retries.when else None
    if needs := dict(options.get("resources") or {}):
        for name, amount in needs.items():
            if name != "memory" and not isinstance(amount, Integral):
                raise TypeError(f"resources[{name!r}] must be an integer, not {amount!r}")
            if name != "memory" and not 0 <= amount < 2**32:
                raise ValueError(f"resources[{name!r}] must be from 0 to {2**32 - 1}, not {amount}")
        settings["resources"] = needs.pop("cpus", 1), size_in_bytes(needs.pop("memory", 0)), needs
    return settings


def read_known(owner: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """Like `read`, but ignore the entries of `options` that are not scheduling options."""
    return read(
        owner, {name: one for name, one in options.items() if name in Policy.__annotations__}
    )


_PASS_THROUGH_OPTIONS = (
    "priority",
    "idempotent",
    "speculate",
    "replicas",
    "group",
    "env",
    "record",
)

_OPTION_TYPES: dict[str, tuple[Any, str]] = {
    "resources": (Mapping | None, "a dict"),
    "retries": (Integral | Retries | None, "an integer or Retries"),
    "priority": (Integral, "an integer"),
    "idempotent": (bool, "True or False"),
    "speculate": (bool, "True or False"),
    "replicas": (Integral | None, "an integer"),
    "group": (str | None, "a string"),
    "env": (Mapping, "a dict"),
    "record": (bool, "True or False"),
}


def has_per_call_options(policy: Mapping[str, Any]) -> bool:
    """Whether `policy` sets a timeout or retries.

    Both apply to each call separately, so such calls must not be grouped into one task.
    """
    return "timeout" in policy or "retries" in policy
