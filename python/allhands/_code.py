"""Digests of a function's bytecode, independent of its position in the file."""

import functools
import hashlib
import inspect
from types import CodeType


@functools.lru_cache(maxsize=1024)
def code_text(code: CodeType) -> str:
    """Hash the instructions. Released cache keys contain this digest, so it must not change."""

    def text(constant: object) -> str:
        if isinstance(constant, frozenset):
            return repr(sorted(map(repr, constant)))
        return code_text(constant) if isinstance(constant, CodeType) else repr(constant)

    parts = code.co_code, code.co_names, code.co_varnames, list(map(text, code.co_consts))
    return hashlib.sha256(repr(parts).encode()).hexdigest()


@functools.lru_cache(maxsize=1024)
def code_frame(code: CodeType) -> str:
    """Hash what `code_text` omits: the exception table, flags and kinds of parameters."""
    parts = (
        code.co_exceptiontable,
        (code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount),
        code.co_flags & ~inspect.CO_NESTED,
        (code.co_freevars, code.co_cellvars),
        [code_frame(one) for one in code.co_consts if isinstance(one, CodeType)],
    )
    return hashlib.sha256(repr(parts).encode()).hexdigest()
