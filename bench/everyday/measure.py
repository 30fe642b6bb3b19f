"""Runs whole programs with allhands and with the tool that it replaces, and prints the ratios.

    python bench/everyday/measure.py --rust target/release/everyday [NAME ...]

It needs root, GNU parallel, an optimised wheel and `bench/requirements.txt`. The cluster has one
coordinator and two workers of one slot, which do not see the program's folder.
"""

import argparse
import contextlib
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from programs import PROGRAMS, Program


class Way(NamedTuple):
    """One way to run a program."""

    line: str
    variables: dict[str, str]


@contextlib.contextmanager
def dev_cluster(commands: Path, home: Path, hidden: Path) -> Iterator[Path]:
    """Starts a cluster of the allhands in `commands`, to which the folder `hidden` looks empty."""
    hide = 'mount -t tmpfs none "$0" && exec "$@"'
    flags = ["dev", "--coordinators", "1", "--workers", "2", "--slots", "1", "--apart", "--dir"]
    line = ["unshare", "-m", "sh", "-c", hide, hidden, commands / "allhands", *flags, home]
    with subprocess.Popen(line, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as dev:
        try:
            next(line for line in dev.stdout or () if line.startswith(b"export"))
            yield home
        finally:
            dev.send_signal(signal.SIGINT)


def variables(commands: Path, rust: Path | None, home: Path) -> dict[str, str]:
    """Has a program use the installation in `commands`, and keep its state in `home`."""
    return {
        "PATH": f"{commands}:{os.environ['PATH']}",
        "RUST": str(rust),
        "ALLHANDS_CACHE": f"{home}/cache",
        "XDG_STATE_HOME": f"{home}/state",
    }


def run(way: Way, folder: Path, size: int) -> tuple[float, list[bytes]]:
    """Returns the seconds, and the printed lines in sorted order."""
    shutil.rmtree(folder / "out", ignore_errors=True)
    (folder / "out").mkdir()

    environment = os.environ | way.variables | {"SIZE": str(size)}
    begun = time.perf_counter()
    ended = subprocess.run(
        ["sh", "-c", way.line],
        cwd=folder,
        env=environment,
        stdin=subprocess.DEVNULL,
        capture_output=True,
    )
    seconds = time.perf_counter() - begun

    if ended.returncode:
        sys.exit(f"`{way.line}` has failed in {folder.name}:\n{ended.stderr.decode()[-2000:]}")
    return seconds, sorted(ended.stdout.splitlines())


def compare(
    program: Program, size: int, ways: dict[str, Way], rounds: int, parent: Path
) -> dict[str, float]:
    """Returns the median seconds of each way. They take turns, and must all print the same."""
    folder = parent / f"{program.name}-{size}"
    folder.mkdir()
    program.prepare(folder, size)

    times = defaultdict(list)
    for _ in range(rounds):
        outputs = []
        for name, way in ways.items():
            seconds, output = run(way, folder, size)
            times[name].append(seconds)
            outputs.append(output)
        if outputs.count(outputs[0]) != len(outputs):
            sys.exit(f"{program.name} prints different results")

    shutil.rmtree(folder)
    return {name: statistics.median(seconds) for name, seconds in times.items()}


def main() -> None:
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("names", nargs="*")
    parser.add_argument("--rust", type=os.path.abspath, help="without it, Rust is left out")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--size", type=int, action="append", help="by default 1 and 10")
    options = parser.parse_args()

    programs = [one for one in PROGRAMS if not options.names or one.name in options.names]
    programs = [one for one in programs if options.rust or one.kind != "Rust"]
    commands = Path(sys.executable).parent
    ratios = defaultdict(list)

    print("| program | size | the replaced tool, seconds | no cluster | a cluster |")
    print("| --- | --: | --: | --: | --: |")
    with contextlib.ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (user := home / "user").mkdir()
        cluster = stack.enter_context(dev_cluster(commands, home / "cluster", user))
        alone = variables(commands, options.rust, home)

        for program in programs:
            ways = {
                "theirs": Way(program.theirs, alone),
                "no cluster": Way(program.ours, alone),
                "a cluster": Way(program.ours, alone | {"ALLHANDS_CLUSTER": str(cluster)}),
            }
            if program.needs_cluster:
                del ways["no cluster"]

            # This round sends the environment, and warms the disk.
            compare(program, 1, ways, 1, user)

            for size in options.size or (1, 10):
                seconds = compare(program, size, ways, options.rounds, user)
                theirs = seconds.pop("theirs")
                cells = {"no cluster": ""}
                for name, ours in seconds.items():
                    ratios[program.kind, name].append(ours / theirs)
                    cells[name] = f"{ours / theirs:.2f}"
                row = [program.name, str(size), f"{theirs:.2f}", *cells.values()]
                print("|", " | ".join(row), "|", flush=True)

    print()
    for (kind, way), found in ratios.items():
        mean = statistics.geometric_mean(found)
        print(f"{kind}, {way}: a geometric mean of {mean:.2f}, and at most {max(found):.2f}")


if __name__ == "__main__":
    main()
