"""Tells the user, once for each function, why its stored results are passed over."""

import functools
import sys
from contextlib import suppress

from allhands import _native
from allhands._errors import ClusterError
from allhands._submit import _session, _warnings
from allhands._worker import _output

_ADVICE = "start the program again with ALLHANDS_RESUME=any-build"

_told_of_reads: set[str] = set()


def changed_text(subject: str, count: int | None, difference: str) -> str:
    results = {None: "results are", 1: "1 result is"}.get(count, f"{count} results are")
    return (
        f"{subject}: {results} computed again, since {difference} has changed. "
        f"If that makes no difference, {_ADVICE}"
    )


def released_text(subject: str, count: int) -> str:
    results = "1 result" if count == 1 else f"{count} results"
    return (
        f"{subject}: not using {results} of allhands 0.1.5 or older, which did not record all "
        f"the code. If that has not changed, {_ADVICE}"
    )


def count(namespace: str, name: str, version: int | None = None) -> int:
    """The number of a function's stored results, by default of all its versions."""
    with suppress(ClusterError):
        listed = _native.count_results(namespace, name)
        return sum(results for of, results in listed if version is None or of == f"{version:032x}")
    return 0


def tell_of_reads(name: str, change: str) -> None:
    """Say that a result is passed over, since something that its call has read is different."""
    if name in _told_of_reads:
        return
    _told_of_reads.add(name)

    if _session.entered is not None:
        _output.run_in_program(functools.partial(tell_of_reads, name, change))
        return
    with suppress(OSError, ValueError):
        print(f"allhands: {name}: results are computed again, since {change}", file=sys.stderr)


def tell(namespace: str, name: str, version: int | None, difference: str | None) -> None:
    """Say that the results of `version` are passed over. Old releases have no `difference`."""
    # Only the program can list the cache, and knows what the other tasks have reported.
    if _session.entered is not None:
        _output.run_in_program(functools.partial(tell, namespace, name, version, difference))
        return

    subject = f"passed over {namespace} {name}"
    if _session.current() is None or not _warnings.is_new(f"{subject} {difference is None}"):
        return

    results = 0 if version is None else count(namespace, name, version)
    if difference is not None:
        text = changed_text(name, results or None, difference)
    elif results:
        text = released_text(name, results)
    else:
        return

    with suppress(OSError, ValueError):
        print(f"allhands: {text}", file=sys.stderr)
