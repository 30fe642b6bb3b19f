"""Lines of a log become objects of the script, which are used as they arrive."""

import re
import sys
from collections import Counter
from dataclasses import dataclass
from datetime import date

from joblib import Parallel, delayed

LINE = re.compile(r"(\S+) (\w+) (\S+) (\d+)")


@dataclass
class Request:
    day: date
    method: str
    path: str
    size: int


def parse(line, *, unit):
    day, method, path, size = LINE.match(line).groups()
    return Request(date.fromisoformat(day), method, path, int(size) // unit)


lines = (f"2026-03-{n % 28 + 1:02} GET /page/{n} {n * 7}" for n in range(15_000 * int(sys.argv[1])))
sizes = Counter()
parallel = Parallel(2, return_as="generator_unordered")
for request in parallel(delayed(parse)(line, unit=10) for line in lines):
    sizes[request.day] += request.size
print(sorted(sizes.items()))
