# /// script
# dependencies = ["numpy"]
# ///
"""One job on workers of both kinds. Each offers its processor's name as a resource."""

import os
import platform

import allhands
import numpy as np

allhands.init(env={"UV_OFFLINE": "1", "UV_FIND_LINKS": os.environ["WHEELS"]})


def double(pair):
    seen, numbers = pair if isinstance(pair, tuple) else pair.result()
    return [*seen, platform.machine()], numbers * 2


def on(arch, pair):
    return allhands.task(resources={arch: 1})(double).submit(pair)


numbers = np.arange(500_000)
seen, result = on("x86_64", on("aarch64", on("x86_64", ([], numbers)))).result()
assert seen == ["x86_64", "aarch64", "x86_64"]
assert (result == 8 * numbers).all()

for arch in "x86_64", "aarch64":
    try:
        said = str(on(arch, ([], np.ones(3, np.longdouble))).result()[1].sum())
    except allhands.ClusterError as error:
        said = str(error)
    assert said == "6.0" if arch == platform.machine() else "longdouble" in said, said
print("right")
