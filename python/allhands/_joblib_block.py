"""Makes our backend joblib's default, and deals with code that insists on a local backend."""

import functools
import os
from collections.abc import Callable
from typing import Any

from joblib import parallel_config, register_parallel_backend
from joblib.parallel import FallbackToBackend, LokyBackend, MultiprocessingBackend

from allhands import _user_code
from allhands._joblib import AllhandsBackend
from allhands._submit import _session, _warnings

#: The open blocks of all threads. joblib's own settings hold only for the thread that made them.
_blocks: "list[Block]" = []
os.register_at_fork(after_in_child=_blocks.clear)


class Block(parallel_config):  # type: ignore[misc]
    def __init__(self, *, replace_loky: bool = False, **config: Any) -> None:
        super().__init__("allhands", **config)
        self.replaces_loky = replace_loky
        _blocks.append(self)

    def unregister(self) -> None:
        if self in _blocks:
            _blocks.remove(self)
        super().unregister()


#: Under `python -m allhands`: makes the backend that stands in for loky.
_defaults: list[Callable[..., Any]] = []


def make_default(
    n_jobs: int | None, options: dict[str, Any], is_local: Callable[[str], bool]
) -> None:
    """Replace loky in all threads. Unlike a block, this leaves `prefer="threads"` alone."""

    def make(**given: Any) -> Any:
        if is_local(_user_code.calling_module()):
            return LokyBackend(**given)
        backend = AllhandsBackend(**options | given)
        backend.default_n_jobs = n_jobs or 1
        return backend

    register_parallel_backend("allhands-default", make, make_default=True)
    _defaults.append(make)


def _intercept(kind: Any, name: str, remedy: str) -> None:
    original = kind.configure

    @functools.wraps(original)
    def configure(self: Any, n_jobs: int = 1, *arguments: Any, **options: Any) -> Any:
        for make in _defaults[-1:] if n_jobs != 1 and kind is LokyBackend else ():
            backend = make(
                nesting_level=self.nesting_level,
                inner_max_num_threads=self.inner_max_num_threads,
                **self.backend_kwargs,
            )
            if isinstance(backend, AllhandsBackend):
                raise FallbackToBackend(backend)
        for block in _blocks[-1:] if n_jobs != 1 else ():
            if block.replaces_loky and kind is LokyBackend:
                raise FallbackToBackend(block.parallel_config["backend"])
            if _session.has_cluster():
                _warnings.warn_once(
                    f"these calls run on this machine and not on the cluster, because they use "
                    f"joblib's backend {name!r}. {remedy}"
                )
        return original(self, n_jobs, *arguments, **options)

    kind.configure = configure


_intercept(LokyBackend, "loky", "To move them, use allhands.joblib(replace_loky=True)")
_intercept(MultiprocessingBackend, "multiprocessing", "To move them, leave out that backend")
