#!/usr/bin/env python3
"""Runs pipelines on workers that keep being killed and replaced, with allhands and with Dask.

    bench/spot.py --bytes 100000 --at-once 2

A line of JSON for each system says how many results were not right, and how long the job took.
README.md has the method. `ALLHANDS` may name the command.
"""

import argparse
import contextlib
import itertools
import json
import logging
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

PIPELINES = 48
WORKERS = 4
SLOTS = 2
FAULTS = 4
STAGE_SECONDS = 1
REPLACEMENT_SECONDS = 1
TIMEOUT_SECONDS = 200


class Cluster(NamedTuple):
    #: Calls a function once the futures among its arguments have ended.
    submit: Callable[..., Any]
    #: Kills the workers with these numbers, and has new ones started.
    replace: Callable[[list[int]], None]


def value(part: Any) -> Any:
    """A task of allhands gets a handle, and one of Dask the value."""
    return part.result() if hasattr(part, "result") else part


def load(number: int, size: int) -> Any:
    time.sleep(STAGE_SECONDS)
    return np.full(size // 8, number)


def double(part: Any) -> Any:
    time.sleep(STAGE_SECONDS)
    return value(part) * 2


def join(one: Any, other: Any) -> int:
    time.sleep(STAGE_SECONDS)
    return int(value(one).max() + value(other).max())


@contextlib.contextmanager
def on_allhands() -> Iterator[Cluster]:
    import allhands

    command = os.environ.get("ALLHANDS") or Path(sys.executable).with_name("allhands")
    flags = f"dev --coordinators 1 --workers {WORKERS} --slots {SLOTS} --apart --dir".split()
    with contextlib.ExitStack() as stack:
        home = stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True))
        directory = Path(home, "cluster")
        dev = subprocess.Popen([command, *flags, directory], stdout=subprocess.PIPE)
        stack.enter_context(dev)
        stack.callback(dev.terminate)
        next(line for line in dev.stdout or () if line.startswith(b"export"))
        os.environ["ALLHANDS_CLUSTER"] = str(directory)
        workers = json.loads((directory / "processes.json").read_text())["processes"][1:]

        def replace(numbers: list[int]) -> None:
            victims = [workers[number] for number in numbers]
            for worker in victims:
                os.kill(worker["pid"], signal.SIGKILL)
            time.sleep(REPLACEMENT_SECONDS)
            for worker in victims:
                shutil.rmtree(directory / "data" / worker["name"], ignore_errors=True)
                successor = subprocess.Popen(worker["command"], stderr=subprocess.DEVNULL)
                stack.enter_context(successor)
                stack.callback(successor.kill)
                worker["pid"] = successor.pid

        stages: list[Callable[..., Any]] = [load, double, join]
        tasks = {stage: allhands.task(stage, wait=True) for stage in stages}
        try:
            yield Cluster(lambda stage, *args: tasks[stage].submit(*args), replace)
        finally:
            allhands.shutdown()


@contextlib.contextmanager
def on_dask() -> Iterator[Cluster]:
    from distributed import Client

    with Client(
        n_workers=WORKERS,
        threads_per_worker=SLOTS,
        host="127.0.0.1",
        dashboard_address=None,
        silence_logs=logging.CRITICAL,
    ) as client:

        def replace(numbers: list[int]) -> None:
            # Each worker's nanny starts its successor.
            for number in numbers:
                os.kill(client.cluster.workers[number].pid, signal.SIGKILL)

        yield Cluster(client.submit, replace)


SYSTEMS = {"allhands": on_allhands, "dask": on_dask}


def reclaim(on: Cluster, at_once: int, every: float, done: threading.Event) -> None:
    turns = itertools.cycle(range(WORKERS))
    for _ in range(FAULTS):
        if done.wait(every):
            return
        on.replace(list(itertools.islice(turns, at_once)))


def submit_pipelines(on: Cluster, size: int) -> list[Any]:
    """Returns the futures of the last stage, and drops the others."""
    parts = [on.submit(double, on.submit(load, n, size)) for n in range(PIPELINES)]
    return [on.submit(join, parts[n], parts[-1 - n]) for n in range(PIPELINES)]


def is_right(future: Any, deadline: float) -> bool:
    try:
        return bool(future.result(max(deadline - time.monotonic(), 0.1)) == 2 * (PIPELINES - 1))
    except Exception as error:
        print(repr(error), file=sys.stderr)
        return False


def measure(on: Cluster, size: int, at_once: int, every: float) -> dict[str, float]:
    done = threading.Event()
    begun = time.monotonic()
    with ThreadPoolExecutor() as pool:
        reclaiming = pool.submit(reclaim, on, at_once, every, done)
        try:
            ends = submit_pipelines(on, size)
            failed = sum(not is_right(end, begun + TIMEOUT_SECONDS) for end in ends)
            seconds = time.monotonic() - begun
        finally:
            done.set()
        reclaiming.result()
    return {"failed": failed, "seconds": round(seconds, 1)}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("systems", nargs="*", default=list(SYSTEMS), help=" or ".join(SYSTEMS))
    parser.add_argument("--bytes", type=int, default=2_000_000, help="the size of each value")
    parser.add_argument("--at-once", type=int, default=1, help="how many workers a fault kills")
    parser.add_argument("--every", type=float, default=8, help="the seconds between faults")
    args = parser.parse_args()
    for system in args.systems:
        with SYSTEMS[system]() as cluster:
            figures = measure(cluster, args.bytes, args.at_once, args.every)
            print(json.dumps({"system": system, **figures}), flush=True)


if __name__ == "__main__":
    main()
