"""Gives allhands inputs far beyond its limits, and checks that each works or is refused.

    python bench/everyday/limits.py target/release/limits [NAME ...]

Each trial runs without a cluster, and on workers that do not see its folder. It fails if it hangs,
crashes, or takes too much memory. It needs root, psutil, NumPy and an optimised wheel. The
first argument is the program with the trials in Rust, from `bench/loops`.
"""

import os
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import psutil
from measure import dev_cluster, variables

SECONDS_MAX = 120
#: Of the program, the cluster and all tasks together.
MEMORY_BYTES_MAX = 10 << 30

HEAD = """
import functools, logging, os, sys
from pathlib import Path
import numpy as np
import allhands
from allhands import Executor, Memory, Parallel, delayed, task
def call(function, *args, **options):
    return Parallel(2, **options)([delayed(function)(*args)])[0]
"""

PROGRAMS = {
    "argument": "assert call(len, bytes(1 << 30)) == 1 << 30",
    "result": "assert len(call(bytes, 1 << 30)) == 1 << 30",
    "arguments": "assert call(max, *range(2_000_000)) == 1_999_999",
    "executions": "task(len)([task(abs).submit(n) for n in range(100_000)])",
    "error": "call(lambda: sys.exit('x' * 10**8))",
    "nesting": "call(len, functools.reduce(lambda inner, _: [inner], range(10**6), []))",
    "arrays_in_result": "call(lambda: [allhands.put(np.full(9, n)) for n in range(40_000)])",
    "arrays": "call(len, [allhands.put(np.full(9, n)) for n in range(100_000)])",
    "recursion": "down = task(lambda n: n and down(n - 1) + 1); assert down(2_000) == 2_000",
    "files": "call(lambda: [Path(str(n)).touch() for n in range(100_000)] and 0)",
    "long_path_written": """
path = Path(*["d" * 200] * 15)
call(lambda: path.mkdir(parents=True) or (path / "f").touch())
assert (path / "f").exists()
""",
    "long_path_missed": """
path = Path("..", *["d" * 200] * 15)
path.mkdir(parents=True, exist_ok=True)
assert call(path.exists)
""",
    "long_path_read": """
path = Path(*["d" * 200] * 15, "f")
path.parent.mkdir(parents=True)
read = Memory("cache").cache(lambda: open(("d" * 200 + "/") * 15 + "f").read())
for text in "old", "newer":
    path.write_text(text)
    assert read() == text
""",
    "deep_folder": "call(lambda: [os.mkdir('d') or os.chdir('d') for _ in range(5_000)])",
    "shared_paths": "allhands.init(share=[str(n) for n in range(100_000)]); call(abs, 1)",
    "variable": "allhands.init(env={'X': 'x' * 10**7}); call(abs, 1)",
    "variables": "allhands.init(env={f'X{n}': 'x' for n in range(10**6)}); call(abs, 1)",
    "job_name": "allhands.init(name='x' * 10**7); call(abs, 1)",
    "run_name": "call(abs, 1, name='x' * 10**7)",
    "group_name": "task(abs, group='x' * 10**7)(1)",
    "namespace": "assert Memory(namespace='x' * 10**7).cache(abs)(1) == 1",
    "function_name": "f = lambda: 1; f.__qualname__ = 'x' * 10**7; assert call(f) == 1",
    "printed_line": "call(lambda: print('x' * 10**9))",
    "printed_lines": "call(lambda: [print(n) for n in range(10**7)] and 0)",
    "logged_line": "call(lambda: logging.error('x' * 10**8))",
    "cached_reads": """
look = Memory("cache").cache(lambda: sum(os.path.exists(str(n)) for n in range(300_000)))
assert look() == 0
Path("299999").touch()
assert look() == 1
""",
    "n_jobs": "assert Parallel(10**9)([delayed(abs)(1)]) == [1]",
    "max_workers": "assert Executor(10**9).submit(abs, 1).result() == 1",
    "batch_size": "assert call(abs, 1, batch_size=10**20, pre_dispatch=10**20) == 1",
    "timeout": "assert call(abs, 1, timeout=1e300, retries=10**20) == 1",
    "resources": "call(abs, 1, queue_timeout=1, resources={f'r{n}': 1 for n in range(10**5)})",
}

COMMANDS = {
    "values": "seq 100000000 | allhands parallel --halt now,fail=1 test {} -lt 50; test $? = 1",
    "value": "head -c 1G /dev/zero | tr '\\0' x | allhands parallel echo",
    "combinations": "s=$(seq 1000); allhands parallel --shuf true ::: $s ::: $s ::: $s ::: $s",
    "command_output": "allhands parallel head -c 2G ::: /dev/zero",
    "input": "head -c 500M /dev/zero | allhands run wc -c",
    "command_line": "allhands run true $(seq 150000)",
}

#: How a failure that is no clear refusal shows.
CRASHES = "AssertionError", "panicked", "TaskCrashedError", "MemoryError", "this is a bug"


def used_bytes() -> int:
    total = 0
    for child in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            memory = child.memory_info()
            total += memory.rss - memory.shared
    return total


def run(line: str, folder: Path, environment: dict[str, str]) -> tuple[bool, str]:
    """Returns whether the trial has passed, and how it has ended."""
    with tempfile.TemporaryFile() as errors:
        process = psutil.Popen(
            ["sh", "-c", line],
            cwd=folder,
            env=os.environ | environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=errors,
        )
        deadline = time.monotonic() + SECONDS_MAX
        while process.poll() is None:
            is_late = time.monotonic() > deadline
            if is_late or used_bytes() > MEMORY_BYTES_MAX:
                for one in [*process.children(recursive=True), process]:
                    with suppress(psutil.Error):
                        one.kill()
                return False, "hangs" if is_late else "takes too much memory"
            time.sleep(0.2)

        errors.seek(0)
        said = errors.read().decode(errors="replace").strip()

    if process.returncode == 0:
        return True, "works"
    last = said.rpartition("\n")[2][:240]
    # The shell adds 128 to a signal. `parallel` has 255 for its own errors.
    is_killed = process.returncode < 0 or 128 < process.returncode < 255
    if is_killed or any(sign in said for sign in CRASHES):
        return False, f"crashes with status {process.returncode}: {last}"
    return True, f"is refused: {last}"


def main(rust: Path, names: list[str]) -> None:
    commands = Path(sys.executable).parent
    in_rust = subprocess.check_output([rust], text=True).split()
    lines = dict.fromkeys(PROGRAMS, "exec python program.py") | COMMANDS
    lines |= {f"rust_{name}": f'exec "$RUST" {name}' for name in in_rust}

    failed = []
    for name in names or lines:
        line = lines[name]

        # A trial may leave its cluster broken, and folders too deep for `shutil`.
        home = Path(tempfile.mkdtemp())
        (user := home / "user").mkdir()
        alone = variables(commands, rust, home)
        with dev_cluster(commands, home / "cluster", user) as cluster:
            places = {} if "allhands run" in line else {"without a cluster": alone}
            places["on a cluster"] = alone | {"ALLHANDS_CLUSTER": str(cluster)}
            for place, environment in places.items():
                folder = Path(tempfile.mkdtemp(dir=user))
                if name in PROGRAMS:
                    (folder / "program.py").write_text(HEAD + PROGRAMS[name])

                begun = time.monotonic()
                has_passed, ending = run(line, folder, environment)
                print(f"{name}, {place}, {time.monotonic() - begun:.0f} s: {ending}", flush=True)
                failed += [] if has_passed else [f"{name}, {place}"]
        subprocess.run(["rm", "-rf", home], check=True)

    if failed:
        sys.exit("\n".join(["These have failed:", *failed]))


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve(), sys.argv[2:])
