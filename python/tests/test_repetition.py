"""Tests that repeating a `submit` or a `wait` neither repeats its work nor leaks memory."""

import re
from concurrent.futures import FIRST_COMPLETED
from pathlib import Path

import pytest
from support import DevCluster

import allhands


def test_every_change_reaches_the_next_call_of_a_task(program):
    program("""
        import allhands, types

        def make():
            cell = 0
            def inner(default=0):
                return cell, default, number, table, vars(helper), globals().get("late")
            return inner

        number, table, helper = 0, {"a": [0], "b": []}, make()

        @allhands.task
        def show(n, text=""):
            return repr((n, text, helper()))

        show(0)
        for change in [
            "number = False",
            "number = 0.0",
            "number = -0.0",
            "table['a'][0] = 1",
            "table['b'].append(table['a'].pop())",
            "table['a'] = table.pop('a')",
            "helper.__closure__[0].cell_contents = 1",
            "helper.__defaults__ = (1,)",
            "helper.note = 1",
            "late = 1",
            "del late",
            "number = types.SimpleNamespace()",
            "number.field = 1",
            "helper = lambda: 1",
            "helper.__code__ = (lambda: 2).__code__",
        ]:
            exec(change)
            for n in range(2):
                assert show(n, text=change) == show.func(n, change), change
    """)


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(2, 10))]
)
def test_tasks_see_random_changes_of_globals(program, seed):
    program(Path(__file__).with_name("changing_globals.py").read_text(), str(seed), "120")


WAYS = """
        import allhands, joblib

        def with_joblib(function):
            with allhands.joblib():
                return joblib.Parallel()([joblib.delayed(function)(0)])[0]

        executor, pool = allhands.Executor(), allhands.Pool()
        ways = {
            "task": lambda function: allhands.task(function)(0),
            "Executor": lambda function: executor.submit(function, 0).result(),
            "Pool": lambda function: pool.map(function, range(20))[0],
            "Parallel": lambda function: allhands.Parallel()([allhands.delayed(function)(0)])[0],
            "joblib": with_joblib,
        }
"""


@pytest.mark.usefixtures("cluster")
def test_only_the_globals_that_have_changed_are_pickled_again(program):
    program(
        WAYS
        + """
        import dataclasses, enum, functools, logging, pathlib, re, typing, numpy as np
        from allhands._serialize._globals import _Packer

        @dataclasses.dataclass
        class Point:
            x: list[int] = dataclasses.field(default_factory=list)

        class Pair(typing.NamedTuple):
            left: int | None

        class Side(enum.Enum):
            BUY = 1

        TABLE = {str(n): [n] for n in range(10_000)}
        MIXED = [Point(), Pair(1), Side.BUY, {1}, np.ones(3), np.ones(200_000), np.sin, len]
        MIXED += re.compile("a"), pathlib.Path("a"), logging.getLogger("a"), np.random.default_rng()

        @functools.cache
        def helper():
            return len(TABLE) + len(MIXED)

        def work(n):
            return helper() and step

        pickled, dump = [], _Packer._dump
        _Packer._dump = lambda *args: pickled.extend(name for _, name in args[1]) or dump(*args)
        for name, call in ways.items():
            for step in range(4):
                pickled.clear()
                assert call(work) == step
            assert pickled == ["", "step"], (name, pickled)
    """
    )


@pytest.mark.parametrize(("way", "calls_max"), [("task", 60), ("executor", 70)])
def test_submit_makes_few_python_calls(program, way, calls_max):
    script = """
        import allhands, functools, sys

        RATES = {"EUR": 1.1}

        def price(order):
            return order["count"] * RATES[order["currency"]]

        task = allhands.task(price).submit
        executor = functools.partial(allhands.Executor().submit, price)
        submit = globals()[sys.argv[1]]
        for n in range(3):
            events = []
            sys.setprofile(lambda frame, event, _: events.append(event))
            future = submit({"count": n, "currency": "EUR"})
            sys.setprofile(None)
            future.result()
        print(events.count("call"))
    """
    assert int(program(script, way).stdout) <= calls_max


@pytest.mark.remote
@pytest.mark.gate
def test_submitted_calls_share_log_entries_and_send_their_function_once(program, tmp_path):
    script = """
        import allhands, os, signal

        SALT = os.urandom(20_000)

        @allhands.task
        def salted(n):
            return n + len(SALT)

        salted(0)

        # A cluster that keeps up with a slow program gets its calls one by one.
        coordinator = int(os.environ["COORDINATOR"])
        os.kill(coordinator, signal.SIGSTOP)
        try:
            calls = [salted.submit(n) for n in range(3000)]
        finally:
            os.kill(coordinator, signal.SIGCONT)
        assert calls[-1].result() == 22_999
    """
    with DevCluster(tmp_path, 1, "--http") as cluster:
        coordinator = str(cluster.pid("coordinator.1"))
        program(script, ALLHANDS_CLUSTER=str(cluster.directory), COORDINATOR=coordinator)
        entries = cluster.metric("raft_last_applied_index")
        io = Path(f"/proc/{coordinator}/io").read_text()
    # Sent separately, each of the 3000 calls would take two log entries, one for its arguments and
    # one for its outcome. The calls should share entries instead.
    assert entries < 1500
    assert int(re.search(r"wchar: (\d+)", io)[1]) < 3000 * 20_000 / 4


@pytest.mark.usefixtures("cluster")
def test_frozen_globals_are_taken_once(program):
    program(
        WAYS
        + """
        for name, call in ways.items():
            allhands.freeze_globals()
            items, number = [1], 1
            def read(n):
                return items, number
            assert call(read) == ([1], 1), name
            items.append(2)
            number = 2
            assert call(read) == call(lambda n: read(n)) == ([1], 1), name
            read = lambda n: (number, items)
            assert call(lambda n: read(n)) == (1, [1]), name
            del items
            assert call(read) == (1, [1]), name
            read = abs
            assert call(lambda n: read(-7)) == 7, name
            read = lambda n: (number, items)
            items = [3]
            allhands.freeze_globals()
            assert call(read) == (2, [3]), name
        number = 4
        assert allhands.Pool().apply(read, [0]) == (4, [3])
    """
    )


def test_results_that_are_stored_under_keys_never_use_frozen_globals(program):
    program("""
        import allhands
        allhands.freeze_globals()
        apply = allhands.task(lambda function: function(), cache=True)
        for number in range(2):
            assert allhands.Parallel()([allhands.delayed(lambda: number)()]) == [0]
            assert apply(lambda: number) == number
            named = allhands.Parallel(name="frozen")
            assert named([allhands.delayed(lambda: number)()]) == [number]
    """)


@pytest.mark.usefixtures("cluster")
def test_copy_that_a_task_has_kept_is_not_given_to_a_later_call(program):
    program("""
        import allhands, functools, os

        def keep(values):
            kept = vars(os).setdefault("kept", [])
            kept.append(values["items"])
            return len(set(map(id, kept))) == len(kept)

        def keep_global():
            return keep(SETTINGS)

        for SETTINGS in {"items": []}, {"items": {1}}:
            calls = (allhands.delayed(keep_global)() for _ in range(12))
            assert all(allhands.Parallel(batch_size=1)(calls))
            task = allhands.task(lambda values=SETTINGS: keep(values))
            assert all(task() for _ in range(12))
    """)


@pytest.mark.usefixtures("cluster")
def test_closure_that_is_in_two_places_stays_one_object(program):
    program(
        WAYS
        + """
        def make():
            return lambda: 0

        hook = make()
        HOOKS = [hook]
        for name, call in ways.items():
            assert call(lambda _: hook in HOOKS), name
        is_hook = allhands.task(lambda function: function is hook)
        assert [is_hook(one) for one in (make(), make(), hook, make())] == [0, 0, 1, 0]
    """
    )


def test_program_that_mostly_checks_a_global_is_told_once(program):
    ended = program("""
        import allhands, time

        class Slow:
            def __reduce__(self):
                now[0] += 1000
                return bytes, (bytes(100_000),)

        now = [time.perf_counter()]
        time.perf_counter = lambda: now[0]
        FRAME, small = Slow(), 1
        for _ in range(6):
            allhands.task(lambda: len(FRAME) + small)()
    """)
    [line] = ended.stderr.splitlines()
    assert "'FRAME'" in line
    assert "allhands.freeze_globals()" in line


def test_kept_pickle_does_not_keep_a_deleted_global_in_memory(program):
    program("""
        import allhands, sys, time, weakref, numpy as np

        text = "x" * int("1000000")
        references = sys.getrefcount(text)
        TEXTS, ARRAYS = [text], [np.ones(300_000)]
        array = weakref.ref(ARRAYS[0])
        with allhands.Pool() as pool:
            for _ in range(3):
                assert pool.apply(lambda: len(TEXTS + ARRAYS)) == 2
            assert pool.apply(lambda read: read(), [lambda own=text: len(own)]) == len(text)
            TEXTS.clear()
            del ARRAYS
            assert array() is None
            while sys.getrefcount(text) > references:
                time.sleep(0.05)
    """)


def test_repeated_wait_keeps_no_memory(program):
    program("""
        import allhands, resource
        from concurrent.futures import FIRST_COMPLETED

        calls = [allhands.task(abs, delay=3600).submit(0)]
        calls += [allhands.Execution(calls[0]._handle) for _ in range(9)]
        calls.append(allhands.task(abs).submit(0))
        calls[-1].result()
        pages = lambda: int(open("/proc/self/statm").read().split()[1])
        before = pages()
        for _ in range(10_000):
            assert allhands.wait(calls, return_when=FIRST_COMPLETED).done == {calls[-1]}
        assert (pages() - before) * resource.getpagesize() < 3 << 20
        calls[0].cancel()
    """)


@pytest.mark.usefixtures("cluster")
def test_task_that_waits_for_many_calls_learns_of_the_last_ones():
    @allhands.task
    def gather():
        never = [allhands.task(abs, delay=3600).submit(0) for _ in range(70)]
        late = [allhands.task(abs, delay=n / 10).submit(n) for n in range(4)]
        ended = allhands.as_completed(never + late)
        results = sorted(next(ended).result() for _ in late)
        last = allhands.task(abs).submit(4)
        [done], left = allhands.wait([*never, last], return_when=FIRST_COMPLETED)
        return [*results, done.result()], sum(one.cancel() for one in left)

    assert gather() == ([0, 1, 2, 3, 4], 70)
