"""A program that knows nothing of allhands. `python -m allhands primes.py` moves its pool."""

import math
from multiprocessing import Pool


def is_prime(number: int) -> bool:
    return all(number % divisor for divisor in range(2, math.isqrt(number) + 1))


if __name__ == "__main__":
    with Pool() as pool:
        print(sum(pool.map(is_prime, range(2, 100_000))), "primes")
