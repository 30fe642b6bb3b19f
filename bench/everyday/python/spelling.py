"""`starmap`, with a dictionary that an initializer loads. A call takes about 0.1 ms."""

import sys
from multiprocessing import Pool
from string import ascii_lowercase


def word(number):
    return "".join(ascii_lowercase[number // 26**place % 26] for place in range(5))


def load(size):
    global known
    known = {word(number * 7) for number in range(size)}


def suggest(typed, count):
    edits = (typed[:at] + new + typed[at + 1 :] for at in range(5) for new in ascii_lowercase * 3)
    return sorted(known.intersection(edits))[:count]


with Pool(2, initializer=load, initargs=(20_000,)) as pool:
    found = pool.starmap(suggest, [(word(n * 11), 3) for n in range(10_000 * int(sys.argv[1]))])
print(sum(map(len, found)))
