"""Runs the programs of `measure.py` with two releases in turn, and names what has become slower.

    python bench/everyday/releases.py OLD NEW [NAME ...]

OLD and NEW are the `bin` folders of two virtual environments. Each has an optimised wheel, the
packages that the programs import, and `everyday` of `bench/loops`. It needs root.
"""

import argparse
import contextlib
import sys
import tempfile
from pathlib import Path

from measure import Way, compare, dev_cluster, variables
from programs import PROGRAMS, Program

RATIO_MAX = 1.2

#: One run varies by about that much. So a program that seems slower gets many more rounds, and only
#: those count.
FIRST_ROUNDS = 3
SECOND_ROUNDS = 11


def way(program: Program, own: dict[str, str]) -> Way:
    # Release 0.1.5 shares no folder unless it is told to.
    is_shared = program.has_files and "ALLHANDS_CLUSTER" in own
    return Way(program.ours, own | ({"ALLHANDS_SHARE": "."} if is_shared else {}))


def ratio(program: Program, ways: dict[str, Way], parent: Path) -> float:
    # The median leaves out the first round, which sends the environment.
    seconds = compare(program, 1, ways, FIRST_ROUNDS, parent)
    if seconds["new"] > RATIO_MAX * seconds["old"]:
        seconds = compare(program, 1, ways, SECOND_ROUNDS, parent)
    return seconds["new"] / seconds["old"]


def main() -> None:
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("old", type=Path)
    parser.add_argument("new", type=Path)
    parser.add_argument("names", nargs="*")
    options = parser.parse_args()

    slower = []
    with contextlib.ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (user := home / "user").mkdir()

        alone, on_cluster = {}, {}
        for release in "old", "new":
            commands = getattr(options, release).absolute()
            own = variables(commands, commands / "everyday", home / release)
            cluster = stack.enter_context(dev_cluster(commands, home / f"{release}-cluster", user))
            alone[release] = own
            on_cluster[release] = own | {"ALLHANDS_CLUSTER": str(cluster)}

        for program in PROGRAMS:
            if options.names and program.name not in options.names:
                continue
            places = {} if program.needs_cluster else {"without a cluster": alone}
            for place, releases in (places | {"on a cluster": on_cluster}).items():
                ways = {release: way(program, own) for release, own in releases.items()}
                found = ratio(program, ways, user)
                line = f"{program.name}, {place}: {found:.2f} times the old release's time"
                print(line, flush=True)
                if found > RATIO_MAX:
                    slower.append(line)

    if slower:
        sys.exit("\n".join(["These have become a fifth slower:", *slower]))


if __name__ == "__main__":
    main()
