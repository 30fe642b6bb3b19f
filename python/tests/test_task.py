"""Tests of `@allhands.task` and of the executions that it returns."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from support import until

import allhands
from allhands import task

pytestmark = pytest.mark.usefixtures("cluster")

LOCK = threading.Lock()


@task
def double(n):
    # The worker imports this module, so the unpicklable global `LOCK` need not be sent.
    with LOCK:
        return 2 * n


def test_task_can_submit_other_tasks_and_use_their_results():
    @task()
    def fibonacci(n):
        if n < 2:
            return n
        return sum(
            one.result() for one in allhands.as_completed(map(fibonacci.submit, (n - 1, n - 2)))
        )

    assert (fibonacci(8), double(n=4), task(asyncio.sleep)(0, "awake")) == (21, 8, "awake")


@pytest.mark.gate
def test_tasks_can_receive_and_return_handles_of_other_tasks():
    @task
    def again(given):
        return [double.submit(given["x"].result())]

    assert again({"x": double.submit(3)})[0].result() == 12


@pytest.mark.parametrize("calls", [1, 3])
def test_executions_that_the_tasks_of_a_parallel_return_outlive_it(calls):
    def start(n):
        return double.submit(n)

    executions = allhands.Parallel()(allhands.delayed(start)(n) for n in range(calls))
    with allhands.Executor() as executor:
        executions += executor.map(start, range(calls))
    executions += [task(start)(n) for n in range(calls)]
    # These round trips give the cluster the chance to forget the calls above.
    for _ in range(2):
        task(time.sleep)(0.03)
    assert [one.result() for one in executions] == [2 * n for n in range(calls)] * 3


def test_wait_option_delays_a_task_until_the_tasks_passed_to_it_have_finished():
    never = task(abs, delay=1000).submit(1)
    both = task(lambda a, b: (a[0].done(), b.done()), wait="a")
    assert both([task(abs, delay=0.3).submit(1)], b=never) == (True, False)
    waiting = task(lambda a: a.done(), wait=True).submit(never)
    with pytest.raises(TimeoutError):
        waiting.result(0.2)
    assert never.cancel()
    assert waiting.result()
    with pytest.raises(allhands.TaskCancelledError):
        never.result()


@pytest.mark.parametrize(
    ("retries", "tries"),
    [
        (0, 1),
        (2, 3),
        (allhands.Retries(5, when=KeyError), 1),
        (allhands.Retries(None, (0, 0), lambda e: e.args[0] < 4), 4),
    ],
)
def test_failed_task_is_retried(tmp_path, retries, tries):
    @task(retries=retries)
    def fail():
        count = len(list(tmp_path.iterdir())) + 1
        (tmp_path / str(count)).touch()
        raise ValueError(count)

    with pytest.raises(ValueError, match=str(tries)):
        fail()


def test_task_applies_timeout_and_resources_options():
    with pytest.raises(allhands.TaskTimeoutError, match=r"time\.sleep"):
        task(time.sleep, timeout=0.1)(1000)
    assert task(abs, resources={"cpus": 1, "memory": "1M"})(-1) == 1


def test_wait_all_includes_what_tasks_have_submitted(tmp_path):
    touch = task((tmp_path / "ran").touch, delay=0.2)
    task(lambda: touch.submit() and None).submit()
    allhands.wait_all()
    assert (tmp_path / "ran").exists()


def test_program_can_ask_where_its_calls_run_and_whether_they_can(cluster):
    assert allhands.is_embedded() == (cluster != "remote")
    assert task(allhands.is_embedded)() == (cluster != "remote")
    assert allhands.check(60) > 0

    with pytest.raises(allhands.ClusterError, match="inside a task"):
        task(allhands.check)()


def test_calling_a_task_from_a_thread_started_by_another_task_raises():
    @task
    def elsewhere(function, argument):
        with ThreadPoolExecutor() as threads:
            return threads.submit(function, argument).result()

    assert elsewhere(allhands.Parallel(), [allhands.delayed(abs)(-1)]) == [1]
    with pytest.raises(allhands.ClusterError, match="own thread"):
        elsewhere(double, 1)


def test_invalid_task_options_raise_when_the_task_is_defined():
    with pytest.raises(ValueError, match="unknown parameter 'x' in wait"):
        task(until, wait=["x"])
    with pytest.raises(TypeError, match="'retrys'"):
        task(until, retrys=1)
