"""Three stages pass images of 2 MB on. A stage takes about 5 ms."""

import sys
from concurrent.futures import ProcessPoolExecutor

import numpy as np


def load(seed):
    return np.random.default_rng(seed).normal(size=(500, 500))


def sharpen(image):
    return np.tanh(image - np.roll(image, 1, axis=0))


def contrast(image):
    return float(np.percentile(image, 90))


with ProcessPoolExecutor(2) as pool:
    loaded = pool.map(load, range(40 * int(sys.argv[1])))
    print(sum(pool.map(contrast, pool.map(sharpen, loaded))))
