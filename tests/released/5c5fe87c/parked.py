"""Ends without a word while it holds results that have lineage, so that the cluster parks its job."""
import os

import allhands

allhands.init(lease=5)


@allhands.task
def make(size):
    return bytes(size)


@allhands.task(wait=True)
def repeat(data):
    return data.result() * 100


@allhands.task(wait=True)
def measure(data):
    return len(data.result())


resident = make.submit(20_000)
large = repeat.submit(resident)
assert measure.submit(large).result() == 2_000_000
os._exit(0)
