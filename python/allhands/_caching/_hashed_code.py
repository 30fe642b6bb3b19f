"""The code that cache keys cover for a function.

Keys can cover the bytecode of our public functions. One that has been rewritten is hashed as it was
released, so that stored results stay valid.
"""

import functools
from types import CodeType, FunctionType

#: Bytecode differs between versions of Python, so this is kept as source. It never runs.
_RELEASED_WAIT = """
def wait(executions, timeout, return_when):
    DOCSTRING
    conditions = futures.ALL_COMPLETED, futures.FIRST_COMPLETED, futures.FIRST_EXCEPTION
    if return_when not in conditions:
        raise ValueError(f"return_when must be one of {conditions}, not {return_when!r}")
    given, done = set(executions), set()
    with suppress(TimeoutError):
        for one in as_completed(given, timeout):
            done.add(one)
            if return_when == futures.FIRST_COMPLETED or (
                return_when == futures.FIRST_EXCEPTION and one.exception() is not None
            ):
                break
    done |= {one for one in given - done if one.done()}
    return Waited(done, given - done)
"""


def hashed_code(function: FunctionType) -> CodeType:
    code = function.__code__
    if code.co_name == "wait" and function.__globals__.get("__name__") == "allhands._execution":
        return _compile(_RELEASED_WAIT, function)
    return code


@functools.cache
def _compile(source: str, function: FunctionType) -> CodeType:
    source = source.replace("DOCSTRING", repr(function.__doc__ or ""))
    module = compile(source, function.__code__.co_filename, "exec")
    return next(one for one in module.co_consts if isinstance(one, CodeType))
