"""Tests that a call which cannot be pickled is reported at once, and stops its map."""

import pickle
import threading
import warnings

import pytest

import allhands
from allhands._submit import _warnings

pytestmark = pytest.mark.usefixtures("cluster")


@pytest.fixture(autouse=True)
def _nothing_said_yet():
    _warnings._warned_subjects.clear()


class Refusing:
    def __init__(self):
        self.attempts = 0

    def __reduce__(self):
        self.attempts += 1
        raise TypeError("cannot pickle this model")

    def score(self, number):
        return number


@pytest.mark.parametrize(
    "start",
    [
        lambda pool, _, lock: pool.apply_async(id, [lock]),
        lambda pool, _, lock: pool.map_async(id, [lock]),
        lambda pool, _, lock: (pool.imap(id, [lock]), pool.close(), pool.join()),
        lambda _, executor, lock: executor.submit(id, lock),
        lambda _, executor, lock: executor.map(id, [lock]),
    ],
)
def test_call_whose_result_nobody_reads_gives_a_warning(start):
    with (
        allhands.Pool() as pool,
        allhands.Executor() as executor,
        pytest.warns(RuntimeWarning, match="a call will not run.*_thread.lock"),
    ):
        start(pool, executor, threading.Lock())


def test_call_that_is_awaited_only_raises():
    with allhands.Pool() as pool, warnings.catch_warnings(record=True, action="always") as told:
        for call in pool.apply, pool.map:
            with pytest.raises(TypeError):
                call(id, [threading.Lock()])
    assert not told


def test_warning_does_not_become_an_error(capsys):
    with allhands.Executor() as executor, warnings.catch_warnings(action="error"):
        future = executor.submit(id, threading.Lock())
    assert isinstance(future.exception(), pickle.PicklingError)
    assert "a call will not run" in capsys.readouterr().err


@pytest.mark.filterwarnings("ignore:a call will not run")
@pytest.mark.parametrize("way", ["executor.map", "pool.map", "pool.imap"])
def test_refused_function_is_not_pickled_for_each_item(way):
    model = Refusing()
    with allhands.Pool() as pool, allhands.Executor() as executor:
        owner, _, method = way.partition(".")
        run = getattr({"pool": pool, "executor": executor}[owner], method)
        with pytest.raises((TypeError, pickle.PicklingError)):
            list(run(model.score, range(1000), chunksize=1))
        pool.close()
        pool.join()
    assert model.attempts < 5


@pytest.mark.filterwarnings("ignore:a call will not run")
def test_map_gives_up_at_a_refused_argument_but_imap_goes_on():
    later = Refusing()
    with allhands.Pool() as pool, allhands.Executor() as executor:
        results = executor.map(abs, [-1, Refusing(), later])
        assert next(results) == 1
        with pytest.raises(pickle.PicklingError):
            next(results)
        with pytest.raises(TypeError):
            pool.map(abs, [-1, Refusing(), later], 1)
        assert later.attempts == 0
        results = pool.imap(abs, [Refusing(), -2])
        with pytest.raises(TypeError):
            next(results)
        assert list(results) == [2]
