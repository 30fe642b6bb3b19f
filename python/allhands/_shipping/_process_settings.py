"""The process-wide settings that a `Pool` or an `Executor` gives its processes.

The standard pools have them with every start method: a fork inherits them, and a spawned process
runs the top of the script again. `docs/reference/python.md` lists this table.
"""

import sys
from collections.abc import Callable
from typing import Any, NamedTuple, TypeAlias

from allhands._serialize._pickling import dumps


class _Setting(NamedTuple):
    """`read` takes the module. `write` takes the module and what `read` has returned."""

    module: str
    read: Callable[[Any], Any]
    write: Callable[[Any, Any], object]


def _by_functions(module: str, getter: str, setter: str) -> _Setting:
    return _Setting(
        module, lambda it: getattr(it, getter)(), lambda it, value: getattr(it, setter)(value)
    )


def _of_mpmath(context: str, *names: str) -> _Setting:
    def read(mpmath: Any) -> list[object]:
        return [getattr(getattr(mpmath, context), name) for name in names]

    def write(mpmath: Any, values: list[object]) -> None:
        for name, value in zip(names, values, strict=True):
            setattr(getattr(mpmath, context), name, value)

    return _Setting("mpmath", read, write)


def _chosen_locales(locale: Any) -> dict[int, str]:
    """Python sets `LC_CTYPE` from its machine. The others are "C" until the program sets them."""
    categories = locale.LC_COLLATE, locale.LC_MONETARY, locale.LC_NUMERIC, locale.LC_TIME
    return {one: name for one in categories if (name := locale.setlocale(one)) != "C"}


def _changed_rc_params(matplotlib: Any) -> dict[str, object]:
    """A worker has no screen, so it chooses its own backend. Reading ours would choose one here."""
    now, default = matplotlib.rcParams, matplotlib.rcParamsDefault
    names = set(default) - {"backend", "backend_fallback", "interactive"}
    return {name: now[name] for name in sorted(names) if now[name] != default[name]}


def _changed_pandas_options(pandas: Any) -> dict[str, object]:
    config = pandas._config.config
    # Reading a deprecated option gives a warning.
    names = config._registered_options.keys() - config._deprecated_options.keys()
    now = {name: pandas.get_option(name) for name in sorted(names)}
    return {
        name: one for name, one in now.items() if one != config._registered_options[name].defval
    }


SETTINGS = {
    "sys.setrecursionlimit": _by_functions("sys", "getrecursionlimit", "setrecursionlimit"),
    "sys.set_int_max_str_digits": _by_functions(
        "sys", "get_int_max_str_digits", "set_int_max_str_digits"
    ),
    "decimal.getcontext": _by_functions("decimal", "getcontext", "setcontext"),
    "csv.field_size_limit": _by_functions("csv", "field_size_limit", "field_size_limit"),
    "calendar.setfirstweekday": _by_functions("calendar", "firstweekday", "setfirstweekday"),
    "socket.setdefaulttimeout": _by_functions("socket", "getdefaulttimeout", "setdefaulttimeout"),
    "locale.setlocale": _Setting(
        "locale", _chosen_locales, lambda it, chosen: [it.setlocale(*one) for one in chosen.items()]
    ),
    "np.seterr": _Setting("numpy", lambda np: np.geterr(), lambda np, modes: np.seterr(**modes)),
    "np.seterrcall": _by_functions("numpy", "geterrcall", "seterrcall"),
    "np.set_printoptions": _Setting(
        "numpy", lambda np: np.get_printoptions(), lambda np, given: np.set_printoptions(**given)
    ),
    "mpmath.mp": _of_mpmath("mp", "prec", "pretty", "trap_complex"),
    "mpmath.iv": _of_mpmath("iv", "prec", "pretty"),
    "pd.set_option": _Setting(
        "pandas",
        _changed_pandas_options,
        lambda pd, options: [pd.set_option(*one) for one in options.items()],
    ),
    "matplotlib.rcParams": _Setting(
        "matplotlib", _changed_rc_params, lambda it, params: it.rcParams.update(params)
    ),
    "sklearn.set_config": _Setting(
        "sklearn", lambda it: it.get_config(), lambda it, config: it.set_config(**config)
    ),
    "jax_enable_x64": _Setting(
        "jax",
        lambda jax: jax.config.jax_enable_x64,
        lambda jax, is_on: jax.config.update("jax_enable_x64", is_on),
    ),
}


#: The pickled values of settings, by their names.
Values: TypeAlias = dict[str, bytes]


class Taken(NamedTuple):
    values: Values
    #: Why each of the other settings cannot be sent.
    failures: dict[str, str]
    #: What the program had imported. The values already include the effects of these imports.
    packages: frozenset[str]


def take() -> Taken:
    packages = {name.partition(".")[0] for name in list(sys.modules)}
    failures: dict[str, str] = {}
    return Taken(read(failures), failures, frozenset(packages - sys.stdlib_module_names))


def read(failures: dict[str, str] | None = None) -> Values:
    """Pickle the settings of the modules that this process has imported."""
    values = {}
    for name, setting in SETTINGS.items():
        if module := sys.modules.get(setting.module):
            try:
                values[name] = dumps(setting.read(module))
            except Exception as error:
                if failures is not None:
                    failures[name] = repr(error)
    return values
