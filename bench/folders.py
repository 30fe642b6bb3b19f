#!/usr/bin/env python3
"""Measures jobs that read or write a shared folder, on workers that do not see it.

Each run has a new cluster, checks its results, and prints a line of JSON. Like `wide.py`, this
needs root, and `ALLHANDS` may name the command.
"""

import argparse
import json
import mmap
import os
import random
import select
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
import zlib
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from envelope import EXIT_SECONDS_MAX, SAMPLE_SECONDS, Meter, hiding, running
from wide import PROGRAM, Cluster, network

import allhands

Figures = dict[str, Any]

FILES_PER_DIRECTORY = 1000
FEW_FILES = 100
READ_PAIRS = 5

SLOW_SYNC = """
#include <sys/syscall.h>
#include <unistd.h>
#define SLOW(call) int call(int file) { usleep(MICROSECONDS); return syscall(SYS_##call, file); }
SLOW(fsync) SLOW(fdatasync) SLOW(syncfs)
"""


# The program and its tasks


def read_checksum(path: str) -> int:
    return zlib.crc32(Path(path).read_bytes())


def map_checksum(path: str) -> int:
    with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as contents:
        return zlib.crc32(contents)


def read_and_discard(path: str) -> None:
    buffer = bytearray(1 << 20)
    with open(path, "rb", buffering=0) as file:
        while file.readinto(buffer):
            pass


def write_checksum(size: int, path: str) -> int:
    contents = os.urandom(size)
    Path(path).write_bytes(contents)
    return zlib.crc32(contents)


def visit(checksum: Callable[[str], int], path: str, seconds: float) -> tuple[float, int, int]:
    begun = time.monotonic()
    time.sleep(seconds)
    return begun, os.getpid(), checksum(path)


def compare_with_local_copy(path: str) -> dict[str, float]:
    """For each way of reading `path` again, its time divided by that for a worker's own file."""

    def seconds(read: Callable[[str], object], path: str) -> float:
        begun = time.monotonic()
        read(path)
        return time.monotonic() - begun

    def ratio(read: Callable[[str], object]) -> float:
        pairs = (seconds(read, path) / seconds(read, local) for _ in range(READ_PAIRS))
        return round(statistics.median(pairs), 2)

    with tempfile.TemporaryDirectory() as directory:
        local = shutil.copyfile(path, f"{directory}/local")
        return {"map": ratio(map_checksum), "read": ratio(read_and_discard)}


def program() -> None:
    """Run the job that standard input describes, and stay connected until it has been measured."""
    job = json.loads(input())
    checksum: Callable[[str], int] = map_checksum if job["maps"] else read_checksum
    if job["written_bytes"]:
        checksum = partial(write_checksum, job["written_bytes"])
    begun, cpu = time.monotonic(), time.process_time()
    allhands.init(**{job["option"]: ["."]})
    calls = (allhands.delayed(visit)(checksum, path, job["seconds"]) for path in job["paths"])
    starts, pids, checksums = zip(*allhands.Parallel()(calls), strict=True)
    seconds = time.monotonic() - begun
    figures = {
        "checksums": checksums,
        "cpu": round(time.process_time() - cpu, 2),
        "seconds": round(seconds, 2),
        "first_task_seconds": round(min(starts) - begun, 2),
        "first_task_fraction": round((min(starts) - begun) / seconds, 3),
        "reading_processes": len(set(pids)),
    }
    if job["maps"]:
        figures["second_read_to_local"] = allhands.task(compare_with_local_copy)(job["paths"][0])
    print(json.dumps(figures), flush=True)
    sys.stdin.read()


# Measuring


def fill(folder: Path, count: int, size: int) -> dict[str, int]:
    """Write files that cannot be compressed. Return their checksums, sorted by path."""
    checksums = {}
    for n in range(count):
        path, contents = f"{n // FILES_PER_DIRECTORY:04}/{n:07}.bin", os.urandom(size)
        if n % FILES_PER_DIRECTORY == 0:
            (folder / path).parent.mkdir()
        (folder / path).write_bytes(contents)
        checksums[path] = zlib.crc32(contents)
    return checksums


def build_slow_sync(directory: Path, milliseconds: int) -> str:
    """Build a library that delays each sync of the process which preloads it."""
    library = str(directory / "slow_sync.so")
    command = ["cc", "-shared", "-fPIC", f"-DMICROSECONDS={milliseconds * 1000}", "-xc", "-"]
    subprocess.run([*command, "-o", library], input=SLOW_SYNC, text=True, check=True)
    return library


def traffic(cluster: Cluster) -> tuple[int, int]:
    """The bytes that the daemons have received from the program, and from anyone."""
    lines = Path(f"/proc/{cluster.pids['coordinator-1']}/net/dev").read_text().splitlines()
    received = {device: int(count) for device, count, *_ in map(str.split, lines[2:])}
    return sum(received.values()) - received["lo:"], sum(received.values())


@dataclass
class Bench:
    options: argparse.Namespace
    folder: Path
    checksums: dict[str, int]

    def start_cluster(self, undo: ExitStack, copies: bool) -> Cluster:
        flags = ["--apart", "--copy-files"] if copies else ["--apart"]
        if self.options.store_bytes:
            flags.append(f"--store-bytes={self.options.store_bytes}")
        home = Path(undo.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        hide = hiding(self.folder)
        return Cluster(home, undo, self.options.workers, 1, worker_flags=flags, wrapper=hide)

    def run_program(self, cluster: Cluster, job: dict[str, Any]) -> Figures:
        pids = cluster.pids.items()
        roles = ("coordinator", "worker")
        meter = Meter({role: [pid for name, pid in pids if role in name] for role in roles})
        command = ["ip", "netns", "exec", PROGRAM, sys.executable, __file__, "program"]
        env = cluster.env | {"TMPDIR": str(cluster.home), "ALLHANDS_CACHE": str(cluster.home)}
        if self.options.sync_ms:
            env["LD_PRELOAD"] = build_slow_sync(cluster.home, self.options.sync_ms)
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with running(command, cwd=self.folder, env=env, text=True, **pipes) as process:
            print(json.dumps(job), file=process.stdin, flush=True)
            deadline = time.monotonic() + self.options.seconds
            while not select.select([process.stdout], [], [], SAMPLE_SECONDS)[0]:
                meter.sample()
                if time.monotonic() > deadline:
                    sys.exit(f"the job has not ended in {self.options.seconds} s")
            meter.sample()
            printed, _ = process.communicate(timeout=EXIT_SECONDS_MAX)
        if process.returncode:
            sys.exit(f"the program ended with {process.returncode}")
        figures: Figures = json.loads(printed)
        return figures | {"cpu": {"program": figures["cpu"]} | meter.figures()["cpu"]}

    def measure(
        self, paths: list[str], *, maps: bool = False, copies: bool = False, writes: bool = False
    ) -> Figures:
        """Run one task for each of `paths`, on a new cluster."""
        options = self.options
        # The fastest way to copy is `files`, since a shared copy is listed after each task.
        option = "files" if copies else options.option
        copies |= options.copy_files
        job = {"paths": paths, "maps": maps, "option": option, "seconds": options.sleep}
        job["written_bytes"] = options.bytes if writes else 0
        with ExitStack() as undo:
            cluster = self.start_cluster(undo, copies)
            before = traffic(cluster)
            figures = self.run_program(cluster, job)
            after = traffic(cluster)
        if writes:
            self.checksums = {path: read_checksum(str(self.folder / path)) for path in paths}
        if figures.pop("checksums") != [self.checksums[path] for path in paths]:
            sys.exit("a file has the wrong contents")
        for name, old, new in zip(("sent", "travelled"), before, after, strict=True):
            figures[f"{name}_copies"] = round((new - old) / (options.count * options.bytes), 4)
        return {"copy_files": copies} | figures

    def report(self, figures: Figures, **labels: object) -> None:
        sizes = {name: getattr(self.options, name) for name in ("job", "count", "bytes")}
        print(json.dumps(sizes | labels | figures), flush=True)

    def orders(self, count: int) -> dict[str, list[str]]:
        sample = random.Random(0).sample(list(self.checksums), count)
        return {"sorted": sorted(sample), "random": sample}


# The jobs


def spread(bench: Bench) -> None:
    """Each task reads one file of a folder that is larger than the workers' stores."""
    bench.report(bench.measure(list(bench.checksums)))


def mapped(bench: Bench) -> None:
    """All tasks map one large file."""
    bench.report(bench.measure(list(bench.checksums) * 2 * bench.options.workers, maps=True))


def few(bench: Bench) -> None:
    """Tasks read a hundred of many files."""
    adjacent = list(bench.checksums)[:FEW_FILES]
    for order, paths in (bench.orders(len(adjacent)) | {"adjacent": adjacent}).items():
        bench.report(bench.measure(paths), order=order)


def far(bench: Bench) -> None:
    """Distant workers read many small files, with and without copying them first."""
    for order, paths in bench.orders(bench.options.count).items():
        copied = bench.measure(paths, copies=True)
        bench.report(copied, order=order)
        mounted = bench.measure(paths)
        ratio = round(mounted["seconds"] / copied["seconds"], 2)
        bench.report(mounted, order=order, time_to_copying=ratio)


def added(bench: Bench) -> None:
    """Each task writes one new file."""
    for path in bench.checksums:
        (bench.folder / path).unlink()
    replaced(bench)


def replaced(bench: Bench) -> None:
    """Each task replaces one file, whose original is kept."""
    bench.report(bench.measure(list(bench.checksums), writes=True))


DEFAULTS = {
    spread: {"count": 200, "bytes": 10**7, "workers": 4, "store_bytes": 300 * 10**6},
    mapped: {"count": 1, "bytes": 500 * 10**6, "workers": 8},
    few: {"count": 100_000, "bytes": 10_000},
    far: {"count": 10_000, "bytes": 10_000, "round_trip_ms": 40},
    added: {"count": 20_000, "bytes": 100},
    replaced: {"count": 2000, "bytes": 100_000},
}


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    jobs = parser.add_subparsers(dest="job", required=True)
    for run, defaults in DEFAULTS.items():
        job = jobs.add_parser(run.__name__, help=run.__doc__)
        job.add_argument("--count", type=int, help="of files [%(default)s]")
        job.add_argument("--bytes", type=int, help="of each file [%(default)s]")
        job.add_argument("--workers", type=int, default=2, help="of one slot [%(default)s]")
        job.add_argument("--store-bytes", type=int, help="of each worker [%(default)s]")
        job.add_argument("--round-trip-ms", type=int, default=0)
        job.add_argument("--sync-ms", type=int, default=0, help="delay the program's syncs")
        job.add_argument("--sleep", type=float, default=0, help="seconds in each task")
        job.add_argument("--copy-files", action="store_true", help="pass this flag to the workers")
        job.add_argument(
            "--option", choices=["share", "files", "outputs"], default="share", help="of `init`"
        )
        job.add_argument("--seconds", type=int, default=600, help="give a run up after so long")
        job.set_defaults(run=run, **defaults)
    return parser.parse_args()


def main() -> None:
    options = parse_options()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with network(options.round_trip_ms), tempfile.TemporaryDirectory() as directory:
        folder = Path(directory)
        options.run(Bench(options, folder, fill(folder, options.count, options.bytes)))


if __name__ == "__main__":
    if sys.argv[1:] == ["program"]:
        program()
    else:
        main()
