"""A sweep that keeps its results, and is then extended by a half. A call takes about 0.3 ms."""

import random
import sys
import uuid

from joblib import Memory, Parallel, delayed

count = 600 * int(sys.argv[1])


@Memory(f"cache-{uuid.uuid4()}", verbose=0).cache
def walk(seed):
    return abs(sum(random.Random(seed).choices([-1, 1], k=2_000)))


for seeds in range(count), range(count * 3 // 2):
    print(sum(Parallel(2)(delayed(walk)(seed) for seed in seeds)))
