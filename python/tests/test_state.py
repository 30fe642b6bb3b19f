"""How long a task's changes last: the manual's four rules, and an `Executor`'s modules."""

import pytest

pytestmark = pytest.mark.usefixtures("cluster")

RUN = """
        import functools, os, time, allhands
        from allhands import Parallel, delayed
        def run(function, calls=6, **options):
            return Parallel(2, **{"batch_size": 1} | options)([delayed(function)()] * calls)
        def is_once_in_each_process(rows):
            return len(set(rows)) == len(dict(rows))
"""


def test_lazy_global_lasts_for_one_parallel_and_a_cache_for_longer(program):
    ended = program(f"""{RUN}
        model, memo, MISSING = None, {{}}, object()
        class Tables:
            reads = 0
            @staticmethod
            @functools.cache
            def load():
                return os.urandom(8)
        def lazy():
            global model
            model = model or os.urandom(8)
            assert memo.setdefault(0, MISSING) is MISSING
            return os.getpid(), model
        def cached():
            Tables.reads += 1
            assert Tables.reads == 1 and not hasattr(Tables, "added")
            Tables.added = True
            return os.getpid(), Tables.load()
        first, second = run(lazy), run(lazy)
        assert is_once_in_each_process(first) and not set(first) & set(second)
        later = [allhands.task(lazy)() for _ in range(4)]
        assert is_once_in_each_process(later) and not set(later) & set(first + second)
        assert is_once_in_each_process(run(cached) + run(cached))

        rows = []
        def slow():
            rows.append(time.sleep(0.21))
            return len(rows)
        assert run(slow, 3, batch_size="auto") == [1, 1, 1]
    """)
    assert "Warning" not in ended.stderr


def test_what_an_initializer_sets_lasts_and_what_it_only_reads_does_not(program):
    program(f"""{RUN}
        sizes, tables, model = [1], [], None
        def prepare():
            global model
            model = os.urandom(8)
            tables.append(sizes[0])
        def look():
            sizes.append(2)
            assert model and (sizes, tables) == ([1, 2], [1])
            return os.getpid(), model
        def outer():
            return all(run(lambda: model and tables == [1])) and bool(model)
        rows = [row for _ in range(5) for row in run(look, initializer=prepare)]
        assert is_once_in_each_process(rows) and len(set(rows)) < 5
        assert all(run(outer, 3, initializer=prepare))
        run(look, initializer=prepare)
    """)


def test_warning_names_a_global_that_is_set_together_with_a_lazy_one(program):
    ended = program(f"""{RUN}
        model, labels = None, []
        def predict():
            global model
            if model is None:
                model = labels.append("cat") or "loaded"
        run(predict)
    """)
    assert ended.stderr.count("make 'labels' None in the program too") == 1


CONFIG = """
import collections, dataclasses, threading
from random import random
@dataclasses.dataclass
class Node:
    inner: object = None
class Slotted:
    __slots__ = ("size",)
class Outer:
    class Inner:
        size = 1
FAST, mode, gone, RULES = object(), None, 1, []
tree, slotted, guarded = Node(Node(Node(1))), Slotted(), Node([threading.Lock()])
index, long, data = collections.defaultdict(list), [0] * 20_000, bytearray(1)
def counter(count=0):
    def step():
        nonlocal count
        count += 1
    return step
step = counter()
def look(table=index):
    sizes = tree.inner.inner.inner, slotted.size, Outer.Inner.size, long[-1], data[0]
    return sizes, dict(table), mode is FAST, "gone" in globals(), len(RULES)
"""


def test_executor_copies_each_change_of_a_module_or_warns_of_it(program, project):
    (project / "config.py").write_text(CONFIG)
    (project / "plugin.py").write_text(
        "import config\nconfig.RULES.append(config.guarded.inner[0])"
    )
    program("""
        import multiprocessing, random, warnings, allhands, config, plugin
        config.tree.inner.inner.inner = config.slotted.size = config.Outer.Inner.size = 2
        config.long[-1] = config.data[0] = 2
        config.index["word"].append(1), config.guarded.inner.append(1), config.step()
        config.mode = config.FAST
        del config.gone
        def draw():
            random.seed(1)
            return config.random()
        drawn = draw()
        with warnings.catch_warnings(record=True) as told:
            with allhands.Executor(1, multiprocessing.get_context("fork")) as executor:
                assert executor.submit(config.look).result() == config.look()
                assert executor.submit(draw).result() == drawn
        named = [str(one.message).split()[6] for one in told]
        assert named == ["config.guarded.inner", "config.step"], named
        with allhands.Executor(1, multiprocessing.get_context("spawn")) as executor:
            assert executor.submit(lambda: len(config.RULES)).result() == 1
    """)
