#!/usr/bin/env python3
"""Runs commands on a cluster with many workers or high latency, in network namespaces. Needs root.

    bench/wide.py --workers 128 --slots 2 -- target/release/allhands-bench wide-naps
    bench/wide.py --round-trip-ms 60 -- target/release/allhands-bench wide-results -- COMMAND ...

The commands run one after the other, on a machine of their own. After each, a line of JSON has
its last lines, its time, and the leader's processor time and written bytes. `ALLHANDS` names the
command `allhands`, if it is not on the path.
"""

import argparse
import collections
import contextlib
import fcntl
import json
import os
import select
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

ALLHANDS = os.environ.get("ALLHANDS", "allhands")
PROGRAM = f"wide{os.getpid()}-program"
CLUSTER = f"wide{os.getpid()}-cluster"
HOSTS = {PROGRAM: "10.78.0.2", CLUSTER: "10.78.0.1"}
TUNSETIFF = 0x400454CA
IFF_TUN_WITHOUT_HEADER = 0x1001


def ip(line: str) -> None:
    subprocess.run(["ip", *line.split()], check=True)


def delay(ends: list[int], seconds: float) -> None:
    """Forwards packets between two tun devices, with a delay of `seconds`."""
    held: collections.deque[tuple[float, int, bytes]] = collections.deque()
    while True:
        timeout = max(held[0][0] - time.monotonic(), 0) if held else None
        for end in select.select(ends, [], [], timeout)[0]:
            with contextlib.suppress(BlockingIOError):
                for _ in range(64):
                    held.append(
                        (time.monotonic() + seconds, ends[end == ends[0]], os.read(end, 65536))
                    )
        while held and held[0][0] <= time.monotonic():
            _, end, packet = held.popleft()
            os.write(end, packet)


def tun(space: str, other: str) -> int:
    end = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    name = f"wide{os.getpid()}"
    fcntl.ioctl(end, TUNSETIFF, struct.pack("16sH", name.encode(), IFF_TUN_WITHOUT_HEADER))
    ip(f"link set {name} netns {space}")
    ip(f"-n {space} addr add {HOSTS[space]} peer {HOSTS[other]} dev {name}")
    ip(f"-n {space} link set {name} up txqueuelen 10000")
    return end


@contextlib.contextmanager
def network(round_trip_ms: int) -> Iterator[None]:
    with contextlib.ExitStack() as undo:
        for space in HOSTS:
            ip(f"netns add {space}")
            undo.callback(ip, f"netns del {space}")
            ip(f"-n {space} link set lo up mtu 1500")
        if round_trip_ms:
            ends = [tun(PROGRAM, CLUSTER), tun(CLUSTER, PROGRAM)]
            if not (line := os.fork()):
                try:
                    delay(ends, round_trip_ms / 2000)
                finally:
                    os._exit(1)
            undo.callback(os.kill, line, 9)
        else:
            ip(f"-n {PROGRAM} link add eth0 type veth peer name eth0 netns {CLUSTER}")
            for space, host in HOSTS.items():
                ip(f"-n {space} addr add {host}/24 dev eth0")
                ip(f"-n {space} link set eth0 up")
        yield


class Cluster:
    """Three coordinators, which get `flags`, and the workers, which get `worker_flags`.

    Each daemon runs under the command `wrapper`, and is killed on exit.
    """

    def __init__(
        self,
        home: Path,
        undo: contextlib.ExitStack,
        workers: int,
        slots: int,
        flags: Sequence[str] = (),
        *,
        worker_flags: Sequence[str] = (),
        wrapper: Sequence[str] = (),
    ) -> None:
        self.wrapper = wrapper
        self.home = home
        self.undo = undo
        self.pids: dict[str, int] = {}
        self.env = dict(os.environ, ALLHANDS_CLUSTER=f"{home}/c")
        places = {n: f"{HOSTS[CLUSTER]}:{7090 + 10 * n}" for n in (1, 2, 3)}
        at = ",".join(places.values())
        members = ",".join(f"{n}={place}" for n, place in places.items())
        subprocess.run(
            [ALLHANDS, "init", home / "c", "--at", at, f"--workers={workers}"],
            check=True,
            capture_output=True,
        )
        for n, place in places.items():
            own = [f"--id={n}", f"--listen={place}", f"--members={members}"]
            self.start(f"coordinator-{n}", "coordinator", *own, *flags)
        for n in range(1, workers + 1):
            own = [f"--coordinators={at}", f"--slots={slots}", f"--name=w{n}"]
            self.start(f"worker-{n}", "worker", *own, *worker_flags)
        until = time.monotonic() + 120
        while not self.is_ready(workers):
            if time.monotonic() > until:
                sys.exit("the workers have not joined in two minutes")
            time.sleep(0.3)

    def start(self, name: str, *arguments: str) -> None:
        # Without a common temporary directory, the daemons share no files.
        temporary = self.home / f"tmp-{name}"
        temporary.mkdir()
        command = [
            *self.wrapper,
            ALLHANDS,
            *arguments,
            f"--identity={self.home}/c/{name}",
            f"--dir={self.home}/{name}",
        ]
        env = dict(os.environ, TMPDIR=str(temporary))
        quiet = subprocess.DEVNULL
        daemon = subprocess.Popen(
            ["ip", "netns", "exec", CLUSTER, *command], stdout=quiet, stderr=quiet, env=env
        )
        self.undo.callback(daemon.wait)
        self.undo.callback(daemon.kill)
        self.pids[name] = daemon.pid

    def status(self) -> Any:
        command = ["ip", "netns", "exec", CLUSTER, ALLHANDS, "status", "--json"]
        said = subprocess.run(command, env=self.env, capture_output=True, text=True, check=False)
        return json.loads(said.stdout) if said.returncode == 0 else {}

    def is_ready(self, workers: int) -> bool:
        status = self.status()
        ready = sum(worker["state"] == "ready" for worker in status.get("workers", []))
        return ready == workers and bool(status.get("protocol"))

    def run(self, command: list[str]) -> bool:
        before = self.status()
        leader = self.pids[f"coordinator-{before['leader']}"]
        seconds, written = cpu_and_disk_usage(leader)
        begun = time.monotonic()
        ran = subprocess.run(
            ["ip", "netns", "exec", PROGRAM, *command],
            env=self.env,
            stdout=subprocess.PIPE,
            text=True,
            check=False,
        )
        line = {
            "command": " ".join(map(os.path.basename, command)),
            "exit": ran.returncode,
            "printed": ran.stdout.splitlines()[-5:],
            "seconds": round(time.monotonic() - begun, 2),
            "leader_cpu_s": round(cpu_and_disk_usage(leader)[0] - seconds, 2),
            "leader_wrote_mb": round((cpu_and_disk_usage(leader)[1] - written) / 1e6),
            "same_term": self.status().get("term") == before["term"],
        }
        print(json.dumps(line), flush=True)
        return ran.returncode == 0


def cpu_and_disk_usage(pid: int) -> tuple[float, int]:
    """A process's CPU time in seconds, and the bytes that it has written to disk."""
    ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    counts = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    return (int(ticks[11]) + int(ticks[12])) / os.sysconf("SC_CLK_TCK"), int(counts["write_bytes"])


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    for name, default in (("workers", 2), ("slots", 1), ("round-trip-ms", 0)):
        parser.add_argument(f"--{name}", type=int, default=default)
    own, *commands = (part.split("\0") for part in "\0".join(sys.argv).split("\0--\0"))
    options = parser.parse_args(own[1:])
    with (
        network(options.round_trip_ms),
        tempfile.TemporaryDirectory() as home,
        contextlib.ExitStack() as undo,
    ):
        cluster = Cluster(Path(home), undo, options.workers, options.slots)
        succeeded = [cluster.run(command) for command in commands]
    sys.exit(not all(succeeded))


if __name__ == "__main__":
    main()
