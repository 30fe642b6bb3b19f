"""Tests that scheduling options, such as retries and timeouts, work with every calling API."""

import operator
import os
import time
from concurrent import futures
from datetime import datetime, timedelta
from functools import partial
from itertools import islice

import joblib
import pytest
from support import alone, fail_if_first, until

import allhands
from allhands import delayed
from allhands._units import size_in_bytes

pytestmark = pytest.mark.usefixtures("cluster")


def parallel(function, items, **policy):
    return allhands.Parallel(**policy)(delayed(function)(item) for item in items)


def mapped(function, items, **policy):
    with allhands.Executor(**policy) as executor:
        return list(executor.map(function, items))


def submitted(function, items, **policy):
    with allhands.Executor(**policy) as executor:
        return [future.result() for future in [executor.submit(function, item) for item in items]]


def backend(function, items, **policy):
    with allhands.joblib(**policy):
        return joblib.Parallel()(joblib.delayed(function)(item) for item in items)


def tasks(function, items, **policy):
    task = allhands.task(function).options(**policy)
    return [execution.result() for execution in [task.submit(item) for item in items]]


each_interface = pytest.mark.parametrize("run", [parallel, mapped, submitted, backend, tasks])


@pytest.mark.gate(run=parallel)
@each_interface
def test_only_the_call_that_failed_is_retried(run, tmp_path):
    def flaky(n):
        with (tmp_path / str(n)).open("a") as file:
            file.write("x")
        if n == 37 and (tmp_path / "37").read_text() == "x":
            raise OSError
        return n

    retries = allhands.Retries(1, backoff=(0.001, 0.001), when=OSError)
    assert run(flaky, range(60), retries=retries) == list(range(60))
    assert [path.name for path in tmp_path.iterdir() if path.read_text() != "x"] == ["37"]


@pytest.mark.gate(run=tasks, limit="timeout")
@each_interface
@pytest.mark.parametrize("limit", ["timeout", "deadline"])
def test_time_limit_ends_a_call(run, limit):
    with pytest.raises(allhands.TaskTimeoutError):
        run(time.sleep, [1000], **{limit: 0.2})


def test_timeout_error_shows_the_stack_trace_of_the_task():
    def stuck(seconds):
        time.sleep(seconds)

    # The error should show where the task was stuck. On a loaded machine a call may time out before
    # it has reached the function, so try increasing limits.
    limits = (0.3 * 2**n for n in range(7))
    errors = (parallel(stuck, [1000], timeout=limit, on_error="collect")[0] for limit in limits)
    assert any(" in stuck" in str(error) for error in errors)


@pytest.mark.embedded
@each_interface
def test_resources_and_env_options_apply_to_tasks(run, tmp_path):
    def probe(_):
        return alone(tmp_path), os.environ["COLOUR"], os.environ["OMP_NUM_THREADS"]

    policy = {"resources": {"cpus": 2}, "env": {"COLOUR": "red"}, "priority": 3}
    assert run(probe, range(3), idempotent=False, **policy) == [(True, "red", "2")] * 3


@each_interface
def test_speculate_is_accepted_unless_calls_must_not_run_twice(run):
    assert run(operator.neg, range(3), speculate=True) == [0, -1, -2]
    with pytest.raises(ValueError, match="speculate=True starts a slow call a second time"):
        run(operator.neg, range(3), speculate=True, idempotent=False)


@each_interface
def test_cancel_group_cancels_the_calls_in_that_group(run):
    def stop(_):
        allhands.cancel_group("night")
        time.sleep(1000)

    with pytest.raises(allhands.TaskCancelledError):
        run(stop, [0], group="night")


def test_cancel_group_also_cancels_futures_still_queued_in_the_program():
    with allhands.Executor(group="day") as executor:
        waiting = [executor.submit(time.sleep, 1000) for _ in range(50)]
        allhands.cancel_group("day")
        assert executor.submit(abs, -1).result() == 1
    assert all(future.cancelled() or future.exception() for future in waiting)


@pytest.mark.parametrize(
    "option", [{"retries": "3"}, {"priority": None}, {"env": None}, {"resources": {"cpus": 0.5}}]
)
def test_error_names_the_option_with_a_wrong_type(option):
    with pytest.raises(TypeError, match=f"^{next(iter(option))}.* must be"):
        allhands.Parallel(**option)


@pytest.mark.parametrize("make", [allhands.Parallel, allhands.Executor, allhands.task(abs).options])
def test_error_names_the_unknown_option(make):
    with pytest.raises(TypeError, match="retrys"):
        make(retrys=1)


@pytest.mark.parametrize("jobs", [1, -1])
def test_exceptions_are_returned_as_results_when_on_error_is_set_to_collect(jobs):
    results = parallel(int, "1x3y", on_error="collect", n_jobs=jobs)
    assert [type(one) for one in results] == [int, ValueError, int, ValueError]
    assert len(parallel(int, "1x3", fail_after=2, n_jobs=jobs)) == 3
    with pytest.raises(ValueError, match="literal"):
        parallel(int, "1x3y", fail_after=2, n_jobs=jobs)


def test_timeout_applies_per_call_when_errors_are_collected():
    results = parallel(time.sleep, [0, 1000, 0], on_error="collect", timeout=2)
    assert [type(one) for one in results] == [type(None), allhands.TaskTimeoutError, type(None)]


def test_calls_unfinished_at_the_deadline_fail_with_a_deadline_error():
    results = parallel(time.sleep, [1000] * 30, on_error="collect", deadline=0.2)
    assert len(results) == 30
    assert all(isinstance(one, allhands.TaskTimeoutError) for one in results)


def test_deadline_covers_the_time_that_a_generator_takes():
    def slow():
        while True:
            time.sleep(0.05)
            yield 1

    with pytest.raises(allhands.TaskTimeoutError):
        parallel(abs, slow(), deadline=0.5)
    with pytest.raises(allhands.TaskTimeoutError):
        allhands.Parallel(deadline=0.5).reduce(map(delayed(abs), slow()), operator.add)
    results = parallel(abs, islice(slow(), 15), deadline=0.3, on_error="collect")
    assert len(results) == 15
    assert all(one == 1 or isinstance(one, allhands.TaskTimeoutError) for one in results)


@pytest.mark.parametrize("run", [parallel, mapped, submitted, backend])
@pytest.mark.parametrize("own", [{}, {"priority": 1}])
def test_policy_applies_to_a_decorated_task(run, own, tmp_path):
    @allhands.task(**own)
    def crash(path, code):
        with path.open("a") as file:
            file.write("x")
        os._exit(code)

    with pytest.raises(allhands.TaskCrashedError):
        run(partial(crash, code=3), [tmp_path / "runs"], idempotent=False)
    assert (tmp_path / "runs").read_text() == "x"
    limit = {"timeout": 0.2, "retries": allhands.Retries(0)}
    with pytest.raises(allhands.TaskTimeoutError):
        run(allhands.task(time.sleep, **own), [1000], **limit)


def test_decorated_task_runs_in_the_process_of_its_executor():
    with allhands.Executor(1) as executor:
        plain = executor.submit(os.getpid)
        decorated = executor.submit(allhands.task(os.getpid))
        assert plain.result() == decorated.result()


def test_negative_resource_is_refused():
    with pytest.raises(ValueError, match=r"resources\['cpus'\] must be from 0"):
        allhands.Parallel(resources={"cpus": -1})


def test_env_option_applies_even_with_n_jobs_1():
    assert parallel(os.getenv, ["COLOUR"], n_jobs=1, env={"COLOUR": "red"}) == ["red"]


@pytest.mark.gate(jobs=-1)
@pytest.mark.parametrize("jobs", [1, -1])
def test_reduce_combines_results_in_input_order(jobs):
    run = allhands.Parallel(jobs)
    assert run.reduce(map(delayed(str), range(40)), operator.add) == "".join(map(str, range(40)))
    assert run.reduce([delayed(str)(1)], operator.add, "0") == "01"
    assert run.reduce([], operator.add, 7) == 7
    with pytest.raises(ValueError, match="literal"):
        run.reduce(map(delayed(int), "12x"), operator.add)


def test_reduce_ends_at_the_first_exception_or_timeout(tmp_path):
    with pytest.raises(KeyError, match="gone"):
        allhands.Parallel().reduce([delayed(fail_if_first)(tmp_path)] * 21, max)
    with pytest.raises(allhands.TaskTimeoutError):
        allhands.Parallel(timeout=timedelta(seconds=0.1)).reduce([delayed(time.sleep)(1000)], max)


def test_each_call_of_a_chunk_has_its_own_idempotency_key():
    def key(_):
        return allhands.context().idempotency_key

    async def awaited(_):
        return key(_)

    for function in (key, awaited):
        calls = [delayed(function)([]) for _ in range(20)]
        assert len(set(allhands.Parallel(batch_size=5)(calls))) == 20
        with allhands.joblib():
            assert len(set(joblib.Parallel(batch_size=5)(calls))) == 20


def test_context_describes_the_running_task():
    def probe():
        own = allhands.context()
        own.progress(1, 2)
        return own.task, own.cancelled(), own.deadline > time.monotonic()

    execution = allhands.task(probe, timeout=100).submit()
    assert execution.result() == (execution.id, False, True)
    keys = parallel(lambda _: allhands.context().idempotency_key, range(50))
    assert len(set(keys)) == 50
    assert (allhands.context().task, allhands.context().cancelled()) == (None, False)


def test_wait_splits_tasks_into_done_and_not_done():
    slow = allhands.task(time.sleep).submit(1000)
    wrong = allhands.task(int).submit("x")
    for condition in (futures.FIRST_COMPLETED, futures.FIRST_EXCEPTION):
        assert allhands.wait([slow, wrong], return_when=condition) == ({wrong}, {slow})
    assert allhands.wait([slow, wrong], timeout=0.01).not_done == {slow}
    slow.cancel()
    assert allhands.wait([slow, wrong]).not_done == set()
    assert isinstance(wrong.exception(), ValueError)


def test_task_decorator_works_on_methods():
    class Shop:
        def __init__(self, price):
            self.price = price

        @allhands.task(retries=1)
        def total(self, count):
            return self.price * count, os.getpid()

        @classmethod
        @allhands.task
        def named(cls, suffix):
            return cls.__name__ + suffix

    assert Shop.named("s") == Shop(1).named("s") == "Shops"
    assert Shop(2).total(3)[0] == Shop.total(Shop(3), 2)[0] == 6
    total, process = Shop(4).total.options(priority=1).submit(2).result()
    assert (total, process != os.getpid()) == (8, True)
    assert parallel(Shop(5).total, [1])[0][0] == 5


def test_task_method_may_get_its_own_object_as_an_argument():
    class Shop:
        @allhands.task
        def count(self, *items):
            return len(items)

        @allhands.task
        def is_same(self, other):
            return self is other

    shop = Shop()
    assert shop.count(shop, 1) == shop.count(1, 2) == 2
    assert shop.is_same(shop)
    assert not shop.is_same(Shop())


def test_postponed_call_is_replaced_by_a_newer_call_with_the_same_defer_option():
    later = allhands.task(str).options(start_at=datetime.now() + timedelta(seconds=2), defer="key")
    assert [one.result() for one in [later.submit(1), later.submit(2)]] == ["2", "2"]


@pytest.mark.usefixtures("_shared_disk")
def test_a_detached_job_outlives_its_program(cluster, program, tmp_path):
    if cluster == "embedded":
        with pytest.raises(allhands.ClusterError, match="embedded"):
            allhands.detached("nightly")
        return
    text = """
        import os, sys, time, allhands

        def square(n, go):
            while not os.path.exists(go):
                time.sleep(0.01)
            return n * n

        allhands.init(name="launcher")
        with allhands.detached("nightly", keep=600) as job:
            for n in range(5):
                job.submit(square, n, sys.argv[1])
        print(job.id)
    """
    job = allhands.job(int(program(text, tmp_path / "go").stdout))
    assert (job.name, job.progress()) == ("nightly", (0, 0, 5))
    (tmp_path / "go").touch()
    assert sorted(one.result() for one in job.results()) == [0, 1, 4, 9, 16]
    until(lambda: job.progress().ended == 5)


@pytest.mark.gate
@pytest.mark.remote
@pytest.mark.usefixtures("_shared_disk")
def test_program_can_read_the_results_of_its_own_detached_job():
    with allhands.detached("nightly") as nightly:
        submitted = nightly.submit(abs, -1)
    # Read the job twice while the earlier executions still exist, as happens in a notebook.
    first, second = ([*allhands.job(nightly.id).results()] for _ in range(2))
    assert [one.result() for one in (*first, *second, submitted)] == [1, 1, 1]


@pytest.mark.gate
@pytest.mark.remote
@pytest.mark.usefixtures("_shared_disk")
def test_call_of_a_detached_job_can_take_another_as_an_argument():
    with allhands.detached("nightly") as nightly:
        first = nightly.submit(abs, -1)
        second = nightly.submit(lambda one: one.result() + 1, first)
    assert second.result() == 2


def test_size_options_accept_the_units_that_the_cli_prints():
    assert [*map(size_in_bytes, ["2G", "2 GiB", "2GB"])] == [2 << 30, 2 << 30, 2 * 10**9]
