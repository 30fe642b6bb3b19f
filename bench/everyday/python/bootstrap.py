"""All calls read one array of 32 MB. A call takes about 5 ms."""

import sys

import numpy as np
from joblib import Parallel, delayed


def median(data, seed):
    rows = np.random.default_rng(seed).integers(len(data), size=50_000)
    return np.median(data[rows], axis=0)


data = np.random.default_rng(0).normal(size=(1_000_000, 4))
medians = Parallel(2)(delayed(median)(data, seed) for seed in range(100 * int(sys.argv[1])))
print(np.std(medians, axis=0))
