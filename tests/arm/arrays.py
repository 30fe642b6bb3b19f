"""Arrays whose lengths and offsets are not aligned to any page size."""

import numpy as np
from allhands import Parallel, delayed

whole = np.arange(1_000_003)
whole.tofile("numbers")
mapped = np.memmap("numbers", whole.dtype, "r", offset=4096)
parts = [whole, whole[513:], whole[512:-1:2], mapped, mapped[1536:], whole[:3]]
results = Parallel(2)(delayed(np.negative)(part) for part in parts)
assert all((result == -part).all() for result, part in zip(results, parts, strict=True))
print("right")
