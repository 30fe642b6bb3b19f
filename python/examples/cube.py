"""The mean of each slice of a memory-mapped (n, 1024, 1024) cube: `cube.py [N]`

The file is used in place. On a cluster each worker gets the slices of its tasks, and no others.
"""

import sys
import tempfile

import numpy as np
from joblib import Parallel, delayed

import allhands

shape = (int(sys.argv[1]) if sys.argv[1:] else 64, 1024, 1024)

with tempfile.NamedTemporaryFile() as file:
    written = np.memmap(file.name, np.uint8, "w+", shape=shape)
    for n, image in enumerate(written):
        image[:] = n % 256
    written.flush()

    cube = np.memmap(file.name, np.uint8, "r", shape=shape)
    with allhands.joblib():
        means = Parallel(n_jobs=-1)(delayed(np.mean)(image) for image in cube)

print(f"{len(means)} means, the first are {np.array(means[:3])}")
