"""Tests that programs send extra calls for workers that may yet join, within the user's limits."""

import itertools
import time
from concurrent import futures
from contextlib import closing

import joblib
import pytest
from support import until

import allhands
from allhands import delayed
from allhands._submit import _window

pytestmark = pytest.mark.usefixtures("cluster")

#: More calls than a program with two slots sends at first, and more than the 16 that a task sends
#: at once.
CALLS = 19


@pytest.fixture(params=["allhands", "joblib"])
def parallel(request):
    kind = allhands.Parallel if request.param == "allhands" else joblib.Parallel
    return lambda n_jobs=-1, **options: kind(n_jobs, "allhands", **options)


def blocked(directory, number):
    (directory / f"started-{number}").touch()
    until((directory / "go").exists)
    return number


def blocked_until_all_are_read(directory):
    yield from (delayed(blocked)(directory, number) for number in range(CALLS))
    (directory / "go").touch()


@pytest.mark.remote
@pytest.mark.gate(options={})
@pytest.mark.parametrize(
    "options", [{}, {"n_jobs": -2}, {"return_as": "generator"}, {"pre_dispatch": "2*n_jobs"}]
)
def test_generator_is_read_ahead_while_no_call_ends(parallel, options, tmp_path):
    assert list(parallel(**options)(blocked_until_all_are_read(tmp_path))) == list(range(CALLS))


@pytest.mark.remote
def test_generator_in_a_task_is_read_ahead_while_no_call_ends(parallel, tmp_path):
    nested = allhands.task(lambda: parallel()(blocked_until_all_are_read(tmp_path)))
    assert nested() == list(range(CALLS))


@pytest.mark.parametrize("options", [{"pre_dispatch": 4}, {"n_jobs": 2}])
def test_limit_of_the_user_keeps_a_generator_lazy(parallel, options):
    numbers = itertools.count()
    with pytest.raises((allhands.TaskTimeoutError, joblib.parallel.TimeoutError)):
        parallel(timeout=1.5, **options)(delayed(time.sleep)(1000) for _ in numbers)
    assert next(numbers) == 4


@pytest.mark.remote
def test_spare_calls_are_limited_by_the_size_of_the_cluster(parallel):
    numbers = itertools.count()
    with pytest.raises((allhands.TaskTimeoutError, joblib.parallel.TimeoutError)):
        parallel(timeout=4.5)(delayed(time.sleep)(1000) for _ in numbers)
    assert next(numbers) < 64


@pytest.mark.embedded
def test_generator_stays_lazy_without_a_cluster(parallel):
    test_limit_of_the_user_keeps_a_generator_lazy(parallel, {})


@pytest.mark.remote
def test_exception_of_a_generator_that_is_read_ahead_propagates(parallel):
    with pytest.raises(ZeroDivisionError):
        parallel()(delayed(time.sleep)(10_000 / (10 - n)) for n in range(CALLS))


@pytest.mark.remote
def test_generator_that_is_read_ahead_may_mutate_its_function(tmp_path):
    class Model:
        def score(self):
            return blocked(tmp_path, self.alpha)

    def calls(model):
        for number in range(CALLS):
            model.alpha = number // 10
            yield delayed(model.score)()
        (tmp_path / "go").touch()

    assert allhands.Parallel()(calls(Model())) == [number // 10 for number in range(CALLS)]


@pytest.mark.remote
@pytest.mark.gate
def test_futures_of_spare_calls_can_be_cancelled(tmp_path):
    with allhands.Executor() as executor:
        sent = [executor.submit(blocked, tmp_path, number) for number in range(CALLS)]
        until(lambda: not executor._pool._queued)
        cancelled = [future.cancel() for future in sent[:-1]]
        (tmp_path / "go").touch()
    assert cancelled == [False] * 4 + [True] * (CALLS - 5)
    assert sent[-1].result() == CALLS - 1
    assert not futures.wait(sent).not_done


@pytest.mark.remote
def test_spare_futures_are_limited_by_their_size(tmp_path, monkeypatch):
    monkeypatch.setattr(_window, "SPARE_BYTES_MAX", 250_000)
    executor = allhands.Executor()
    for _ in range(CALLS):
        executor.submit(lambda _: blocked(tmp_path, 0), bytes(100_000))
    until(lambda: executor._pool.window.spare_limit > allhands._native.next_spare_slots(0))
    spare = len(executor._pool._spare)
    executor.kill_workers()
    assert spare == 3


@pytest.mark.remote
@pytest.mark.gate
def test_shutdown_cancels_the_spare_calls_of_a_map(tmp_path):
    with allhands.Executor() as executor:
        results = executor.map(
            lambda n: blocked(tmp_path, n) if n < 4 else time.sleep(1000), range(CALLS)
        )
        (mapping,) = executor._pool._maps.values()
        until(lambda: mapping.run.counts()[0] == CALLS)
        executor.shutdown(wait=False, cancel_futures=True)
        (tmp_path / "go").touch()
    assert list(itertools.islice(results, 4)) == [0, 1, 2, 3]
    with pytest.raises(futures.CancelledError):
        next(results)


@pytest.mark.embedded
@pytest.mark.nightly
def test_results_behind_a_slow_call_take_bounded_memory():
    numbers = itertools.count()
    calls = (delayed(bytes)(16 << 20) if n else delayed(time.sleep)(1000) for n in numbers)
    results = allhands.Parallel(return_as="generator", timeout=10)(calls)
    with closing(results), pytest.raises(allhands.TaskTimeoutError):
        next(results)
    assert next(numbers) < 100


def test_progress_bar_has_a_total_once_the_generator_has_ended(capsys):
    allhands.Parallel(verbose=1)(delayed(abs)(n) for n in range(3))
    assert "0/3" in capsys.readouterr().err
