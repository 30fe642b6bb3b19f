"""The programs that `check` runs. The first argument names one."""

import os
import shutil
import socket
import subprocess
import sys
import time
from pathlib import Path

from allhands import Memory, Parallel, delayed, init, joblib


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


def look_around():
    Path(os.environ["HOME"], ".cache/check").mkdir(parents=True, exist_ok=True)
    return dict(os.environ), shutil.disk_usage("/dev/shm").total, Path("/data/title").read_text()


def surroundings():
    [(variables, shared_bytes, title)] = Parallel()([delayed(look_around)()])
    expected = {"NAME": "given", "KEY": "secret", "HOME": "/tmp", "USER": "nobody"}
    assert expected.items() <= variables.items(), variables
    # The kubelet adds this one, as a cloud adds those of a role.
    assert "KUBERNETES_SERVICE_HOST" in variables
    assert "ALLHANDS_POD" not in variables
    assert Path("mycluster/worker-token").read_text().strip() not in str(variables)
    assert (shared_bytes, title) == (2**30, "ours\n")


def paths():
    title = Path(__file__).parent / "title.txt"
    title.write_text("mine")
    init(files=[title])
    assert Parallel()([delayed(Path.read_text)(title)]) == ["mine"]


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
