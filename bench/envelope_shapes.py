"""The jobs that `envelope.py` measures. It runs this file as the program: `SHAPE N`."""

import json
import os
import subprocess
import sys
import time
from concurrent import futures
from pathlib import Path

import numpy as np

import allhands
from allhands import Executor, Parallel, delayed, put, task

SHAPES = {}
#: The smaller of the two sizes at which each shape runs.
SIZES = {}


def shape(size):
    """A shape raises if an answer is wrong. It may return a dict of further figures."""

    def register(function):
        SHAPES[function.__name__], SIZES[function.__name__] = function, size
        return function

    return register


def same(x):
    return x


def fail(x):
    raise ValueError(x)


echo = task(same)


@task
def block(x, size):
    return np.full(size // 8, x)


@task(wait=True)
def add(*parts, plus=0):
    return sum(part.result() for part in parts) + plus


@task
def descend(n):
    return n and descend(n - 1) + 1


@task
def halve(n):
    return 1 if n == 1 else sum(values([halve.submit(n // 2), halve.submit(n - n // 2)]))


def values(executions):
    return [one.result() for one in executions]


# Queues


@shape(100_000)
def parallel(n):
    assert Parallel()(delayed(same)(i) for i in range(n)) == [*range(n)]


@shape(2_000)
def queued(n):
    """All calls are submitted before any can start."""
    blockers = [task(time.sleep, priority=1).submit(3600) for _ in range(int(os.environ["SLOTS"]))]
    time.sleep(1)
    calls = [echo.submit(i) for i in range(n)]
    for blocker in blockers:
        blocker.cancel()
    assert values(calls) == [*range(n)]


@shape(10_000)
def executor(n):
    with Executor() as pool:
        done = futures.as_completed([pool.submit(same, i) for i in range(n)])
        assert sorted(values(done)) == [*range(n)]


@shape(1_000)
def as_completed(n):
    assert sorted(values(allhands.as_completed([echo.submit(i) for i in range(n)]))) == [*range(n)]


@shape(1_000)
def as_completed_in_task(n):
    task(as_completed)(n)


@shape(300)
def wait_first(n):
    """The usual loop around `wait`, over calls of 10 ms."""
    nap = task(lambda i: time.sleep(0.01) or i)
    left, got, rounds = {nap.submit(i) for i in range(n)}, [], 0
    while left:
        done, left = allhands.wait(left, return_when=futures.FIRST_COMPLETED)
        got, rounds = got + values(done), rounds + 1
    assert sorted(got) == [*range(n)]
    return {"rounds": rounds}


@shape(300)
def wait_window(n):
    """The same loop, with at most 20 unfinished calls."""
    nap = task(lambda i: time.sleep(0.01) or i)
    left, got = set(), []
    for i in range(n):
        left.add(nap.submit(i))
        if len(left) == 20:
            done, left = allhands.wait(left, return_when=futures.FIRST_COMPLETED)
            got += values(done)
    assert sorted(got + values(left)) == [*range(n)]


@shape(1_000)
def cancel(n):
    sleep = task(time.sleep)
    calls = [sleep.submit(3600) for _ in range(n)]
    assert all(one.cancel() for one in calls)
    assert all(isinstance(one.exception(), allhands.TaskCancelledError) for one in calls)
    assert echo(1) == 1


@shape(1_000)
def failures(n, **policy):
    errors = Parallel(on_error="collect", **policy)(delayed(fail)(i) for i in range(n))
    assert [error.args[0] for error in errors] == [*range(n)]


@shape(300)
def failures_retried(n):
    failures(n, retries=2)


@shape(500)
def failures_submitted(n):
    failing = task(fail)
    assert [one.exception().args[0] for one in [failing.submit(i) for i in range(n)]] == [*range(n)]


@shape(3)
def programs(n):
    """N programs are connected at once."""
    code = (
        "from allhands import Parallel, delayed\n"
        "print(sum(Parallel()(delayed(abs)(i) for i in range(100))), flush=True)\n"
        "input()"
    )
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    started = [subprocess.Popen([sys.executable, "-c", code], **pipes) for _ in range(n)]
    assert [one.stdout.readline() for one in started] == [b"4950\n"] * n
    for one in started:
        one.communicate(b"\n")


# Graphs


@shape(500)
def fan_in(n):
    assert add(*[echo.submit(i) for i in range(n)]) == sum(range(n))


@shape(300)
def fan_in_20k(n):
    assert add(*[block.submit(i, 20_000) for i in range(n)])[-1] == sum(range(n))


@shape(500)
def fan_out(n):
    root = task(lambda: time.sleep(2) or 0).submit()
    assert values([add.submit(root, plus=i) for i in range(n)]) == [*range(n)]


@shape(500)
def fan_out_in_task(n):
    assert task(lambda: values([echo.submit(i) for i in range(n)]))() == [*range(n)]


@shape(500)
def returns(n):
    """One task returns N executions."""
    assert values(task(lambda: [echo.submit(i) for i in range(n)])()) == [*range(n)]


@shape(100)
def chain(n):
    last = echo.submit(0)
    for _ in range(n):
        last = add.submit(last, plus=1)
    assert last.result() == n


@shape(20)
def chain_2m(n):
    last = block.submit(0, 2_000_000)
    for _ in range(n):
        last = add.submit(last, plus=1)
    assert last.result()[-1] == n


@shape(300)
def tree(n):
    level = [echo.submit(i) for i in range(n)]
    while len(level) > 1:
        level = [add.submit(*level[i : i + 2]) for i in range(0, len(level), 2)]
    assert level[0].result() == sum(range(n))


@shape(2_500)
def shuffle(n):
    """All to all, with N edges."""
    side = round(n**0.5)
    parts = [block.submit(i, 20_000) for i in range(side)]
    assert all(one[-1] == sum(range(side)) for one in values([add.submit(*parts) for _ in parts]))


@shape(10)
def recursion(n):
    assert descend(n) == n


@shape(30)
def recursion_wide(n):
    assert halve(n) == n


# Calls that all differ


@shape(300)
def functions(n):
    scope = {"__name__": "__main__"}
    exec("\n".join(f"def f{i}(): return {i}" for i in range(n)), scope)
    assert values([task(scope[f"f{i}"]).submit() for i in range(n)]) == [*range(n)]


@shape(2_000)
def closures(n):
    assert Parallel()(delayed(lambda i=i: i)() for i in range(n)) == [*range(n)]


def with_options(n, options):
    """Calls of 2 ms, so that a queue forms."""
    nap = task(lambda i: time.sleep(0.002) or i)
    assert values([nap.options(**options(i)).submit(i) for i in range(n)]) == [*range(n)]


@shape(300)
def equal_options(n):
    with_options(n, lambda i: {"priority": 1})


@shape(400)
def priorities(n):
    with_options(n, lambda i: {"priority": -(i % 30_000)})


@shape(400)
def names(n):
    with_options(n, lambda i: {"name": f"step-{i}"})


@shape(400)
def timeouts(n):
    with_options(n, lambda i: {"timeout": 600 + i})


@shape(400)
def resources(n):
    with_options(n, lambda i: {"resources": {"memory": 10**8 + 1000 * i}})


@shape(10)
def variables(n):
    with_options(n, lambda i: {"env": {"SEED": str(i)}})


# Data


def get(n, size):
    assert [one[-1] for one in values([block.submit(i, size) for i in range(n)])] == [*range(n)]


@shape(300)
def get_100k(n):
    get(n, 100_000)


@shape(50)
def get_1m(n):
    get(n, 1_100_000)


@shape(300)
def puts(n):
    arrays = [put(np.full(9000, i)) for i in range(n)]
    assert Parallel()(delayed(np.max)(one) for one in arrays) == [*range(n)]


@shape(90)
def put_arguments(n):
    """One task takes N arrays."""
    arrays = [put(np.full(9000, i)) for i in range(n)]
    assert task(lambda *given: [one[-1] for one in given])(*arrays) == [*range(n)]


@shape(200)
def puts_in_tasks(n):
    arrays = Parallel()(delayed(lambda i: put(np.full(9000, i)))(i) for i in range(n))
    assert Parallel()(delayed(np.max)(one) for one in arrays) == [*range(n)]


def marked(mib):
    """An array whose chunks all differ, in little memory."""
    array = np.zeros(mib << 17, np.int64)
    array[:: 1 << 17] = range(mib)
    return array


@shape(64)
def array_argument_mib(n):
    assert task(np.sum)(marked(n)) == sum(range(n))


@shape(64)
def array_result_mib(n):
    assert task(marked)(n).sum() == sum(range(n))


@shape(32)
def bytes_argument_mib(n):
    assert task(len)(bytes(n << 20)) == n << 20


@shape(32)
def bytes_result_mib(n):
    assert len(task(bytes)(n << 20)) == n << 20


def draw(i):
    return i, os.urandom(8)


def twice(n, run):
    first = run()
    assert [i for i, _ in first] == [*range(n)]
    assert run() == first


@shape(300)
def cached_tasks(n):
    cached = task(draw, cache=True)
    twice(n, lambda: values([cached.submit(i) for i in range(n)]))


@shape(300)
def cached_memory(n):
    cached = allhands.Memory("memory", verbose=0).cache(draw)
    twice(n, lambda: Parallel()(delayed(cached)(i) for i in range(n)))


@shape(15_000)
def named(n):
    assert Parallel(name="run")(delayed(same)(i) for i in range(n)) == [*range(n)]


def main(name, n):
    """Say when the job begins and ends, and each time wait to be measured."""
    values([block.submit(i, 8) for i in range(8)])
    Path("../begun").touch()
    input()
    try:
        figures = SHAPES[name](n) or {}
    except Exception as error:
        figures = {"error": repr(error)[:500]}
    Path("../ended~").write_text(json.dumps(figures))
    os.rename("../ended~", "../ended")
    input()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
