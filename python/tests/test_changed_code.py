"""Tests which edits and upgrades make cached calls and named runs compute again, and what is said.

The functions return a random mark, so that an equal mark shows a stored result.
"""

import pickle
import random
import textwrap
from uuid import uuid4

import pytest

import allhands
from allhands._caching._cache import Address
from allhands._caching._keys import Key

#: Calls `work(1)` in each of the three ways, and prints a line for each.
ALL_WAYS = """
import allhands, os
def marked(x): return work(x), os.urandom(8).hex()
print(*allhands.Memory("cache").cache(marked)(1))
print(*allhands.task(marked, cache=True)(1))
print(*allhands.Parallel(2, name="run")([allhands.delayed(marked)(1)])[0])
"""

ANY_BUILD = {"ALLHANDS_RESUME": "any-build"}


@pytest.fixture
def start(program, project):
    """Returns a function that writes `files` into the project, and runs a script there."""

    def run(text, files=(), **env):
        for name, contents in dict(files).items():
            (project / name).parent.mkdir(parents=True, exist_ok=True)
            (project / name).write_text(textwrap.dedent(contents))
        own = {"PYTHONDONTWRITEBYTECODE": "1", "ALLHANDS_CACHE": f"{project}.cache"}
        return program(text, **own | env)

    return run


def values(ended):
    return [line.split()[0] for line in ended.stdout.splitlines()]


def notices(ended):
    return [line for line in ended.stderr.splitlines() if "ALLHANDS_RESUME" in line]


def test_edit_of_a_helper_is_computed_again_and_explained_unless_it_is_waived(start):
    script = "from util import top as work" + ALL_WAYS
    util = "def top(x): return mid(x)\ndef mid(x): return x + {}\ndef plot(): return {}"

    first = start(script, {"util.py": util.format(1, 0)})
    elsewhere = start(script, {"util.py": "# A note.\n\n" + util.format(1, 5)})
    assert (elsewhere.stdout, notices(first), notices(elsewhere)) == (first.stdout, [], [])

    assert start(script, {"util.py": util.format(2, 5)}, **ANY_BUILD).stdout == first.stdout

    edited = start(script)
    assert values(edited) == ["3"] * 3
    assert [line.partition(". If")[0] for line in notices(edited)] == [
        "allhands: program.marked: 1 result is computed again, since `util.mid` has changed",
        "allhands: program.marked: 1 result is computed again, since `util.mid` has changed",
        "allhands: run `run`: results are computed again, since `util.mid` has changed",
    ]
    assert "no call matches" not in edited.stderr

    silent = start(script, {"util.py": util.format(3, 5)}, ALLHANDS_RESUME="this-build")
    assert (values(silent), silent.stderr) == (["4"] * 3, "")


@pytest.mark.gate
@pytest.mark.usefixtures("_shared_disk")
def test_tasks_use_the_programs_keys_and_setting_and_explain_once(cluster, start):
    script = """
        import allhands, collections, dataclasses, enum, logging, os, sys
        from random import random
        from util import lazy
        CALLS, LOG = {"count": 0}, logging.getLogger("work")
        Row = collections.namedtuple("Row", "a b")
        Side = enum.Enum("Side", "BUY SELL")
        @dataclasses.dataclass
        class Order:
            side: Side = Side.BUY
            rows: list = dataclasses.field(default_factory=list)
        def helper(): return @
        @allhands.Memory(namespace=os.getcwd()).cache
        def work(order, n):
            import later
            CALLS["count"] += 1
            LOG.debug("%s", (Row(later.RATE, lazy()), helper(), random(), {"a", "b", "c"}))
            return os.urandom(8).hex()
        here = [work(Order(), n) for n in range(int(os.environ["HERE"]))]
        calls = [allhands.delayed(work)(Order(), n) for n in range(6)]
        there = allhands.Parallel(2, batch_size=1)(calls)
        assert there[: len(here)] == here
        print(there)
    """
    files = {
        "util.py": "MODEL = None\ndef lazy():\n global MODEL\n MODEL = MODEL or [1]\n return MODEL",
        "later.py": "RATE = 2",
    }
    first = start(script.replace("return @", "return 1"), files, HERE="6")
    assert (
        start(script.replace("return @", "return 2"), HERE="0", **ANY_BUILD).stdout == first.stdout
    )

    edited = start(script.replace("return @", "return 2"), HERE="0")
    assert edited.stdout != first.stdout
    assert len(notices(edited)) == 1
    assert "work: 6 results are computed again, since `helper` has changed" in edited.stderr


def test_other_project_and_new_arguments_get_no_result_and_no_notice(start, project):
    script = "def work(x): return {}" + ALL_WAYS
    start(script.format(1))
    other = script.format(2).replace("(1)", "(5)")
    assert notices(start(other)) == []

    launcher = "import subprocess, sys; subprocess.run([sys.executable, 'program.py'], cwd='other')"
    for env in {}, ANY_BUILD:
        number = len(env) + 3
        ended = start(launcher, {"other/program.py": script.format(number)}, **env)
        assert (values(ended), notices(ended)) == (["3"] * 3, [])


def test_waiver_keeps_the_results_of_a_sweep_over_a_global_apart(start):
    script = """
        import allhands, os
        @allhands.Memory("cache").cache
        def work(): return RATE, os.urandom(8).hex(), {}
        for RATE in range({}):
            print(*work())
    """
    first = start(script.format(1, 8), **ANY_BUILD)
    edited = start(script.format(2, 9), **ANY_BUILD)
    assert edited.stdout.startswith(first.stdout)
    assert values(edited) == [*map(str, range(9))]


def package(name, version, source, requires="", has_metadata=True):
    files = {f"site-packages/{name}.py": source}
    if has_metadata:
        info = f"site-packages/{name}-0.dist-info"
        files[f"{info}/METADATA"] = f"Name: {name}\nVersion: {version}\n{requires}"
        files[f"{info}/RECORD"] = f"{name}.py,,\n"
    return files


@pytest.mark.parametrize("kind", ["required", "optional", "without metadata"])
def test_upgrade_of_a_package_that_is_used_indirectly_is_computed_again(start, project, kind):
    extra = "; extra == 'fast'" if kind == "optional" else ""
    files = package(
        "units", 1, "get = lambda: __import__('ba' + 'se').V", f"Requires-Dist: base{extra}"
    )
    if kind == "without metadata":
        files = package("units", 1, "import base\nget = lambda: base.V", has_metadata=False)

    def run(base, unrelated):
        files.update(package("base", base, f"V = {base}", has_metadata=kind != "without metadata"))
        files.update(package("unrelated", unrelated, ""))
        script = "def work(x):\n import units\n return units.get()" + ALL_WAYS
        return start(script, files, PYTHONPATH=str(project / "site-packages"))

    first, same, upgraded = run(1, 1), run(1, 2), run(2, 2)
    assert (same.stdout, values(upgraded)) == (first.stdout, ["2"] * 3)
    assert "since the package `base` has changed" in upgraded.stderr


def test_version_stands_for_the_code_but_not_for_variables_or_captured_values(start):
    script = """
        import allhands, os
        LIMIT = {0}
        def helper(): return LIMIT + {0}, os.environ["RATE"]
        def make(n):
            def work(): return n, helper(), os.urandom(8).hex()
            return work
        for n in 1, 2:
            print(allhands.Memory("cache").cache(version={1})(make(n))())
            print(allhands.task(make(n), cache=allhands.Cache(version={1}))())
    """
    runs = [(1, 1, "a"), (2, 1, "a"), (2, 1, "b"), (2, 2, "a")]
    first, edited, *others = (
        start(script.format(*numbers), RATE=rate).stdout.splitlines() for *numbers, rate in runs
    )
    assert first == edited
    assert len({*first, *others[0], *others[1]}) == 12


def test_unknown_setting_is_an_error(cluster, tmp_path, monkeypatch):
    monkeypatch.setenv("ALLHANDS_RESUME", "yes")
    for call in (
        allhands.Memory(tmp_path).cache(abs),
        allhands.task(abs, cache=True),
        lambda n: allhands.Parallel(name="unknown")([allhands.delayed(abs)(n)]),
    ):
        with pytest.raises(ValueError, match="ALLHANDS_RESUME must be `any-build`"):
            call(1)


def test_results_of_old_releases_are_named_and_their_references_open(cluster, tmp_path, capsys):
    cached = allhands.Memory(namespace=str(tmp_path)).cache(lambda: uuid4())
    old = Address(str(tmp_path), None, "key")
    assert cached._caching.entry(old).store(("released", {"time": 0, "duration": 0}, b""), 0)

    reference = allhands.MemorizedResult(cached._caching, old)
    del reference._version
    assert pickle.loads(pickle.dumps(reference)).get() == "released"

    assert cached() == cached()
    assert capsys.readouterr().err.count("not using 1 result of allhands 0.1.5 or older") == 1


def namespace(text):
    exec(textwrap.dedent(text), found := {"__name__": "__main__"})
    return found


def key(function):
    made = Key(function, {})
    return made.inputs, made.code


@pytest.mark.parametrize(
    "value",
    [
        "threading.Lock()",
        "threading.local()",
        "logging.getLogger('a')",
        "sqlite3.connect(':memory:')",
        "sys.stdout",
        "open(os.devnull)",
        "{frozenset('abc'), None, len}",
        "random.random",
        "queue.Queue()",
    ],
)
@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_usual_handle_in_a_global_keeps_the_key(value):
    text = f"import logging, os, queue, random, sqlite3, sys, threading\nG = {value}\nf = lambda: G"
    assert key(namespace(text)["f"]) == key(namespace(text)["f"])


@pytest.mark.parametrize(
    "text",
    [
        "G = (n for n in range(3))",
        "G = []\nfor _ in range(100_000): G = [G]",
        "import zlib\nG = zlib.compressobj()",
        "class Odd:\n def __getattribute__(self, name): raise OSError\nG = Odd()",
        "class Odd:\n def __reduce__(self): return 5\nG = Odd()",
    ],
)
def test_global_that_cannot_be_compared_is_no_error_and_shares_no_key(text):
    text += "\ndef f(): return G"
    assert key(namespace(text)["f"]) != key(namespace(text)["f"])


def test_layout_of_a_function_is_no_part_of_its_key():
    tight = "def f(a, b):\n try: c = a; return [c, b]\n finally: pass"
    wide = "def f(\n a,\n b,\n):\n try:\n  c = a\n\n  return [\n c,\n b]\n finally:\n  pass"
    assert key(namespace(tight)["f"]) == key(namespace(wide)["f"])


def test_own_changes_are_ignored_only_while_nothing_else_changes(cluster, tmp_path):
    found = namespace("""
        PATH, MODEL, CALLS = "a", None, 0
        def predict(n):
            global MODEL, CALLS
            MODEL, CALLS = MODEL or PATH, CALLS + 1
            return MODEL if n < 2 else cached(n - 1) and cached(n - 2)
    """)
    cached = found["cached"] = allhands.Memory(tmp_path).cache(found["predict"])
    assert (cached(10), cached(10), cached(3), found["CALLS"]) == ("a", "a", "a", 11)

    # The function still has the old model, so this result is not that of a fresh start.
    found["PATH"] = "b"
    assert cached(0) == "a"
    found.update(MODEL=None, CALLS=0)
    assert cached(0) == "b"


def test_assignment_by_others_during_a_call_is_no_own_change(cluster, tmp_path):
    found = namespace("RATE = 1\ndef scaled(n, meanwhile): return (n * RATE, meanwhile())[0]")
    cached = allhands.Memory(tmp_path).cache(found["scaled"], ignore=["meanwhile"])
    assert [cached(1, lambda: found.update(RATE=2)) for _ in range(2)] == [1, 2]


def test_program_that_changes_a_module_which_the_function_imports_gets_its_own_result(start):
    script = """
        import allhands
        @allhands.Memory("cache").cache
        def work():
            from settings import RATE, SIZES, Limits
            return RATE + sum(SIZES) + Limits.size
        print(work())
        import settings
        for change in "settings.RATE += 1", "settings.SIZES.append(1)", "settings.Limits.size += 1":
            exec(change)
            print(work())
    """
    files = {"settings.py": "RATE = 1\nSIZES = sorted([0])\nclass Limits: size = 0"}
    assert values(start(script, files)) == ["1", "2", "3", "4"]


#: A project. `<name>` is a number that the result depends on, and `<_name>` one that it does not.
PROJECT = {
    "program.py": """
        import dataclasses, functools, os
        import effect, util
        from shop.prices import Price, net
        RATE, TABLE, UNUSED = <rate>, {"a": [<table>]}, <_unused>
        def report(): return <_report>
        def scaled(function):
            @functools.wraps(function)
            def wrapper(x): return function(x), <wrapper>
            return wrapper
        @scaled
        def helper(x, y=<default>): return x, y, RATE, TABLE, <helper>
        @dataclasses.dataclass
        class Model:
            size: int = <field>
            @property
            def weight(self): return self.size, <property>
        def work(x):
            import later
            from shop import taxes
            parts = helper(x), Model().weight, util.top(), util.HANDLERS["a"](), net(Price())
            parts += later.get(), taxes.VAT, util.PATCHED, os.environ["SEED"]
            parts += open("direct.txt").read(), util.lazy(), later.LOADED, util.variable("SE" + "T")
            return repr(parts).replace(" ", "")
    """,
    "util.py": """
        import functools, os
        LIMIT = <limit>
        OTHER = <_other>
        PATCHED = None
        HANDLERS = {}
        def register(function): HANDLERS["a"] = function
        @register
        def handler(): return <handler>
        def build(): return <built>
        BUILT = build()
        @functools.cache
        def mid(): return LIMIT, BUILT, <mid>
        @functools.cache
        def lazy(): return open("lazy.txt").read()
        def variable(name): return os.getenv(name + "TING")
        def top(): return [mid() for _ in range(1)]
        @functools.lru_cache(maxsize=3)
        def plot(): return <_plot>
        class Figure:
            def draw(self): return <_draw>
        if __name__ == "__main__":
            print(<_main>)
    """,
    "effect.py": "import util\nutil.PATCHED = <patched>",
    "later.py": """
        from shop.base import Base
        LOADED = open("imported.txt").read()
        def inner(): return <inner>
        def get(): return inner(), Base.unit
        def unused(): return <_later>
    """,
    "direct.txt": "<direct>",
    "lazy.txt": "<lazy>",
    "imported.txt": "<imported>",
    "unread.txt": "<_unread>",
    "shop/__init__.py": "",
    "shop/base.py": "class Base:\n unit = <unit>\n def total(self): return <total>",
    "shop/taxes.py": "VAT = <vat>\nTIP = <_tip>",
    "shop/prices.py": """
        from .base import Base
        class Price(Base):
            def total(self): return super().total(), <override>
        def net(price): return price.total()
    """,
}


@pytest.mark.parametrize(
    ("seed", "steps"),
    [(0, 5), *(pytest.param(seed, 50, marks=pytest.mark.nightly) for seed in range(1, 21))],
)
def test_random_edits_give_the_results_of_the_uncached_function(start, seed, steps):
    draw = random.Random(seed)
    slots = {part.partition(">")[0] for text in PROJECT.values() for part in text.split("<")[1:]}
    numbers = dict.fromkeys([*sorted(slots), "variable", "setting"], 0)
    stored, last_inputs = {}, None

    for _ in range(steps):
        # Few values, so that edits are often undone.
        for name in draw.sample([*numbers], draw.randint(1, 2)):
            numbers[name] = draw.randrange(3)

        files = {}
        for file, text in PROJECT.items():
            comments = "# A comment.\n" * draw.randrange(3) * file.endswith(".py")
            files[file] = comments + textwrap.dedent(text)
            for name, number in numbers.items():
                files[file] = files[file].replace(f"<{name}>", str(number))

        # Tasks import only the modules that their function needs.
        script = files.pop("program.py").replace("import later", "import effect, later")
        variables = {"SEED": str(numbers["variable"]), "SETTING": str(numbers["setting"])}
        ended = start(script + ALL_WAYS + "print(work(1))", files, **variables)
        *cached, uncached = values(ended)
        assert cached == [uncached] * 3, numbers

        # For each code, the cache keeps the result of the latest files and variables.
        inputs = [numbers[name] for name in ("direct", "lazy", "imported", "setting")]
        if inputs != last_inputs:
            stored, last_inputs = {}, inputs
        assert stored.setdefault(uncached, ended.stdout) == ended.stdout, numbers
