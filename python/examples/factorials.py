"""The factorials of 0 to 9,999 on every core: joblib's program, and one `with`."""

import math

from joblib import Parallel, delayed

import allhands

with allhands.joblib():
    results = Parallel(n_jobs=-1)(delayed(math.factorial)(n) for n in range(10_000))

print(f"{len(results)} factorials, the first are {results[:5]}")
