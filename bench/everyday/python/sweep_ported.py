"""`sweep.py` with a named run."""

import random
import sys
import uuid

from allhands import Parallel, delayed

count = 600 * int(sys.argv[1])
name = f"sweep-{uuid.uuid4()}"


def walk(seed):
    return abs(sum(random.Random(seed).choices([-1, 1], k=2_000)))


for seeds in range(count), range(count * 3 // 2):
    print(sum(Parallel(2, name=name)(delayed(walk)(seed) for seed in seeds)))
