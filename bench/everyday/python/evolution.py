"""A genetic algorithm maps a method over its population in each generation."""

import random
import sys
from multiprocessing import Pool


class Tour:
    def __init__(self, stops):
        self.stops = stops

    def length(self):
        return sum(
            abs(CITIES[a] - CITIES[b]) for a, b in zip(self.stops, self.stops[1:], strict=False)
        )

    def mutated(self):
        start, end = sorted(random.sample(range(len(self.stops)), 2))
        return Tour(self.stops[:start] + self.stops[start:end][::-1] + self.stops[end:])


random.seed(1)
CITIES = [complex(random.random(), random.random()) for _ in range(200)]
best = Tour(list(range(len(CITIES))))
with Pool(2) as pool:
    for _ in range(100 * int(sys.argv[1])):
        population = [best, *(best.mutated() for _ in range(99))]
        lengths = pool.map(Tour.length, population)
        best = population[lengths.index(min(lengths))]
print(min(lengths))
