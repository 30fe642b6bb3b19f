"""`allhands.Memory`, and `cache` of a task. A new UUID shows that a function has run."""

import asyncio
import functools
from uuid import uuid4

import numpy as np
import pytest

import allhands
from allhands import Parallel, delayed

pytestmark = pytest.mark.usefixtures("cluster")


@pytest.fixture
def memory(tmp_path):
    return allhands.Memory(tmp_path, verbose=0)


@pytest.mark.parametrize("other", [np, {}.keys()])
def test_a_value_counts_beside_one_that_only_cloudpickle_knows(memory, other):
    def scaled(scale):
        settings = {"other": other, "scale": scale}
        return memory.cache(lambda: settings["scale"])

    apply = memory.cache(lambda function: function())
    assert [scaled(scale)() for scale in (2, 3)] == [2, 3]
    assert [apply(lambda n=n, other=other: n) for n in (2, 3)] == [2, 3]


def test_which_calls_are_equal(memory):
    run = memory.cache(ignore=["loud", "**"])(lambda x, y=2, loud=False, **rest: uuid4())
    assert run(1) == run(x=1) == run(1, 2, True, z=3) != run(1.0)
    assert run({"a": 1, "b": 2}) == run({"b": 2, "a": 1})
    assert run(np.ones(200_000)) == run(allhands.put(np.ones(200_000))) != run(np.zeros(200_000))
    assert run(lambda: 1) != run(lambda: 2)


def test_what_a_function_holds_counts(memory):
    def adder(n):
        return lambda x: x + n

    assert [memory.eval(adder(n), 1) for n in (1, 100)] == [2, 101]
    assert [memory.eval(functools.partial(pow, n), 2) for n in (2, 3)] == [4, 9]
    assert [memory.eval(text.upper) for text in "ab"] == ["A", "B"]


def test_tasks_share_the_cache(memory):
    run = memory.cache(lambda x: uuid4())
    assert set(Parallel()([delayed(run)(1)] * 6)) == {run(1)}


def test_looking_and_refreshing(memory):
    run = memory.cache(lambda x: uuid4())
    assert not run.check_call_in_cache(1)
    assert run(1) != run.call(1)[0] == run(1)
    shelved = run.call_and_shelve(1)
    assert shelved.get() == run(1)


@pytest.mark.parametrize("whose", ["result", "function", "memory"])
def test_clearing(memory, whose):
    run = memory.cache(lambda x: uuid4())
    shelved = run.call_and_shelve(1)
    assert run.check_call_in_cache(1)
    {"result": shelved, "function": run, "memory": memory}[whose].clear()
    with pytest.raises(KeyError):
        shelved.get()


@pytest.mark.parametrize("whose", ["result", "memory"])
def test_a_hit_does_not_run_when_the_cache_is_cleared_at_once(memory, tmp_path, whose):
    run = memory.cache(lambda: (tmp_path / uuid4().hex).touch())
    for _ in range(20):
        shelved = run.call_and_shelve()
        run(), run()
        {"result": shelved, "memory": memory}[whose].clear()
        allhands.wait_all()
        assert not run.check_call_in_cache()
    assert len(list(tmp_path.iterdir())) == 20


def test_validation(memory, tmp_path):
    def count():
        (tmp_path / uuid4().hex).touch()
        return len(list(tmp_path.iterdir()))

    never = memory.cache(count, cache_validation_callback=lambda _: False)
    daily = memory.cache(count, cache_validation_callback=allhands.expires_after(days=1))
    assert [never(), never(), daily()] == [1, 2, 2]


def test_exceptions_are_not_cached(memory, tmp_path):
    read = memory.cache(lambda: (tmp_path / "file").read_text())
    with pytest.raises(FileNotFoundError):
        read()
    (tmp_path / "file").write_text("here")
    assert read() == "here"


def test_a_long_result_may_be_written(memory):
    draw = memory.cache(lambda: np.random.default_rng().random(300_000))
    first = draw()
    first *= 2
    np.testing.assert_array_equal(first, 2 * draw())


def test_coroutines_and_no_location(memory):
    async def run():
        return uuid4()

    assert asyncio.run(memory.eval(run)) == asyncio.run(memory.eval(run))
    assert asyncio.run(allhands.Memory(None).eval(run)) != asyncio.run(memory.eval(run))


def test_results_last_until_the_source_changes(program):
    text = """
        import dataclasses, os, uuid, allhands
        @dataclasses.dataclass
        class Mark:
            value: str
        @allhands.Memory(os.getcwd()).cache
        def mark(given):
            return Mark(uuid.uuid4().hex)  # first
        assert isinstance(mark(Mark("a")), Mark)
        print(mark(Mark("a")))
    """
    assert (
        program(text).stdout
        == program("\n" + text).stdout
        != program(text.replace("first", "second")).stdout
    )


def test_of_a_task(tmp_path):
    cache = allhands.Cache(params="x", namespace=str(tmp_path), version=1)
    one = allhands.task(lambda x, y: uuid4(), cache=cache)
    edited = allhands.task(lambda x, y: None, cache=cache)
    assert one(1, "a") == edited(1, "b") != one(2, "a")
    assert allhands.task(lambda hit: hit.result())(one.submit(1, "c")) == one(1, "a")
