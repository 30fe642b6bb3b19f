"""Parses sizes and durations."""

from datetime import timedelta


def size_in_bytes(size: int | str | None) -> int | None:
    if not isinstance(size, str):
        return None if size is None else int(size)
    # joblib's "2G" is 2 GiB.
    short = size.removesuffix("iB").removesuffix("B")
    base = 1000 if size == f"{short}B" else 1024
    try:
        return int(float(short[:-1]) * base ** ("KMGT".index(short[-1]) + 1))
    except (IndexError, ValueError):
        raise ValueError(
            f"invalid size {size!r}: expected a value like '500K', '10M' or '2G'"
        ) from None


def seconds(name: str, time: float | timedelta) -> float:
    number = time.total_seconds() if isinstance(time, timedelta) else float(time)
    if not number >= 0:
        raise ValueError(f"{name} must be at least 0, not {time!r}")
    return number
