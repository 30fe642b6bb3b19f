"""Digests of a function's bytecode, independent of its position in the file."""

import functools
import hashlib
import inspect
from types import CodeType


@functools.lru_cache(maxsize=1024)
def bytecode_digest(code: CodeType) -> str:
    """Hash a function's bytecode. Changing this hash would invalidate users' cached results."""

    def text(constant: object) -> str:
        if isinstance(constant, frozenset):
            return repr(sorted(map(repr, constant)))
        return bytecode_digest(constant) if isinstance(constant, CodeType) else repr(constant)

    parts = code.co_code, code.co_names, code.co_varnames, list(map(text, code.co_consts))
    return hashlib.sha256(repr(parts).encode()).hexdigest()


@functools.lru_cache(maxsize=1024)
def code_metadata_digest(code: CodeType) -> str:
    """Hash the exception table, flags and parameter kinds, which `bytecode_digest` omits."""
    parts = (
        code.co_exceptiontable,
        (code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount),
        code.co_flags & ~inspect.CO_NESTED,
        (code.co_freevars, code.co_cellvars),
        [code_metadata_digest(one) for one in code.co_consts if isinstance(one, CodeType)],
    )
    return hashlib.sha256(repr(parts).encode()).hexdigest()
