"""Two functions are submitted to an executor, and run at once."""

import math

from allhands import Executor as ProcessPoolExecutor


def primes(below):
    return sum(all(n % d for d in range(2, math.isqrt(n) + 1)) for n in range(2, below))


def squares(below):
    return sum(n * n for n in range(below))


with ProcessPoolExecutor() as executor:
    one = executor.submit(primes, 10_000)
    other = executor.submit(squares, 10_000)
    print(f"{one.result()} primes, and the squares add up to {other.result()}")
