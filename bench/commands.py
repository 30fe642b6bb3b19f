"""Measures `allhands parallel` beside xargs and GNU parallel, for the page on performance.

    python bench/commands.py ALLHANDS [--commands 10000] [--rounds 3] [--no-peers]

Each runs `/bin/echo` for each number, two at a time. It needs psutil and GNU parallel.
"""

import argparse
import os
import signal
import statistics
import subprocess
import tempfile
import time
from collections import defaultdict

import psutil


def processor_seconds():
    """Of all that this process has started, whether it has ended or not, as a cluster has not."""
    this = psutil.Process()
    total = sum(this.cpu_times()[2:4])
    for process in this.children(recursive=True):
        try:
            total += sum(process.cpu_times()[:4])
        except psutil.NoSuchProcess:
            return processor_seconds()
    return total


def measure(command, count):
    """Returns the seconds, the processor's seconds, and the megabytes of the largest process."""
    numbers = [str(number) for number in range(count)]
    with tempfile.TemporaryFile("w+") as values, tempfile.TemporaryFile("w+") as printed:
        print(*numbers, sep="\n", file=values, flush=True)
        values.seek(0)
        used, start = processor_seconds(), time.monotonic()
        line = subprocess.Popen(command, stdin=values, stdout=printed)
        usage = os.wait4(line.pid, 0)[2]
        figures = time.monotonic() - start, processor_seconds() - used, usage.ru_maxrss / 1000
        printed.seek(0)
        assert sorted(printed.read().split()) == sorted(numbers), f"{command} has lost output"
    return figures


def measure_on_cluster(allhands, count):
    with tempfile.TemporaryDirectory() as home:
        flags = ["--workers", "2", "--slots", "1", "--apart", "--dir", f"{home}/c"]
        streams = {"stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
        with subprocess.Popen([allhands, "dev", *flags], **streams) as dev:
            try:
                dev.stdout.readline()
                return measure([allhands, "parallel", "--cluster", f"{home}/c", "/bin/echo"], count)
            finally:
                dev.send_signal(signal.SIGINT)


def main():
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("allhands", type=os.path.abspath)
    parser.add_argument("--commands", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--no-peers", action="store_true")
    options = parser.parse_args()
    allhands, count = options.allhands, options.commands
    os.environ["SHELL"] = "/bin/bash"
    lines = {"allhands": [allhands, "parallel", "--local", "-j2", "/bin/echo"]}
    if not options.no_peers:
        lines["xargs with bash"] = ["xargs", "-P2", "-I{}", "bash", "-c", "/bin/echo {}"]
        lines["GNU parallel"] = ["parallel", "-j2", "/bin/echo"]
    rounds = defaultdict(list)
    for _ in range(options.rounds):
        rounds["allhands on a cluster"].append(measure_on_cluster(allhands, count))
        for name, line in lines.items():
            rounds[name].append(measure(line, count))
    print(f"| {count:,} commands | seconds | of the processor | MB |\n| --- | --: | --: | --: |")
    for name, figures in rounds.items():
        medians = (f"{statistics.median(column):.1f}" for column in zip(*figures, strict=True))
        print("|", " | ".join([name, *medians]), "|")


if __name__ == "__main__":
    main()
