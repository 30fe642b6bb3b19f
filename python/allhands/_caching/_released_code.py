"""The digests by which the keys of releases up to 0.1.5 cover the code of a function.

A key covers one of our own functions, such as `put`, if the user's function has imported it. Those
count by name alone, so rewriting one loses no stored result. Releases up to 0.1.3 hashed their
code, so the names that they had stand for the digests in `released_digests.txt`.
"""

import functools
import sys
from pathlib import Path
from types import FunctionType

from allhands._shipping._bytecode import bytecode_digest, code_metadata_digest


def code_digests(function: FunctionType) -> tuple[str, str]:
    """Return the digests of a function's bytecode, and of what that leaves out."""
    code = function.__code__
    if str(function.__globals__.get("__name__")).startswith("allhands."):
        return _released().get(code.co_qualname, (code.co_qualname, ""))
    return bytecode_digest(code), code_metadata_digest(code)


@functools.cache
def _released() -> dict[str, tuple[str, str]]:
    lines = Path(__file__).with_name("released_digests.txt").read_text().splitlines()
    rows = [line.split() for line in lines if not line.startswith("#")]
    return {
        name: (bytecode, metadata)
        for since, name, bytecode, metadata in rows
        if tuple(map(int, since.split("."))) <= sys.version_info[:3]
    }
