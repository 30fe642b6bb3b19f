"""Tests of changes to globals that are easy to miss, and of what a call needs without naming it."""

import pytest

pytestmark = pytest.mark.usefixtures("cluster")


@pytest.mark.parametrize(
    "make", ["[0]", "{0: 0}", "np.zeros(1)", "bytearray(1)", "[0] * 100_000", "UserList([0])"]
)
def test_equal_value_at_the_address_of_a_deleted_one_is_a_change(program, make):
    program(f"""
        import allhands, numpy as np
        from collections import UserList

        def count():
            seen[0] += 1
            return seen[0]

        with allhands.Executor(1) as executor:
            for _ in range(5):
                seen = {make}
                assert [executor.submit(count).result() for _ in range(2)] == [1, 2]
                del seen
    """)


def test_deleted_container_is_freed_without_another_call(program):
    program("""
        import allhands, time, weakref

        class Item: ...
        items = [Item()]
        item = weakref.ref(items[0])
        assert allhands.task(lambda: len(items))() == 1
        del items
        while item():
            time.sleep(0.05)
    """)


def test_change_inside_the_value_of_an_enum_member_reaches_tasks(program):
    program("""
        import allhands, enum

        class Box:
            size = 1

        class Plan(enum.Enum):
            SIZES = [1]
            BOX = Box()

        def read():
            assert Plan(Plan.BOX.value) is Plan.BOX and Plan(Plan.SIZES.value) is Plan.SIZES
            return Plan.SIZES.value[-1], Plan.BOX.value.size

        with allhands.Executor(1) as executor:
            for size in range(3):
                Plan.SIZES.value.append(size)
                Plan.BOX.value.size = size
                assert executor.submit(read).result() == (size, size)
                assert allhands.Parallel()([allhands.delayed(read)()]) == [(size, size)]
    """)


@pytest.mark.parametrize("ends", [True, False])
def test_global_that_a_thread_changes_back_during_its_pickling_is_pickled_again(program, ends):
    program(f"""
        import allhands, itertools, queue, threading

        requests, done, turns = queue.SimpleQueue(), queue.SimpleQueue(), itertools.count()

        def serve():
            for mode in iter(requests.get, None):
                state[1] = mode
                done.put(None)

        class Switch:
            def __init__(self, mode, turn):
                self.mode, self.turn = mode, turn

            def __reduce__(self):
                # Both are read by the snapshot, then by the pickler, and then by the comparison.
                if next(turns) == self.turn:
                    requests.put(self.mode)
                    done.get()
                return int, ()

        state = [Switch("evaluate", 2), "train", Switch("train", 3)]
        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        with allhands.Executor(1) as executor:
            assert executor.submit(lambda: state[1]).result() == "evaluate"
            if {ends}:
                requests.put(None)
                thread.join()
            assert executor.submit(lambda: state[1]).result() == state[1] == "train"
    """)


@pytest.mark.parametrize("nodes", ["{1, 2, 3, 4, 5}", "set(range(1000))"])
def test_set_that_a_call_has_popped_from_is_not_reused(program, nodes):
    program(f"""
        from allhands import Parallel, delayed

        graph = {{"nodes": {nodes}}}

        def any_node():
            graph["nodes"].add(node := graph["nodes"].pop())
            return node

        assert len({{*Parallel(batch_size=1)(delayed(any_node)() for _ in range(24))}}) == 1
    """)


@pytest.mark.parametrize(
    "dumps", ["pickle.dumps", "partial(pickle.dumps, protocol=0)", "dill.dumps"]
)
def test_function_that_a_library_has_pickled_finds_its_globals(program, project, dumps):
    (project / "library.py").write_text(
        "import dill as pickle\n"
        "def run(pickled, number): return pickle.loads(pickled)(number)\n"
        "def keep(pickled): global kept; kept = pickle.loads(pickled)\n"
        "def run_kept(number): return kept(number)\n"
    )
    program(f"""
        import allhands, dill, library, math, pickle, threading
        from functools import partial

        number = threading.Lock()
        A, B, C, D, E = range(5)

        def a(number): return math.sqrt(number) + A
        def b(number): return number + B
        def c(number): return number + C
        def d(number): return number + D

        class Model:
            def __call__(self, number): return number + E

        dumps = {dumps}
        with allhands.Pool(1, library.keep, [dumps(d)]) as pool:
            assert pool.apply(library.run_kept, [1]) == 4
            calls = [(dumps(abs), 1)] * 20 + [(dumps(a), 4), (dumps(b), 4)]
            assert pool.starmap(library.run, calls, 1)[-2:] == [2, 5]
            assert pool.map(partial(library.run, dumps(c)), [1]) == [3]
            assert pool.apply(library.run, (dumps(Model()), 1)) == 5
            assert pool.apply(len, [b"not a pickle of __main__."]) == 25
    """)


def test_typed_dict_and_protocol_of_the_script_travel(program):
    program("""
        import allhands, typing

        class Row(typing.TypedDict):
            size: int

        @typing.runtime_checkable
        class Sized(typing.Protocol):
            def __len__(self): ...

        read = lambda: (Row(size=1), Row.__required_keys__, isinstance([], Sized))
        assert allhands.task(read)() == read()
    """)


@pytest.mark.nightly
def test_task_of_a_notebook_has_display(program):
    ended = program("""
        from IPython.core.interactiveshell import InteractiveShell

        cell = "import allhands\\nallhands.Pool(1).apply(lambda: display([6 * 7]))"
        InteractiveShell.instance().run_cell(cell).raise_error()
    """)
    assert "[42]" in ended.stdout
