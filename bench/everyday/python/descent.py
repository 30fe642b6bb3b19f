"""One `Parallel` runs many rounds of eight short calls, with small arrays each way."""

import sys

import numpy as np
from joblib import Parallel, delayed


def gradient(weights, shard):
    points = np.random.default_rng(shard).normal(size=(100, len(weights)))
    return points.T @ (points @ weights - points.sum(axis=1)) / len(points)


weights = np.zeros(20)
with Parallel(2) as parallel:
    for _ in range(40 * int(sys.argv[1])):
        weights -= 0.01 * sum(parallel(delayed(gradient)(weights, shard) for shard in range(8)))
print(weights.round(6))
