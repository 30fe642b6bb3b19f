"""Tests of `allhands.Memory`, and of a task's `cache` option.

Many cached functions here return a new UUID, so that a changed result shows that they ran again.
"""

import asyncio
import functools
import os
import pickle
import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import numpy as np
import pytest
from support import until

import allhands
from allhands import Parallel, delayed
from allhands._caching import _released_calls
from allhands._caching._cache import Address

pytestmark = pytest.mark.usefixtures("cluster")


@pytest.fixture
def memory(tmp_path_factory):
    return allhands.Memory(tmp_path_factory.mktemp("memory"), verbose=0)


@pytest.mark.parametrize("other", [np, {}.keys()])
def test_cache_key_covers_all_captured_values_even_if_one_needs_cloudpickle(memory, other):
    def scaled(scale):
        settings = {"other": other, "scale": scale}
        return memory.cache(lambda: settings["scale"])

    apply = memory.cache(lambda function: function())
    assert [scaled(scale)() for scale in (2, 3)] == [2, 3]
    assert [apply(lambda n=n, other=other: n) for n in (2, 3)] == [2, 3]


def test_equal_arguments_hit_the_cache(memory):
    run = memory.cache(ignore=["loud", "**"])(lambda x, y=2, loud=False, **rest: uuid4())
    assert run(1) == run(x=1) == run(1, 2, True, z=3) != run(1.0)
    assert run({"a": 1, "b": 2}) == run({"b": 2, "a": 1})
    assert run(np.ones(200_000)) == run(allhands.put(np.ones(200_000))) != run(np.zeros(200_000))
    assert run(lambda: 1) != run(lambda: 2)


def test_cache_key_includes_the_values_that_a_function_captures(memory):
    def adder(n):
        return lambda x: x + n

    assert [memory.eval(adder(n), 1) for n in (1, 100)] == [2, 101]
    assert [memory.eval(functools.partial(pow, n), 2) for n in (2, 3)] == [4, 9]
    assert [memory.eval(text.upper) for text in "ab"] == ["A", "B"]


@pytest.mark.gate
def test_tasks_share_the_cache(memory):
    # Other tests' modules read files at their import, which results would then depend on.
    allhands.shutdown()
    allhands.init(slots=2)

    run = memory.cache(lambda x: uuid4())
    assert set(Parallel()([delayed(run)(1)] * 6)) == {run(1)}


def test_cached_function_supports_cache_lookup_and_forced_rerun_and_call_and_shelve(memory):
    run = memory.cache(lambda x: uuid4())
    assert not run.check_call_in_cache(1)
    assert run(1) != run.call(1)[0] == run(1)
    shelved = run.call_and_shelve(1)
    assert shelved.get() == run(1)


@pytest.mark.parametrize("whose", ["result", "function", "memory"])
def test_cached_results_can_be_cleared(memory, whose):
    run = memory.cache(lambda x: uuid4())
    shelved = run.call_and_shelve(1)
    assert run.check_call_in_cache(1)
    {"result": shelved, "function": run, "memory": memory}[whose].clear()
    with pytest.raises(KeyError):
        shelved.get()


@pytest.mark.parametrize("whose", ["result", "memory"])
def test_cache_hit_is_not_recomputed_if_the_cache_is_cleared_right_afterwards(
    memory, tmp_path, whose
):
    run = memory.cache(lambda: (tmp_path / uuid4().hex).touch())
    for _ in range(20):
        shelved = run.call_and_shelve()
        run()
        run()
        {"result": shelved, "memory": memory}[whose].clear()
        allhands.wait_all()
        assert not run.check_call_in_cache()
    assert len(list(tmp_path.iterdir())) == 20


def test_validation_callback_rejects_stale_results(memory, tmp_path):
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


def test_large_cached_result_is_writable(memory):
    draw = memory.cache(lambda: np.random.default_rng().random(300_000))
    first = draw()
    first *= 2
    np.testing.assert_array_equal(first, 2 * draw())


def test_coroutine_results_are_cached_unless_the_cache_location_is_none(memory):
    async def run():
        return uuid4()

    assert asyncio.run(memory.eval(run)) == asyncio.run(memory.eval(run))
    assert asyncio.run(allhands.Memory(None).eval(run)) != asyncio.run(memory.eval(run))


def test_results_stay_cached_until_the_code_of_the_function_is_edited(program):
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
        == program("\n" + text.replace("first", "second")).stdout
        != program(text.replace(".hex", ".hex[1:]")).stdout
    )


@pytest.mark.gate
def test_task_with_cache_option_reuses_results(tmp_path):
    cache = allhands.Cache(params="x", namespace=str(tmp_path), version=1)
    one = allhands.task(lambda x, y: uuid4(), cache=cache)
    edited = allhands.task(lambda x, y: None, cache=cache)
    assert one(1, "a") == edited(1, "b") != one(2, "a")
    assert allhands.task(lambda hit: hit.result())(one.submit(1, "c")) == one(1, "a")


def test_cached_function_runs_in_the_calling_process_on_a_cache_miss(memory):
    where = memory.cache(lambda n, lock: os.getpid(), ignore=["lock"])
    assert where(0, threading.Lock()) == os.getpid()
    assert all(Parallel()([delayed(lambda n: where(n, None) == os.getpid())(n) for n in (1, 2)]))


def test_cache_miss_is_computed_even_if_all_workers_are_busy(memory, tmp_path):
    busy = [allhands.task(until).submit((tmp_path / "go").exists) for _ in range(2)]
    run = memory.cache(lambda length: (uuid4(), bytes(length)))
    assert run(1) == run(1)
    large = run.call_and_shelve(3 << 20)
    assert large.get() == run(3 << 20)
    (tmp_path / "go").touch()
    assert all(one.result() for one in busy)


@pytest.mark.gate(length=3 << 20)
@pytest.mark.parametrize("length", [1, 3 << 20])
def test_equal_cached_calls_run_the_function_once(memory, tmp_path, length):
    @memory.cache
    def slow():
        (tmp_path / uuid4().hex).touch()
        # This nested call needs a slot. It should get one, although all slots are taken by tasks
        # that wait for this function's result.
        return Parallel()([delayed(time.sleep)(0.3)]), bytes(length)

    with ThreadPoolExecutor() as threads:
        here = [threads.submit(slow) for _ in range(2)]
        there = Parallel(batch_size=1)([delayed(slow)()] * 4)
    assert there + [one.result() for one in here] == [([None], bytes(length))] * 6
    assert len(list(tmp_path.iterdir())) == 1


@pytest.mark.parametrize("end", ["raise", "crash", "cancel"])
def test_second_caller_runs_a_cached_function_if_the_first_caller_fails(memory, tmp_path, end):
    @memory.cache(ignore=["fails"])
    def run(fails):
        if fails:
            (tmp_path / "begun").touch()
            time.sleep(1000 if end == "cancel" else 0.1)
            raise KeyError if end == "raise" else os._exit(1)
        return 1

    first = allhands.task(run).submit(True)
    until((tmp_path / "begun").exists)
    if end == "cancel":
        first.cancel()
    assert run(False) == 1
    first.cancel()


def test_recursive_call_with_the_same_cache_key_does_not_deadlock(memory):
    @memory.cache(ignore=["levels"])
    def run(levels):
        return [run(1), *Parallel()([delayed(run)(0)])] if levels == 2 else levels

    assert run(2) == [1, 1]


def test_function_that_modifies_its_own_captured_variables_still_hits_the_cache(memory):
    calls = []
    settings = {"rate": 1}
    run = memory.cache(lambda: calls.append(1) or settings["rate"])
    assert [run(), run(), len(calls)] == [1, 1, 1]
    settings["rate"] = 2
    assert run() == 2


def test_cached_function_still_returns_an_unpicklable_result(memory):
    with pytest.warns(Warning, match="cannot cache the result"):
        assert memory.eval(threading.Lock).acquire()


def test_relative_cache_location_depends_on_the_working_directory(tmp_path, monkeypatch):
    def draw():
        return uuid4()

    name = uuid4().hex
    seen = []
    for project in "one", "two", "one":
        (tmp_path / project).mkdir(exist_ok=True)
        monkeypatch.chdir(tmp_path / project)
        seen.append([allhands.Memory(name).eval(draw), allhands.Memory(namespace=name).eval(draw)])
    assert seen[0] == seen[2]
    assert (seen[0][0] != seen[1][0], seen[0][1] == seen[1][1]) == (True, True)


def test_cached_results_survive_an_upgrade_of_allhands(program):
    text = """
        import os, sys, uuid, allhands
        allhands._native.VERSION = sys.argv[1]
        print(allhands.Memory(os.getcwd()).eval(uuid.uuid4))
    """
    assert program(text, "0.1.0").stdout == program(text, "9.0.0").stdout


@pytest.mark.parametrize("which", ["legacy_digest", "digest"])
def test_result_under_a_key_of_the_first_release_is_used_only_on_request(
    tmp_path, monkeypatch, which
):
    def run(function):
        return uuid4()

    (tmp_path / "link").symlink_to(tmp_path)
    memory = allhands.Memory(tmp_path / "link" / "cache")
    cached = memory.cache(run)
    key = _released_calls.Key(run, {"function": until}, by_code=True, is_source_hashed=True)
    old = cached._caching.entry(Address(memory.location, None, getattr(key, which)))
    assert old.store(("released", {"time": 0, "duration": 0}, b""), 0)

    assert not cached.check_call_in_cache(until)
    monkeypatch.setenv("ALLHANDS_RESUME", "any-build")
    assert cached(until) == cached.call_and_shelve(until).get() == "released"
    monkeypatch.delenv("ALLHANDS_RESUME")
    assert cached(until) != "released"


def test_removing_the_cache_directory_invalidates_its_results(memory):
    shutil.rmtree(memory.location)
    draw = memory.cache(lambda: uuid4())
    seen = set()
    with allhands.Executor(1) as executor:
        for _ in range(3):
            seen |= {executor.submit(draw).result(), draw()}
            shutil.rmtree(memory.location)
    assert len(seen) == 3


@pytest.mark.gate
def test_cluster_worker_gets_cache_hits_even_without_the_cache_directory(memory, cluster):
    draw = memory.cache(lambda: uuid4())
    first = draw()
    got = allhands.task(lambda: shutil.rmtree(memory.location) or draw())()
    assert (got == first) == (cluster == "remote")


def test_symlinks_in_a_cache_location_are_resolved(tmp_path):
    def draw():
        return uuid4()

    link = tmp_path / "current"
    seen = []
    for name in "one", "two", "one":
        (tmp_path / name).mkdir(exist_ok=True)
        link.unlink(missing_ok=True)
        link.symlink_to(name)
        seen.append(allhands.Memory(link).eval(draw))
    assert seen[1] != seen[0] == seen[2] == allhands.Memory(tmp_path / "one").eval(draw)
    allhands.Memory(tmp_path / "one").clear()
    assert allhands.Memory(link).eval(draw) != seen[0]


def test_caching_works_if_the_directory_cannot_be_created():
    draw = allhands.Memory(f"/dev/null/{uuid4()}").cache(lambda: uuid4())
    assert draw() == draw() == allhands.task(draw)()


def test_result_of_a_cached_coroutine_can_be_shelved_and_computed_again(memory):
    @memory.cache
    async def draw(items):
        return len(items), uuid4()

    async def main():
        shelved = await draw.call_and_shelve([])
        assert isinstance(shelved, allhands.MemorizedResult)
        assert pickle.loads(pickle.dumps(shelved)).get() == shelved.get() == await draw([])
        value, metadata = await draw.call([])
        assert (value, "duration" in metadata) == (await draw([]), True)
        assert value != (await draw.call([]))[0] == await draw([])

    # Outside an event loop, there is nothing to await.
    assert draw.call([1])[0] == draw.call_and_shelve([1]).get()
    asyncio.run(main())


def test_forced_rerun_of_a_cached_coroutine_uses_the_awaiting_event_loop(memory):
    @memory.cache(ignore=["gate"])
    async def passed(n, gate):
        return await gate + n

    async def main():
        gate = asyncio.get_running_loop().create_future()
        first = asyncio.create_task(passed.call(1, gate))
        others = asyncio.gather(passed.call_and_shelve(2, gate), passed.call(3, gate))
        await asyncio.sleep(0)
        gate.set_result(10)
        shelved, (value, _) = await others
        assert ((await first)[0], shelved.get(), value) == (11, 12, 13)
        assert type(await passed.call(4, gate)) is tuple

    asyncio.run(main())
