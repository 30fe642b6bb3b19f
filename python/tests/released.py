"""Values whose pickles name private modules. Run with a release, this prints `released.json`."""

import enum
import functools
import json
import sys

import allhands
from allhands._caching import _released_calls
from allhands._serialize import _pickling
from allhands._worker import _exceptions, _output


def stored():
    """Returns the kinds of value that cached results, detached jobs and users' pickles hold."""
    memory = allhands.Memory(namespace="released")
    side = enum.Enum("Side", "BUY", module="__main__")
    sys.modules["__main__"].Side = side
    try:
        values = {
            "view": memoryview(b"abc"),
            "enum of the script": side.BUY,
            "memoized": functools.cache(functools.partial(pow, 2)),
            "exception": _exceptions.dump(allhands.TaskTimeoutError("late")),
            "output": _output.Said(),
            "memory": memory,
            "cached function": memory.cache(pow),
            "task": allhands.task(pow, retries=allhands.Retries(3), cache=True),
        }
        return {name: _pickling.dumps(value) for name, value in values.items()}
    finally:
        del sys.modules["__main__"].Side


def keys():
    values = {
        "memory": allhands.Memory(namespace="released"),
        "cached function": allhands.Memory(namespace="released").cache(pow),
        "retries": allhands.Retries(3),
        "error": allhands.TaskError("failed"),
        "classes": [allhands.Parallel, allhands.Executor, _output.Said, _pickling.Pickler],
    }
    hashed = functools.partial(_released_calls.Key, abs, by_code=True, is_source_hashed=False)
    return {name: hashed({"x": value}).digest[:16] for name, value in values.items()}


if __name__ == "__main__":
    pickles = {name: data.hex() for name, data in stored().items()}
    print(json.dumps({"keys": keys(), "pickles": pickles}, indent=2))
