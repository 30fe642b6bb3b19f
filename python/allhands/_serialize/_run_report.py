"""Puts a call's duration and log records in front of its pickled result.

They differ in every run, so the cluster skips them when it compares a recomputed result with a
lost one. The report consists of pickle instructions without effect, so any reader may ignore it.
"""

import pickle
import struct
from typing import Any

from allhands._serialize._pickling import dumps

#: It ends with `RUN_REPORT_MARKER` of common/src/value_digest.rs.
_PREFIX = pickle.SHORT_BINBYTES + b"\x0c\x93allhands\xf1\x07\xc4" + pickle.BINBYTES
_SUFFIX = pickle.POP * 2

#: The prefix, the length of what follows up to the suffix, and the duration.
_HEADER = struct.Struct(f"<{len(_PREFIX)}sId")
_DURATION_BYTES = 8


def pack(seconds: float, captured: object) -> bytes:
    records = b"" if captured is None else dumps(captured)
    return _HEADER.pack(_PREFIX, _DURATION_BYTES + len(records), seconds) + records + _SUFFIX


def unpack(result: bytes) -> tuple[float, Any]:
    """Return what was given to `pack`, or `(0.0, None)` if the result has no report."""
    if result[: len(_PREFIX)] != _PREFIX:
        return 0.0, None
    _, length, seconds = _HEADER.unpack_from(result)
    records = result[_HEADER.size : _HEADER.size + length - _DURATION_BYTES]
    return seconds, pickle.loads(records) if records else None
