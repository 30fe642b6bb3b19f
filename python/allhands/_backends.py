"""What joblib's `parallel_config`, `backend`, `prefer` and `require` mean for our `Parallel`."""

import sys
from typing import Any

from allhands._policy import Policy
from allhands._submit import _session, _warnings

#: joblib's classes of backends, by the names that stand for them.
_NAMED = {
    f"{name.title()}Backend": name
    for name in ("allhands", "loky", "multiprocessing", "sequential", "threading")
}

#: Our own options, and those that joblib gives to every backend.
_KNOWN = {*Policy.__annotations__, "initializer", "initargs"}
_KNOWN |= {"context", "max_nbytes", "mmap_mode", "prefer", "require", "temp_folder", "verbose"}

INLINE = "these calls run in the caller's thread, as with n_jobs=1"


def configured() -> dict[str, Any]:
    """Return the options that the enclosing `parallel_config` blocks have set."""
    if "allhands._joblib" not in sys.modules:
        return {}
    from joblib.parallel import default_parallel_config, parallel_config

    with parallel_config() as config:
        given = {key: one for key, one in config.items() if one is not default_parallel_config[key]}
    # joblib puts such a block around each of its calls, to keep nested ones from adding processes.
    is_nested = getattr(given.get("backend"), "nesting_level", 0) and not given.get("n_jobs")
    return given | {"backend": None} if is_nested else given


def kind_of(backend: Any) -> Any:
    """Return the name of a backend that comes with joblib or with us, or else the backend."""
    return _NAMED.get(type(backend).__name__, backend or "allhands")


def options_of(backend: Any, given: dict[str, Any]) -> dict[str, Any]:
    """Add to the `given` options those that a backend object has got from `parallel_config`."""
    options: dict[str, Any] = getattr(backend, "backend_kwargs", {}) | given
    if threads := getattr(backend, "inner_max_num_threads", None):
        env = dict.fromkeys(backend.MAX_NUM_THREADS_VARS, str(threads))
        options["env"] = env | dict(options.get("env", {}))
    if kind_of(backend) in ("allhands", "loky"):
        unknown = {name: one is not None for name, one in options.items() if name not in _KNOWN}
        _warnings.ignore("it has no such option", **unknown)
    return options


def may_use_threads(needs_processes: object) -> bool:
    """Whether calls that prefer threads run in this process. If not, the program is told."""
    if not needs_processes and _session.is_plain():
        return True
    _warnings.tell(
        'despite prefer="threads", these calls run in other processes, because of the cluster or '
        "another option. They change copies of the program's objects. To share those, use "
        'require="sharedmem"',
        also_for_libraries=False,
    )
    return False
