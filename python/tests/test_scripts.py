"""The classes and globals of a script, and the code of its modules."""

import pytest

pytestmark = pytest.mark.usefixtures("cluster")

#: `there` makes a call in one process, which is always the same.
THERE = """
        import allhands
        executor = allhands.Executor(1)
        def there(function, *args):
            return executor.submit(function, *args).result()
"""


@pytest.fixture
def script(program):
    return lambda text: program(THERE + text)


def test_globals_stay_until_the_program_changes_them(script):
    script("""
        import functools, os
        model, seen, rate, counts = None, [], 1, {}
        class Loader:
            loaded = None
        @functools.cache
        def table():
            return os.urandom(8)
        @functools.lru_cache(4)
        def scaled(n):
            return n * rate
        def work(default=[]):
            global model
            model = model or os.urandom(8)
            Loader.loaded = Loader.loaded or os.urandom(8)
            seen.append(1), default.append(1)
            return (model, Loader.loaded, table()), len(seen), len(default), scaled(2)
        loaded = there(work)[0]
        rate = 5
        assert there(work) == (loaded, 2, 2, 10)
        seen = []
        assert there(work) == (loaded, 1, 3, 10)
        seen.extend("ab")
        assert there(work)[1] == 3
        del rate
        assert isinstance(executor.submit(work).exception(), NameError)
    """)


def test_globals_keep_their_identities(script):
    script("""
        import dataclasses
        MISSING, rows = object(), [1]
        alias, holder = rows, {"rows": rows}
        @dataclasses.dataclass
        class Left:
            right: "Right" = None
        class Right:
            left = Left
        Left.other = Right
        def check(given, own):
            own.append(0)
            return given is MISSING, alias is rows is holder["rows"], Left.other.left is Left, own
        there(lambda: rows)
        for _ in range(2):
            assert there(check, MISSING, rows) == (True, True, True, [1, 0])
    """)


def test_a_global_that_cannot_travel_is_named(script):
    script("""
        import threading
        guard = threading.Lock()
        assert "in the global 'guard'" in str(executor.submit(lambda: guard).exception())
    """)


def test_results_keep_their_classes_and_change_none(script):
    script("""
        import collections, dataclasses, enum, functools, pickle, typing
        rate, kinds = 1, []
        class Base:
            def __init_subclass__(cls):
                kinds.append(cls.__name__)
        class Shop:
            class Item(Base):
                @functools.cached_property
                def price(self):
                    return rate
        @dataclasses.dataclass(slots=True, frozen=True)
        class Point:
            x: int
        class Pair(typing.NamedTuple):
            side: enum.Enum
        Side, Row = enum.Enum("Side", "BUY SELL"), collections.namedtuple("Row", "low high")
        def local():
            class Local(Base):
                def price(self):
                    return rate
            return Local
        Local = local()
        item, made = there(lambda: (Shop.Item(), Local()))
        rate = 5
        assert (type(item), item.price, type(made), made.price()) == (Shop.Item, 5, Local, 5)
        assert kinds == ["Item", "Local"]
        sent = Point(1), Pair(Side.BUY), local
        assert there(lambda x: pickle.loads(pickle.dumps(x)), sent) == sent
        row = there(lambda: collections.namedtuple("Row", "high low")(9, 1))
        assert (row.low, row.high) == (1, 9)
    """)


def test_a_slice_of_constants_travels(script):
    script("        assert there(lambda items: items[1:], [1, 2]) == [2]")


@pytest.mark.parametrize("imports", ["allhands, shop", "shop, allhands"])
def test_an_edit_counts_from_its_reload(program, tmp_path, imports):
    (tmp_path / "shop.py").write_text("RATE = 1\ndef price(): return RATE")
    program(f"""
        import importlib, pathlib, {imports}
        pathlib.Path("shop.py").write_text("RATE = 222\\ndef price(): return RATE")
        with allhands.Executor(1) as executor:
            assert executor.submit(shop.price).result() == 1
            importlib.reload(shop)
            assert executor.submit(shop.price).result() == 222
    """)


def test_an_edit_before_the_import_of_allhands_does_not_count(program, tmp_path):
    (tmp_path / "shop.py").write_text("def price(): return 1")
    program("""
        import pathlib, shop
        pathlib.Path("shop.py").write_text("def price(): return 222")
        import allhands
        assert allhands.task(shop.price)() == 1
    """)


def test_autoreload_counts_as_a_reload(program, tmp_path):
    (tmp_path / "shop.py").write_text("RATE = 1\ndef price():\n    return RATE\n")
    text = """
        import os, pathlib
        from IPython.core.interactiveshell import InteractiveShell
        shell = InteractiveShell.instance()
        def prices():
            return shell.run_cell("shop.price(), allhands.task(shop.price)()", silent=False).result
        for cell in "%load_ext autoreload", "%autoreload 2", "import allhands, shop":
            shell.run_cell(cell).raise_error()
        assert prices() == (1, 1)
        file = pathlib.Path("shop.py")
        for number, (old, new) in enumerate([("1", "20"), ("return RATE", "return RATE + 1")]):
            later = file.stat().st_mtime + 2
            file.write_text(file.read_text().replace(old, new))
            os.utime(file, (later, later))
            assert prices() == (20 + number, 20 + number)
    """
    program(text, IPYTHONDIR=str(tmp_path))


def test_a_module_may_call_while_it_is_imported(program, tmp_path):
    (tmp_path / "tables.py").write_text(
        "import allhands\n"
        "def square(n): return n * n\n"
        "cube = allhands.task(lambda n: n**3)\n"
        "TABLE = allhands.Parallel()(map(allhands.delayed(square), [2, 3]))\n"
        "TABLE += [allhands.Memory('cache').cache(square)(4), allhands.task(square)(5), cube(2)]\n"
    )
    program("""
        import allhands, tables
        assert allhands.task(lambda: tables.TABLE)() == tables.TABLE == [4, 9, 16, 25, 8]
    """)


def test_modules_are_complete_where_their_folder_is_missing(program, tmp_path, cluster):
    if cluster == "embedded":
        pytest.skip("the folder is there")
    files = {
        "plugins/__init__.py": "",
        "plugins/reader.py": "",
        "tools/clean.py": "def double(n): return 2 * n",
        "json/decoder.py": "raise ImportError('no package, so it hides nothing')",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    program("""
        import multiprocessing, pkgutil, shutil, allhands, plugins
        def work():
            import json.decoder
            from tools import clean
            with multiprocessing.get_context("spawn").Pool(1) as pool:
                doubled = pool.map(clean.double, [1])
            return [one.name for one in pkgutil.iter_modules(plugins.__path__)], doubled
        allhands.task(abs)(1)
        shutil.rmtree("plugins"), shutil.rmtree("tools")
        assert allhands.task(work)() == (["reader"], [2])
    """)


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_a_task_gives_functions_of_the_script_to_its_own_pool(script, method):
    script(f"""
        import dataclasses, multiprocessing
        @dataclasses.dataclass
        class Box:
            n: int
        def prepare(value):
            global base
            base = value
        def add(box):
            return Box(base + box.n)
        def work():
            with multiprocessing.get_context("{method}").Pool(1, prepare, (40,)) as pool:
                return pool.map(add, [Box(2)])
        assert there(work) == [Box(42)]
    """)


def test_a_spawned_child_sends_functions_of_the_script(program):
    program("""
        import multiprocessing, allhands
        rate = 1
        def price():
            return rate
        def child():
            global rate
            rate = 2
            assert allhands.Parallel()([allhands.delayed(price)()]) == [2]
        if __name__ == "__main__":
            process = multiprocessing.get_context("spawn").Process(target=child)
            process.start(), process.join()
            assert process.exitcode == 0
    """)
