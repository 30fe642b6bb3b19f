"""Each group of a table goes to a call, which returns a table. A call takes about 2 ms."""

import sys

import numpy as np
import pandas as pd
from joblib import Parallel, delayed


def smooth(group):
    return group.assign(mean=group["price"].rolling(20).mean(), rank=group["price"].rank()).dropna()


rows = np.arange(100_000 * int(sys.argv[1]))
table = pd.DataFrame({"shop": rows // 500, "price": np.random.default_rng(0).random(len(rows))})
smoothed = pd.concat(Parallel(2)(delayed(smooth)(group) for _, group in table.groupby("shop")))
print(smoothed.sum())
