#!/usr/bin/env python3
"""Runs many short programs on one cluster, and prints the resource usage of its daemons.

    bench/soak.py --programs 3000 -- target/release/allhands-bench wide-results --tasks 20 -- ...

Each program is one of the commands, and every fifth is killed. The cache and the history are small,
so that they reach their limits. Like `wide.py`, it needs root, and `ALLHANDS` may name the command.
"""

import argparse
import collections
import contextlib
import json
import random
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from wide import PROGRAM, Cluster, network

LIMITS = ["--cache-bytes=64MiB", "--history-bytes=2MiB"]
AT_ONCE = 3
REPORTS = 10


def run(
    cluster: Cluster, commands: list[list[str]], durations: dict[int, float], number: int
) -> int:
    """Runs one program, and returns its exit code. Records its duration in `durations`."""
    chance = random.Random(number)
    begun = time.monotonic()
    which = chance.randrange(len(commands))
    command = ["ip", "netns", "exec", PROGRAM, *commands[which]]
    with subprocess.Popen(command, env=cluster.env, stdout=subprocess.DEVNULL) as program:
        if number % 5 == 4:
            time.sleep(chance.uniform(0.2, 0.8) * durations.get(which, 0.1))
            program.kill()
        elif program.wait() == 0:
            durations[which] = time.monotonic() - begun
    return program.returncode


def resource_usage(pid: int, directory: Path) -> str:
    status = dict(line.split(":") for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    memory = int(status["RssAnon"].split()[0]) / 1024
    files = len(list(Path(f"/proc/{pid}/fd").iterdir()))
    disk = subprocess.run(["du", "-sm", directory], capture_output=True, text=True, check=False)
    return f"{memory:.1f} MiB, {files} files, {disk.stdout.split()[0]} MiB on disk"


def main() -> None:
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("--programs", type=int, default=3000)
    own, *commands = (part.split("\0") for part in "\0".join(sys.argv).split("\0--\0"))
    step = parser.parse_args(own[1:]).programs // REPORTS
    exits: collections.Counter[int] = collections.Counter()
    with (
        network(0),
        tempfile.TemporaryDirectory() as home,
        contextlib.ExitStack() as undo,
        ThreadPoolExecutor(AT_ONCE) as pool,
    ):
        cluster = Cluster(Path(home), undo, workers=2, slots=1, flags=LIMITS)
        one = partial(run, cluster, commands, {})
        for first in range(0, step * REPORTS, step):
            exits.update(pool.map(one, range(first, first + step)))
            daemons = {
                name: resource_usage(pid, Path(home, name)) for name, pid in cluster.pids.items()
            }
            print(json.dumps({"exits": exits, **daemons}), flush=True)
    sys.exit(bool(exits.keys() - {0, -9}))


if __name__ == "__main__":
    main()
