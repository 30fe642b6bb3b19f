"""Runs the same jobs on allhands and on its peers, and prints the tables of the manual.

    pip install ./python -r bench/requirements.txt
    cargo build --release -p allhands-bench
    python bench/compare.py [--rounds 3] [--chart FILE.svg] [--only cluster]

The systems take turns. Each turn is a new process, in a network namespace that has only loopback.
"""

import argparse
import contextlib
import json
import math
import os
import signal
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import graphs
import numpy as np
import repeated
from graphs import filled, first

#: The number of worker processes that each system gets.
PROCESSES = 2

#: The time limit for one system to run all jobs. Jobs that it has not finished get no result.
TURN_SECONDS_MAX = 300

#: Ray contacts external hosts to learn its own address, so all systems run without a network.
ISOLATED = ["unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up; exec "$@"', "-"]

START = "start, and the first result"
SINGLE = "500 calls, one at a time"
RUST = {"noop": "1,000,000 empty calls", "factorial": "10,000 factorials, 70 MB returned"}

#: The duration of each round in seconds, by job and then by system.
Times = dict[str, dict[str, list[float]]]
Function = Callable[[Any], Any]


def spin(seconds: float) -> float:
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        pass
    return seconds


def look_up(table: dict[int, str], key: int) -> str:
    time.sleep(0.002)
    return table[key]


def sum_of_row(array: Any, row: int) -> int:
    return int(array[row].sum())


#: Each job has a factory for its function and arguments. The factory itself is not timed.
JOBS: dict[str, Callable[[], tuple[Function, Sequence[Any]]]] = {
    "100,000 square roots": lambda: (math.sqrt, range(100_000)),
    "2,000 calls of 1 ms": lambda: (spin, [1e-3] * 2_000),
    "20,000 calls of 10 µs, then 40 of 50 ms": lambda: (spin, [1e-5] * 20_000 + [0.05] * 40),
    "3,000 results of 100 KB": lambda: (partial(filled, 100_000), range(3_000)),
    "100 results of 4 MB": lambda: (partial(filled, 4_000_000), range(100)),
    "100 arguments of 4 MB": lambda: (first, [filled(4_000_000, n) for n in range(100)]),
    "1,000 calls of 2 ms that share a dict of 2 MB": lambda: (
        partial(look_up, {n: str(n) * 8 for n in range(40_000)}),
        range(1_000),
    ),
    "16 calls that share an array of 128 MB": lambda: (
        partial(sum_of_row, np.arange(16_000_000).reshape(16, -1)),
        range(16),
    ),
}


class System(NamedTuple):
    map: Callable[[Function, Sequence[Any]], list[Any]]
    call: Callable[[Function, Any], Any]


def batch_size(items: Sequence[Any]) -> int:
    """Choose a batch size for Ray, Dask and the process pool, whose manuals advise batching."""
    return max(len(items) // 200, 1)


def batches(items: Sequence[Any]) -> list[Sequence[Any]]:
    size = batch_size(items)
    return [items[at : at + size] for at in range(0, len(items), size)]


def run_batch(held: tuple[Function], batch: Sequence[Any]) -> list[Any]:
    return list(map(held[0], batch))


def like_joblib(library: Any, executor: Any) -> System:
    return System(
        lambda f, items: library.Parallel(PROCESSES)(map(library.delayed(f), items)),
        lambda f, item: executor().submit(f, item).result(),
    )


def start_allhands() -> System:
    import allhands

    allhands.init(slots=PROCESSES)
    executor = allhands.Executor()
    return like_joblib(allhands, lambda: executor)


def start_joblib() -> System:
    import joblib
    from joblib.externals.loky import ProcessPoolExecutor

    executor = ProcessPoolExecutor(PROCESSES)
    return like_joblib(joblib, lambda: executor)


def start_pool() -> System:
    from concurrent.futures import ProcessPoolExecutor

    pool = ProcessPoolExecutor(PROCESSES)
    return System(
        lambda f, items: list(pool.map(f, items, chunksize=batch_size(items))),
        lambda f, item: pool.submit(f, item).result(),
    )


def start_ray() -> System:
    import ray

    ray.init(num_cpus=PROCESSES, include_dashboard=False, _node_ip_address="127.0.0.1")
    remote = ray.remote(run_batch)

    def map_(f: Function, items: Sequence[Any]) -> list[Any]:
        held = ray.put((f,))
        parts = ray.get([remote.remote(held, batch) for batch in batches(items)])
        return [result for part in parts for result in part]

    return System(map_, lambda f, item: ray.get(remote.remote((f,), [item]))[0])


def start_dask() -> System:
    from distributed import Client

    client = Client(
        n_workers=PROCESSES, threads_per_worker=1, host="127.0.0.1", dashboard_address=None
    )

    def map_(f: Function, items: Sequence[Any]) -> list[Any]:
        [held] = client.scatter([(f,)], broadcast=True, hash=False)
        futures = [client.submit(run_batch, held, batch, pure=False) for batch in batches(items)]
        return [result for part in client.gather(futures) for result in part]

    return System(map_, lambda f, item: client.submit(f, item, pure=False).result())


SYSTEMS = {
    "allhands": start_allhands,
    "joblib": start_joblib,
    "process pool": start_pool,
    "Ray": start_ray,
    "Dask": start_dask,
}


def timed(job: str, work: Callable[..., Any], *args: Any) -> Any:
    """Runs a job, and prints a line of JSON for it."""
    begun = time.perf_counter()
    result = work(*args)
    print(json.dumps([job, time.perf_counter() - begun]), flush=True)
    return result


def take_cluster_turn(name: str) -> None:
    with graphs.SYSTEMS[name]() as cluster:
        graphs.warm_up(cluster)
        for job, work in graphs.JOBS.items():
            timed(job, work, cluster)


def take_repeated_turn(name: str) -> None:
    with repeated.SYSTEMS[name]() as tools:
        for job, work in repeated.jobs().items():
            work(tools)
            timed(job, work, tools)


def take_turn(name: str) -> None:
    def start() -> System:
        system = SYSTEMS[name]()
        system.map(abs, [1])
        return system

    system = timed(START, start)
    system.map(partial(filled, 8), range(100))
    system.map(spin, [0.3] * 2 * PROCESSES)
    for job, make in JOBS.items():
        function, items = make()
        results = timed(job, system.map, function, items)
        assert len(results) == len(items)
        assert np.all(results[-1] == function(items[-1]))
        del results, items
    system.call(spin, 0.3)
    timed(SINGLE, lambda: [system.call(abs, n) for n in range(500)])


def output_of(*command: str) -> list[Any]:
    """The lines of JSON that a command prints, until it ends or its time is over."""
    env = os.environ | {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
    env.pop("ALLHANDS_CLUSTER", None)
    env["PYTHONPATH"] = str(Path(__file__).parent.resolve())
    with subprocess.Popen(
        [*ISOLATED, *command], env=env, stdout=subprocess.PIPE, text=True, start_new_session=True
    ) as process:
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(TURN_SECONDS_MAX)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        lines = process.communicate()[0].splitlines()
    return [json.loads(line) for line in lines if line.startswith(('["', '{"'))]


def table(language: str, times: Times) -> str:
    systems = list(dict.fromkeys(system for job in times.values() for system in job))
    rows = [[f"{language}, milliseconds", *systems], ["---", *["--:"] * len(systems)]]
    for job, of_job in times.items():
        medians = {system: statistics.median(seconds) for system, seconds in of_job.items()}
        cells = {system: f"{1000 * seconds:,.0f}" for system, seconds in medians.items()}
        best = min(medians, key=medians.__getitem__)
        cells[best] = f"**{cells[best]}**"
        rows.append([job, *(cells.get(system, "failed") for system in systems)])
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


def chart(times: Times) -> str:
    """Plot each peer's time for each job, relative to allhands, on a logarithmic axis."""
    colours = ["#c2410c", "#15803d", "#1d4ed8", "#a21caf"]
    peers = dict(zip(list(SYSTEMS)[1:], colours, strict=True))
    bottom = 40 + 26 * len(times)

    def x(ratio: float) -> int:
        return round(440 + 60 * math.log2(min(max(ratio, 0.25), 64)))

    def dot(left: int, top: int, peer: str) -> str:
        return f'<circle cx="{left}" cy="{top}" r="5" fill="{peers[peer]}" opacity=".8"/>'

    def text(left: int, top: int, anchor: str, words: str) -> str:
        return f'<text x="{left}" y="{top + 4}" text-anchor="{anchor}">{words}</text>'

    marks = ['<rect width="100%" height="100%" fill="#fff"/>']
    for place, peer in enumerate(peers):
        marks += [dot(330 + 120 * place, 16, peer), text(342 + 120 * place, 16, "start", peer)]
    for ratio in (2.0**power for power in range(-2, 7)):
        stroke = "#000" if ratio == 1 else "#ddd"
        marks.append(f'<path d="M{x(ratio)} 34V{bottom}" stroke="{stroke}"/>')
        marks.append(text(x(ratio), bottom + 12, "middle", f"{ratio:g}&#215;"))
    for place, (job, of_job) in enumerate(times.items()):
        top = 50 + 26 * place
        medians = {k: statistics.median(v) for k, v in of_job.items()}
        marks.append(text(305, top, "end", job))
        own = medians.pop("allhands")
        marks += [dot(x(seconds / own), top, peer) for peer, seconds in medians.items()]
    caption = "time over that of allhands, clipped at both ends. Left of 1, the peer is faster"
    marks.append(text(560, bottom + 34, "middle", caption))
    size = f'width="830" height="{bottom + 48}" font-family="sans-serif" font-size="12"'
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" {size}>', *marks, "</svg>\n"])


def turns(flag: str, systems: Sequence[str], rounds: int) -> Times:
    times: Times = defaultdict(lambda: defaultdict(list))
    for system in [*systems] * rounds:
        for job, seconds in output_of(sys.executable, __file__, flag, system):
            times[job][system].append(seconds)
    return times


def compare_on_one_machine(rounds: int, chart_file: Path | None) -> None:
    bench = Path(__file__).parent.parent / "target/release/allhands-bench"
    if not bench.exists():
        sys.exit(f"cannot find {bench}: run `cargo build --release -p allhands-bench`")
    python = turns("--turn", list(SYSTEMS), rounds)
    rust: Times = defaultdict(lambda: defaultdict(list))
    for _ in range(rounds):
        for workload, job in RUST.items():
            for line in output_of(str(bench), workload, "--workers", str(PROCESSES)):
                rust[job][line["system"]].append(line["seconds"])
    print(table("Python", python), table("Rust", rust), sep="\n")
    if chart_file:
        chart_file.write_text(chart(python), encoding="utf-8")


def busy_seconds() -> float:
    """The processor time of the whole machine, which includes processes that nobody waits for."""
    user, nice, system = map(int, Path("/proc/stat").read_text().split()[1:4])
    return (user + nice + system) / os.sysconf("SC_CLK_TCK")


def compare_starts(rounds: int) -> None:
    script = Path(__file__).with_name("starts.py")
    env = {name: value for name, value in os.environ.items() if name != "ALLHANDS_CLUSTER"}
    times: Times = defaultdict(lambda: defaultdict(list))
    for system in ["allhands", "joblib", "process pool"] * rounds:
        begun, busy = time.perf_counter(), busy_seconds()
        subprocess.run([*ISOLATED, sys.executable, script, system], env=env, check=True)
        times["the whole program"][system].append(time.perf_counter() - begun)
        times["its processor time"][system].append(busy_seconds() - busy)
    print(table("32 processes", times))


def main() -> None:
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--chart", type=Path)
    parser.add_argument("--only", choices=["cluster", "machine", "repeated", "starts"])
    parser.add_argument("--turn", choices=SYSTEMS, help=argparse.SUPPRESS)
    parser.add_argument("--cluster-turn", choices=graphs.SYSTEMS, help=argparse.SUPPRESS)
    parser.add_argument("--repeated-turn", choices=repeated.SYSTEMS, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.turn:
        take_turn(options.turn)
    elif options.cluster_turn:
        take_cluster_turn(options.cluster_turn)
    elif options.repeated_turn:
        take_repeated_turn(options.repeated_turn)
    else:
        if options.only in (None, "cluster"):
            print(table("a cluster", turns("--cluster-turn", list(graphs.SYSTEMS), options.rounds)))
        if options.only in (None, "machine"):
            compare_on_one_machine(options.rounds, options.chart)
        if options.only in (None, "repeated"):
            times = turns("--repeated-turn", list(repeated.SYSTEMS), options.rounds)
            print(table("small calls", times))
        if options.only in (None, "starts"):
            compare_starts(options.rounds)


if __name__ == "__main__":
    main()
