"""Pickles the objects of other libraries that stand for something of their process."""

import pickle
import pkgutil
import sys
from collections import deque
from collections.abc import Callable
from typing import Any

from allhands._serialize._arrays import Arrays


def _reduce_loguru_core(core: Any, _: Arrays) -> Any:
    """The logger's sinks stay in the program. A task's own logger forwards to them."""
    if core is not sys.modules["loguru"].logger._core:
        return NotImplemented
    return pkgutil.resolve_name, ("loguru:logger._core",)


def _reduce_tqdm_lock(lock: Any, arrays: Arrays) -> Any:
    """It consists of a lock for threads, and one for the processes that share a terminal."""
    if not (arrays.same_machine and lock.mp_lock):
        return type(lock), ()
    return _tqdm_lock, (type(lock), lock.mp_lock)


def _tqdm_lock(kind: Any, for_processes: object) -> Any:
    kind.mp_lock = for_processes
    return kind()


#: The latest copies of hidden generators that this process has received.
_generator_copies: deque[object] = deque(maxlen=16)


def is_hidden_generator(value: object) -> bool:
    """Whether `value` is the generator behind `random.random` or `numpy.random.rand`, or its copy.

    Cache keys leave its state out, and must do so in a task too.
    """
    homes = ("random", "_inst"), ("numpy.random.mtrand", "_rand")
    own = [getattr(sys.modules.get(module), name, None) for module, name in homes]
    return any(one is value for one in [*own, *_generator_copies])


def _reduce_generator(generator: object, _: Arrays) -> Any:
    if not is_hidden_generator(generator):
        return NotImplemented
    return _copy_of_hidden_generator, (pickle.dumps(generator),)


def _copy_of_hidden_generator(pickled: bytes) -> object:
    _generator_copies.append(copy := pickle.loads(pickled))
    return copy


def only_sets_tqdm_lock(initializer: object) -> bool:
    """Tasks on a cluster need no such lock, since only the program writes to its terminal."""
    function = getattr(initializer, "__func__", None)
    name = getattr(function, "__module__", None), getattr(function, "__qualname__", None)
    return name == ("tqdm.std", "tqdm.set_lock")


#: By the module and name of a class.
REDUCERS: dict[tuple[str, str], Callable[[Any, Arrays], Any]] = {
    ("loguru._logger", "Core"): _reduce_loguru_core,
    ("numpy.random.mtrand", "RandomState"): _reduce_generator,
    ("random", "Random"): _reduce_generator,
    ("tqdm.std", "TqdmDefaultWriteLock"): _reduce_tqdm_lock,
}
