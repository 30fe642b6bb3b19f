"""The wide job of `compare.py`: 32 processes that each make one call with pandas and scikit-learn.

python bench/starts.py allhands | joblib | "process pool"
"""

import importlib
import multiprocessing
import os
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

import pandas as pd
from sklearn.linear_model import Ridge

WIDTH = 32


def fit(directory: str, number: int) -> int:
    Ridge().fit(pd.DataFrame({"x": [1.0, 2.0]}), [1, number])
    # Each call waits until all have a process.
    Path(directory, str(number)).touch()
    while len(os.listdir(directory)) < WIDTH:
        time.sleep(0.05)
    return os.getpid()


def main(system: str) -> None:
    with tempfile.TemporaryDirectory() as directory:
        call = partial(fit, directory)
        if system == "process pool":
            with ProcessPoolExecutor(WIDTH, multiprocessing.get_context("fork")) as pool:
                processes = list(pool.map(call, range(WIDTH)))
        else:
            library = importlib.import_module(system)
            if system == "allhands":
                library.init(slots=WIDTH)
            calls = map(library.delayed(call), range(WIDTH))
            processes = library.Parallel(WIDTH, batch_size=1)(calls)
    assert len(set(processes)) == WIDTH


if __name__ == "__main__":
    main(sys.argv[1])
