"""Uses the Python package and the command as the manual of df3c05021 shows them. Prints "right" as long as all of it works as it did."""
import asyncio, concurrent.futures, json, math, multiprocessing, operator, os, pathlib, shutil, subprocess, sys, time
from datetime import timedelta

import joblib
import numpy as np

import allhands
from allhands import Cache, Executor, Memory, Parallel, Pool, Retries, delayed

# Calls, tasks and the cache.
allhands.init(slots=2, env={"GREETING": "hello"})
ready = []


def prepare(word):
    ready.append(word)


def fail(n):
    raise KeyError(n)


@allhands.task(name="load", retries=Retries(2, backoff=(0.01, 0.02), when=OSError), timeout=60, resources={"cpus": 1, "memory": "1M"})
def load(n):
    return list(range(n))


@allhands.task(wait=["parts"], delay=timedelta(milliseconds=1))
def total(parts):
    return sum(sum(part.result()) for part in parts)


@allhands.task(cache=Cache(max_age=3600, params="n", namespace=f"api{os.getpid()}", version=1))
def stamp(n, noise=None):
    return time.time_ns()


@allhands.task(timeout=0.2)
def sleeper():
    time.sleep(30)


@allhands.task
def nested(n):
    return sum(Parallel()(delayed(abs)(-i) for i in range(n))) + len(load(2))


def raises(kind, call):
    try:
        call()
    except kind:
        return True
    return False


assert Parallel(n_jobs=2, batch_size=3, pre_dispatch="all", timeout=60, max_nbytes="2M")(delayed(math.isqrt)(n * n) for n in range(50)) == list(range(50))
assert list(Parallel(return_as="generator")(delayed(pow)(2, exp=n) for n in range(4))) == [1, 2, 4, 8]
assert sorted(Parallel(return_as="generator_unordered", prefer="threads", n_jobs=4)(delayed(abs)(-n) for n in range(9))) == list(range(9))
assert Parallel(initializer=prepare, initargs=("set",))(delayed(lambda: ready[-1])() for _ in range(3)) == ["set"] * 3
assert Parallel(n_jobs=1)([delayed(os.getpid)()]) == Parallel(n_jobs=2, require="sharedmem")([delayed(os.getpid)()]) == [os.getpid()]
assert Parallel()([delayed(os.getenv)("GREETING")]) == ["hello"]
assert raises(KeyError, lambda: Parallel()(delayed(fail)(n) for n in range(3)))

with allhands.joblib():
    assert os.getpid() not in joblib.Parallel(n_jobs=2)(joblib.delayed(os.getpid)() for _ in range(4))
with joblib.parallel_config(backend="allhands", n_jobs=2):
    assert joblib.Parallel()(joblib.delayed(abs)(-n) for n in range(3)) == [0, 1, 2]

with Executor(max_workers=2) as executor:
    assert list(executor.map(pow, [2, 3], [2, 2], chunksize=2)) == [4, 9]
    assert isinstance(executor.submit(fail, 1).exception(), KeyError)
    assert len(concurrent.futures.wait([executor.submit(abs, n) for n in range(5)]).done) == 5

table = allhands.put(np.ones((8, 100_000)))
assert not table.flags.writeable and Parallel()(delayed(np.sum)(row) for row in table) == [100_000.0] * 8
assert isinstance(allhands.put(b"bytes"), memoryview)

parts = [load.submit(n) for n in (3, 4)]
assert total(parts) == 9 and load.func(2) == [0, 1] and nested(4) == 8
assert all(part.done() and isinstance(part.id, str) and not part.cancel() for part in allhands.as_completed(parts, timeout=60))
assert stamp(1, "a") == stamp(1, "b") != stamp(2)
assert raises(allhands.TaskTimeoutError, sleeper) and issubclass(allhands.TaskCancelledError, allhands.ClusterError)

memory = Memory(f"memory{os.getpid()}", verbose=0)
now = memory.cache(lambda n, verbose=False: time.time_ns(), ignore=["verbose"], cache_validation_callback=allhands.expires_after(hours=1))
assert now(1) == now(1, verbose=True) == now.call_and_shelve(1).get() and now.check_call_in_cache(1)
memory.clear(warn=False)
assert not now.check_call_in_cache(1)
allhands.wait_all()
allhands.shutdown()

# Options, methods and detached jobs.
pathlib.Path("table.csv").write_text("1,2,3")
allhands.init(slots=2, name="released", files=["table.csv"])


@allhands.task
def double(n):
    assert not allhands.context().cancelled()
    return 2 * n


class Scale:
    factor = 3

    @allhands.task
    def apply(self, n):
        return self.factor * n


async def awaited():
    return await double.submit(4)


assert Parallel()([delayed(pathlib.Path("table.csv").read_text)()]) == ["1,2,3"]
run = Parallel(retries=1, deadline=100, priority=1, group="g", resources={"memory": "1M"}, on_error="collect")
assert [type(one) for one in run(delayed(int)(text) for text in "1x")] == [int, ValueError]
assert Parallel(env={"WORD": "a"}, idempotent=False)([delayed(os.getenv)("WORD")]) == ["a"]
assert Parallel().reduce((delayed(pow)(n, 2) for n in range(4)), operator.add) == 14
assert len(allhands.wait([double.options(retries=2).submit(n) for n in range(3)]).done) == 3
assert Scale().apply(2) == 6 and asyncio.run(awaited()) == 8
with Executor(1, max_tasks_per_child=1) as executor:
    assert executor.submit(os.getpid).result() != executor.submit(os.getpid).result()
with Executor() as executor:
    assert isinstance(executor.submit(os._exit, 1).exception(), concurrent.futures.BrokenExecutor)
    assert list(executor.map(abs, [-1, -2], buffersize=1)) == [1, 2]
if "ALLHANDS_CLUSTER" in os.environ:
    with allhands.detached("nightly", keep=60) as nightly:
        nightly.submit(abs, -5)
    assert [ended.result() for ended in allhands.job(nightly.id).results()] == [5]
allhands.cancel_group("g")
allhands.shutdown()

# Output files and threads.
frames = pathlib.Path("frames")
shutil.rmtree(frames, ignore_errors=True)
frames.mkdir()
allhands.init(outputs=["frames"])
seen = []


def render(n):
    (frames / f"{n}.txt").write_text(str(n))


def count(n):
    seen.append(n)
    return len(seen)


Parallel()(delayed(render)(n) for n in range(5))
assert sorted(file.read_text() for file in frames.iterdir()) == list("01234")
assert Parallel(speculate=True)(delayed(abs)(-n) for n in range(3)) == [0, 1, 2]
assert Parallel(batch_size=1)(delayed(count)(n) for n in range(6)) == [1] * 6 and not seen
if "ALLHANDS_CLUSTER" not in os.environ:
    allhands.shutdown()
    allhands.init()
    Parallel(n_jobs=2, prefer="threads")(delayed(count)(n) for n in range(6))
    assert sorted(seen) == list(range(6))
allhands.shutdown()

# Shared folders and pools.
folder = pathlib.Path("folder")
shutil.rmtree(folder, ignore_errors=True)
folder.mkdir()
for n in range(3):
    (folder / f"{n}.in").write_text(str(n))
allhands.init(share=["folder"], lease=60)


def double(n):
    source = folder / f"{n}.in"
    source.with_suffix(".out").write_text(source.read_text() * 2)
    source.unlink()


Parallel(replicas=2)(delayed(double)(n) for n in range(3))
assert sorted(file.read_text() for file in folder.iterdir()) == ["00", "11", "22"]
with Pool(2, retries=1, timeout=60) as pool:
    assert pool.map(lambda n: n + 1, range(3)) == [1, 2, 3]
    assert pool.starmap_async(pow, [(2, 3)]).get() == [8]
    assert sorted(pool.imap_unordered(abs, [-2, -1], 2)) == [1, 2]
    assert pool.apply(int, ("f",), {"base": 16}) == 15
allhands.shutdown()

# Frozen globals, the command, and unchanged programs.
allhands.freeze_globals()
prices = {"tea": 3}
with allhands.Pool(2) as pool:
    assert pool.apply(lambda: prices["tea"]) == 3
    prices["tea"] = 4
    assert pool.apply(lambda: prices["tea"]) == 3


def command(*words, status=0):
    ended = subprocess.run([pathlib.Path(sys.executable).with_name("allhands"), *words], cwd=folder, capture_output=True, text=True)
    assert ended.returncode == status, ended.stderr
    return ended.stdout.strip()


folder = pathlib.Path("night")
shutil.rmtree(folder, ignore_errors=True)
folder.mkdir()
json.loads(command("originals", "--json"))
if "ALLHANDS_CLUSTER" in os.environ:
    (folder / "main.py").write_text("import os, sys\nopen('made', 'w').write(sys.argv[1])\nprint(os.environ['WORD'])\nsys.exit(7)\n")
    os.environ["WORD"] = "done"
    assert command("run", "--share", ".", "--env", "WORD", sys.executable, "main.py", "1", status=7) == "done"
    job = command("run", "--detach", "--name", "night", "--keep", "1d", "--share", ".", "--env", "WORD", sys.executable, "main.py", "2")
    assert command("logs", "--follow", job) == "done"
    command("collect", job, status=7)
    assert (folder / "made").read_text() == "2"
with allhands.pools():
    with multiprocessing.Pool(2) as pool:
        assert pool.map(lambda n: n + 1, range(2)) == [1, 2]
(folder / "unchanged.py").write_text("import multiprocessing\nwith multiprocessing.Pool(2) as pool:\n    print(pool.map(lambda n: -n, [1, 2]))\n")
assert subprocess.check_output([sys.executable, "-m", "allhands", "unchanged.py"], cwd=folder, text=True) == "[-1, -2]\n"
assert command("parallel", "--keep-order", "echo", "{}", ":::", "a", "b") == "a\nb"
print("right")
