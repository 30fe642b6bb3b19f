"""`apply_async` with callbacks. One call in five raises an exception of the script."""

import json
import sys
from multiprocessing import Pool


class BadRow(Exception):
    pass


def read(text):
    row = json.loads(text)
    if row["count"] % 5 == 0:
        raise BadRow(f"row {row['count']} is not in stock")
    return row["count"]


counts, errors = [], []
with Pool(2) as pool:
    for n in range(5_000 * int(sys.argv[1])):
        row = json.dumps({"count": n})
        pool.apply_async(read, (row,), callback=counts.append, error_callback=errors.append)
    pool.close()
    pool.join()
print(sum(counts), len(errors))
