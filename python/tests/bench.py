"""allhands beside loky and a process pool: `bench.py [sqrt] [submit] [array] [search]`

Run it with the wheel of `python/wheel` installed. The candidates take turns; medians are printed.
"""

import math
import os
import statistics
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from functools import partial
from pathlib import Path

import joblib
import numpy as np
from support import DevCluster

import allhands
from allhands._calls import Caller, named


def timed(work, *args):
    begun = time.perf_counter()
    work(*args)
    return time.perf_counter() - begun


def compare(title, scale, rounds, candidates):
    """Each candidate returns seconds. The first one is the peer, and the first round warms up.

    The ratio is the median of those within each round: a machine's speed changes between rounds.
    """
    times = [[measure() for measure in candidates.values()] for _ in range(rounds + 1)][1:]
    print(f"{title}, median of {rounds}")
    for place, name in enumerate(candidates):
        median = statistics.median(row[place] for row in times)
        ratio = statistics.median(row[place] / row[0] for row in times)
        print(f"  {name:32}{median * scale:10.2f}{ratio:8.3f} x", flush=True)


def sqrt():
    def run(library, **options):
        delayed = library.delayed
        return timed(
            library.Parallel(-1, **options), (delayed(math.sqrt)(n) for n in range(100_000))
        )

    candidates = {
        "loky": partial(run, joblib),
        "joblib's Parallel": partial(run, joblib, backend="allhands"),
        "allhands.Parallel": partial(run, allhands),
        "limit: a plain loop": lambda: timed(lambda: [math.sqrt(n) for n in range(100_000)]),
    }
    compare("100,000 x sqrt, microseconds a call", 10, 11, candidates)


def submit():
    def one(executor):
        return statistics.median(
            timed(lambda: executor.submit(abs, 1).result()) for _ in range(500)
        )

    def many(executor):
        return timed(
            lambda: [one.result() for one in [executor.submit(abs, n) for n in range(5000)]]
        )

    def bare():
        """The round trip of a call that is pickled already, without a future."""
        caller, function = Caller(), named("abs", None)
        packed = caller.pack("abs", (abs, (1,), {}))
        parcel, (options, common) = packed.parcel, packed.setup
        parcels = [parcel, *common]
        return statistics.median(
            timed(lambda: function.submit(options, parcels, "abs").wait(None)) for _ in range(500)
        )

    with ProcessPoolExecutor() as pool, allhands.Executor() as executor:
        for title, scale, run, limit in (
            ("submit().result(), p50 of 500", 1e6, one, {"limit: the extension alone": bare}),
            ("one of 5,000 futures", 200, many, {}),
        ):
            candidates = {
                "process pool": partial(run, pool),
                "allhands.Executor": partial(run, executor),
            }
            compare(f"{title}, microseconds", scale, 11, candidates | limit)


def array():
    data = np.random.default_rng(1).random(62_500_000).reshape(16, -1)

    def run(given, backend, case):
        parallel = joblib.Parallel(-1, backend)
        if case == "first call":
            # An empty store, and processes that are ready.
            allhands.shutdown()
            parallel([(time.sleep, (0.5,), {})] * os.cpu_count())
        elif case == "changed":
            given += 1
        return timed(parallel, ((lambda a, n: a[n].mean(), (given, n), {}) for n in range(16)))

    def write():
        time.sleep(0.5)
        with tempfile.TemporaryFile() as file:
            return timed(file.write, data)

    for case in ("first call", "changed", "later calls"):
        candidates = {name: partial(run, data, name, case) for name in ("loky", "allhands")}
        if case == "first call":
            candidates["one write of it to a new file"] = write
        if case == "later calls":
            candidates["allhands, after put"] = partial(run, allhands.put(data), "allhands", case)
        compare(f"500 MB for 16 tasks, {case}, milliseconds", 1e3, 7, candidates)


def search():
    from sklearn import datasets, model_selection, svm

    data = datasets.make_classification(5_000, 40, random_state=1)
    scores = set()

    def fit(backend):
        grid = model_selection.GridSearchCV(
            svm.SVC(), {"C": [0.5, 1, 2], "gamma": [0.01, 0.02]}, cv=3, refit=False
        )
        with joblib.parallel_config(backend, n_jobs=2):
            seconds = timed(grid.fit, *data)
        scores.add(tuple(grid.cv_results_["mean_test_score"]))
        assert len(scores) == 1
        return seconds

    def on_cluster(has_fault):
        allhands.shutdown()
        with tempfile.TemporaryDirectory() as folder, DevCluster(Path(folder), 3) as dev:
            os.environ["ALLHANDS_CLUSTER"] = str(dev.folder)
            # The processes of loky have imported scikit-learn too.
            allhands.Parallel()([(lambda *_: time.sleep(0.2), (svm.SVC, model_selection), {})] * 2)
            with ThreadPoolExecutor() as thread:
                fault = thread.submit(lambda: has_fault and (time.sleep(2), dev.kill_leader()))
                seconds = fit("allhands")
                fault.result(timeout=0)
            allhands.shutdown()
            del os.environ["ALLHANDS_CLUSTER"]
        return seconds

    candidates = {
        "loky": partial(fit, "loky"),
        "3 coordinators": partial(on_cluster, False),
        "the leader killed after 2 s": partial(on_cluster, True),
    }
    compare("GridSearchCV, 18 fits, seconds", 1, 5, candidates)


if __name__ == "__main__":
    known = {one.__name__: one for one in (sqrt, submit, array, search)}
    for name in sys.argv[1:] or known:
        known.get(name, partial(sys.exit, __doc__))()
