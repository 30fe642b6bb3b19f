"""A named run whose tasks write files. Each file holds the moment at which it was written: the same contents mean that it was found."""
import pathlib, time
from datetime import timedelta

import allhands


def save(repeats):
    at = time.time_ns()
    pathlib.Path(f"out/{repeats}").write_bytes(at.to_bytes(8, "little") * repeats)
    return at


print(allhands.Parallel(name="outputs", keep=timedelta(weeks=500))(allhands.delayed(save)(n) for n in (1, 150_000)))
