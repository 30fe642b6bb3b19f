"""The programs that `check` runs. The first argument names one."""

import socket
import subprocess
import sys
import time

from allhands import Memory, Parallel, delayed, joblib


def first():
    assert Parallel()(delayed(pow)(n, 2) for n in range(4)) == [0, 1, 4, 9]


def search():
    from sklearn.datasets import load_digits
    from sklearn.model_selection import GridSearchCV
    from sklearn.svm import SVC

    def scores(n_jobs):
        scoring = {"score": "accuracy", "remote": lambda *_: int("worker" in socket.gethostname())}
        grid = GridSearchCV(SVC(), {"C": [0.1, 1, 10]}, scoring=scoring, refit=False, n_jobs=n_jobs)
        return grid.fit(*load_digits(return_X_y=True)).cv_results_

    with joblib():
        remote = scores(-1)
    assert list(remote["mean_test_score"]) == list(scores(1)["mean_test_score"])
    assert list(remote["mean_test_remote"]) == [1, 1, 1]


def orphans():
    Parallel()(delayed(subprocess.call)("sleep 0.1 &", shell=True) for _ in range(20))


@Memory(namespace="check").cache
def stamp(n):
    # A task must be able to outlast the workers' idle timeout.
    time.sleep(20 if n % 3 == 0 else 8)
    return socket.gethostname(), time.time_ns()


def cached():
    # A task that was interrupted would fail.
    results = Parallel(idempotent=False, batch_size=1)(delayed(stamp)(n) for n in range(7))
    assert len({worker for worker, _ in results}) == 3, results
    print(results)


globals()[sys.argv[1] if sys.argv[1:] else "first"]()
