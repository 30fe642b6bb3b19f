"""Ends without a word while it holds executions that the tasks of a `Parallel` have returned, so that the cluster parks its job."""
import os

import allhands

allhands.init(lease=5)


@allhands.task
def make(size):
    return bytes(size)


def start(size):
    return make.submit(size)


sizes = [20_000, 2_000_000]
made = allhands.Parallel()(allhands.delayed(start)(size) for size in sizes)
assert [len(execution.result()) for execution in made] == sizes
os._exit(0)
