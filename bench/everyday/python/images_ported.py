"""`images.py` with tasks that take executions."""

import sys

import numpy as np

import allhands


@allhands.task
def load(seed):
    return np.random.default_rng(seed).normal(size=(500, 500))


@allhands.task(wait=True)
def sharpen(loaded):
    image = loaded.result()
    return np.tanh(image - np.roll(image, 1, axis=0))


@allhands.task(wait=True)
def contrast(sharpened):
    return float(np.percentile(sharpened.result(), 90))


ends = [contrast.submit(sharpen.submit(load.submit(n))) for n in range(40 * int(sys.argv[1]))]
print(sum(end.result() for end in ends))
