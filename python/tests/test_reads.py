"""Tests that a stored result is used only while all that its call has read is as it was.

The functions return a random mark, so that an equal mark shows a stored result.
"""

import os
import shutil
import subprocess
import sys
import textwrap

import pytest
from support import Laptop

#: Calls `work` in each of the three ways, for each of `ITEMS`, and prints a line for each way.
ALL_WAYS = """
import allhands, os
from allhands import Parallel, delayed
def marked(x): return f"{work(x)}:{os.urandom(4).hex()}".replace(" ", "")
ITEMS = globals().get("ITEMS", [1])
print(*map(allhands.Memory(namespace=__file__ if KEEPS_APART else "all").cache(marked), ITEMS))
task = allhands.task(marked, cache=allhands.Cache(namespace=__file__ if KEEPS_APART else "all"))
print(*[one.result() for one in [task.submit(x) for x in ITEMS]])
print(*Parallel(2, name="run")(delayed(marked)(x) for x in ITEMS))
""".replace("KEEPS_APART", "'COPY' not in globals()")


class Starts:
    """Starts a program again and again, and tells which calls have run each time."""

    def __init__(self, program, project):
        self._program = program
        self.project = project
        self.text = ""
        self.last = []

    def write(self, **files):
        for name, text in files.items():
            path = self.project / name.replace("__", "/").replace("_", ".")
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(textwrap.dedent(text))

    def run(self, text=None, **env):
        """Returns the number of calls that have run in each way."""
        self.text = self.text if text is None else textwrap.dedent(text)
        own = {"PYTHONDONTWRITEBYTECODE": "1", "ALLHANDS_CACHE": f"{self.project}.cache"}
        self.ended = self._program(self.text + ALL_WAYS, **own | env)

        before, self.last = self.last, [line.split() for line in self.ended.stdout.splitlines()]
        known = {one for way in before for one in way}
        return [sum(one not in known for one in way) for way in self.last]

    def values(self):
        """What all three ways have returned."""
        first, *others = ([one.rpartition(":")[0] for one in way] for way in self.last)
        assert others == [first, first]
        return first


@pytest.fixture
def starts(program, project):
    return Starts(program, project)


ALL, NONE = [1, 1, 1], [0, 0, 0]


@pytest.mark.gate
@pytest.mark.usefixtures("_shared_disk")
def test_edit_of_a_file_is_noticed_and_named_even_if_it_keeps_size_and_time(starts, project):
    starts.write(rate_txt="5")
    assert starts.run("def work(x): return open('rate.txt').read()") == ALL

    # A file counts by its contents.
    starts.write(rate_txt="5", report_txt="new")
    assert starts.run() == NONE
    assert "computed again" not in starts.ended.stderr

    before = (project / "rate.txt").stat()
    starts.write(rate_txt="7")
    os.utime(project / "rate.txt", ns=(before.st_atime_ns, before.st_mtime_ns))
    assert (starts.run(), starts.values()) == (ALL, ["7"])
    assert "marked: results are computed again, since `rate.txt` has changed" in starts.ended.stderr
    assert starts.run() == NONE


@pytest.mark.parametrize(
    ("body", "change"),
    [
        ("os.path.exists('new.txt')", "echo >new.txt"),
        ("os.path.getsize('data/a.txt')", "echo longer >data/a.txt"),
        ("sorted(os.listdir('data'))", "echo >data/b.txt"),
        ("sorted(glob.glob('**/*.csv', recursive=True))", "echo >data/b.csv"),
        ("os.readlink('latest')", "ln -sfn other latest"),
        ("open('latest/a.txt').read()", "ln -sfn other latest"),
        ("open('latest/../other/a.txt').read()", "echo changed >other/a.txt"),
        ("runpy.run_path('data/settings.py')['N']", "echo N=2 >data/settings.py"),
        ("numpy.fromfile('data/a.txt', 'u1').sum()", "printf 3 >data/a.txt"),
        ("sqlite3.connect('db').execute('select a from t').fetchall()", "{python} insert.py"),
        ("subprocess.check_output('cat data/a.txt', shell=True)", "echo 3 >data/a.txt"),
        ("ThreadPoolExecutor().submit(read, 'data/a.txt').result()", "echo 3 >data/a.txt"),
        ("Parallel(2)([delayed(read)('data/a.txt')])", "echo 3 >data/a.txt"),
        ("allhands.task(read).submit('data/a.txt').result()", "echo 3 >data/a.txt"),
        ("allhands.Memory('inner').cache(read)('data/a.txt')", "echo 3 >data/a.txt"),
        ("allhands.task(read).submit('new.txt').exception() is None", "echo >new.txt"),
    ],
)
def test_each_way_of_reading_is_noticed(starts, project, body, change):
    starts.write(
        data__a_txt="1",
        other__a_txt="2",
        data__settings_py="N=1",
        insert_py="""
            import sqlite3
            with sqlite3.connect("db") as db:
                db.execute("create table if not exists t(a)")
                db.execute("insert into t values (1)")
        """,
    )
    (project / "latest").symlink_to("data")
    (project / "inner").mkdir()
    subprocess.run([sys.executable, "insert.py"], cwd=project, check=True)

    imports = "import glob, runpy, sqlite3, subprocess" + ", numpy" * ("numpy" in body)
    script = f"""
        {imports}
        from concurrent.futures import ThreadPoolExecutor
        def read(path): return open(path).read()
        def work(x): return repr({body})
    """
    assert starts.run(script) == ALL
    first = starts.values()
    assert starts.run() == NONE

    subprocess.run(change.format(python=sys.executable), shell=True, cwd=project, check=True)
    assert starts.run() == ALL
    assert starts.values() != first


@pytest.mark.parametrize("share", ["", "."])
@pytest.mark.usefixtures("_shared_disk")
def test_of_100_files_only_the_new_or_edited_one_is_computed(starts, share):
    starts.write(**{f"days__{day}_csv": str(day) for day in range(100)})
    script = """
        import glob
        ITEMS = sorted(glob.glob("days/*.csv"))
        def work(path): return open(path).read()
    """
    assert starts.run(script, ALLHANDS_SHARE=share) == [100] * 3

    for name, count in ("days__100_csv", 1), ("days__1_csv", 1), ("days__report_txt", 0):
        starts.write(**{name: "new"})
        assert starts.run(ALLHANDS_SHARE=share) == [count] * 3, name


@pytest.mark.parametrize(
    "settings",
    [
        "import functools\n@functools.cache\ndef get(): return open('rate.txt').read()",
        "KEPT = None\ndef get():\n global KEPT\n"
        " KEPT = KEPT or open('rate.txt').read()\n return KEPT",
        "import threading\nclass Odd:\n def __reduce__(self): raise TypeError\n"
        "def make():\n odd = Odd()\n Odd.rate = property(lambda _, r=open('rate.txt').read(): r)\n"
        " return odd\nODD = make()\ndef get(): return ODD.rate",
    ],
    ids=["cache", "global", "import"],
)
def test_what_the_process_has_kept_of_a_file_counts_for_later_calls(starts, settings):
    starts.write(rate_txt="5", settings_py=settings)
    script = "import allhands, settings\nITEMS = range(4)\ndef work(x): return settings.get()"
    assert starts.run(script) == [4] * 3
    assert starts.run()[0] == 0

    starts.write(rate_txt="7")
    assert (starts.run(), starts.values()) == ([4] * 3, ["7"] * 4)


def test_lazy_load_by_the_program_counts_but_its_other_reads_do_not(program, project):
    script = """
        import functools, os, allhands
        @functools.lru_cache(maxsize=2)
        def rate(): return open("rate.txt").read()
        @allhands.Memory("cache").cache
        def work(): return rate(), os.urandom(4).hex()
        rate(), open("news.txt").read()
        print(*work())
    """

    def start(rate, news):
        (project / "rate.txt").write_text(rate)
        (project / "news.txt").write_text(news)
        return program(script).stdout

    first = start("5", "old")
    assert start("5", "new") == first
    assert start("7", "new").startswith("7 ")


def test_open_connection_and_module_imported_before_allhands_count_by_their_files(program, project):
    (project / "early.py").write_text(
        "import mmap, os\nMAP = mmap.mmap(os.open('rate.txt', os.O_RDONLY), 0, prot=mmap.PROT_READ)"
    )
    script = """
        import early, sqlite3, sys, allhands
        DB = sqlite3.connect("db")
        DB.execute("create table if not exists t(a)")
        cache = allhands.Memory("cache").cache
        if sys.argv[1:]:
            DB.execute("insert into t values (1)")
            DB.commit()
        print(cache(lambda: early.MAP[:].decode())())
        print(*cache(lambda: DB.execute("select count(*) from t").fetchone())())
    """
    (project / "rate.txt").write_text("5")
    assert program(script).stdout.split() == ["5", "0"]
    (project / "rate.txt").write_text("7")
    assert program(script, "insert").stdout.split() == ["7", "1"]


def test_variable_that_a_package_reads_counts_and_its_value_is_not_stored(starts, project):
    starts.write(**{"site-packages__tool_py": "import os\nMODE = os.environ.get('TOOL_' + 'MODE')"})
    path = {"PYTHONPATH": str(project / "site-packages")}
    script = """
        import allhands
        def work(x):
            import tool
            return tool.MODE and len(tool.MODE)
    """
    assert starts.run(script, **path) == ALL
    assert starts.run(UNRELATED="1", **path) == NONE

    assert (starts.run(TOOL_MODE="swordfish", **path), starts.values()) == (ALL, ["9"])
    assert "since the variable TOOL_MODE has changed" in starts.ended.stderr
    assert starts.run(TOOL_MODE="swordfish", UNRELATED="2", **path) == NONE

    stored = project.with_name(f"{project.name}.cache").rglob("*")
    assert not any(b"swordfish" in file.read_bytes() for file in stored if file.is_file())


def test_own_files_and_searches_for_modules_are_no_inputs(starts):
    script = """
        import importlib.metadata, tempfile, warnings
        def work(x):
            import decimal
            importlib.metadata.version("allhands")
            warnings.warn("this reads the script")
            os.makedirs("out/deep", exist_ok=True)
            with open("calls.log", "a") as log, tempfile.NamedTemporaryFile() as scratch:
                print(x, file=log)
                open(scratch.name).read()
            if not os.path.exists(name := f"out/{os.urandom(4).hex()}"):
                open(name, "w").close()
            return open(name).read()
    """
    assert starts.run(script) == ALL
    starts.write(unrelated_py="")
    assert starts.run("\n        # A note." + script) == NONE


def test_command_makes_the_named_folder_count_whole(starts):
    starts.write(data__a_txt="1", tool_sh="cat data/*")
    script = """
        import subprocess
        def work(x): return subprocess.check_output(["sh", "tool.sh"], text=True)
    """
    assert starts.run(script, ALLHANDS_FILES="data") == ALL
    starts.write(report_txt="")
    assert starts.run(ALLHANDS_FILES="data") == NONE

    starts.write(data__b_txt="2")
    assert (starts.run(ALLHANDS_FILES="data"), starts.values()) == (ALL, ["12"])


@pytest.mark.parametrize("path", ["'rate.txt'", "os.path.dirname(__file__) + '/rate.txt'"])
def test_moved_project_keeps_its_results_and_a_copy_with_other_files_does_not(project, path):
    script = f"COPY = 1\ndef work(x): return open({path}).read()" + ALL_WAYS
    if "__file__" in path:
        script = script.replace("os.path.dirname(__file__)", "os.getcwd()")
    env = os.environ | {"ALLHANDS_CACHE": f"{project}.cache", "ALLHANDS_SHARE": "."}

    def start(name):
        ended = subprocess.check_output([sys.executable, "main.py"], cwd=project / name, env=env)
        return ended.split()[:2]

    (project / "first").mkdir()
    (project / "first/main.py").write_text(script)
    (project / "first/rate.txt").write_text("5")
    first = start("first")

    shutil.copytree(project / "first", project / "second")
    shutil.rmtree(project / "first")
    assert start("second") == first

    shutil.copytree(project / "second", project / "third")
    (project / "third/rate.txt").write_text("7")
    assert [one[:1] for one in start("third")] == [b"7", b"7"]


@pytest.mark.nightly
def test_many_files_are_folded_and_still_noticed(starts):
    starts.write(**{f"parts__{number}_txt": "1" for number in range(5000)})
    script = """
        ITEMS = [0, 1]
        def work(x): return sum(int(open(f"parts/{n}.txt").read()) for n in range(x * 5000))
    """
    assert starts.run(script) == [2] * 3
    assert starts.run() == NONE

    starts.write(parts__4321_txt="2")
    assert (min(starts.run()), starts.values()) == (1, ["0", "5001"])


RUN_THAT_CHANGES_FILES = """
    import os, pathlib, sqlite3, allhands
    def work(name):
        os.listdir(".")
        pathlib.Path(name).write_text(pathlib.Path(name).read_text() + "!")
        with sqlite3.connect("db", timeout=60) as db:
            db.execute("create table if not exists t(a)")
            db.execute("insert into t values (1)")
        pathlib.Path(f"{name}.done").touch()
    calls = map(allhands.delayed(work), ["a", "b", "c"])
    try:
        allhands.Parallel(2, name="edits", idempotent=False)(calls)
    except allhands.TaskError as error:
        print(error)
"""


def test_named_run_ignores_its_own_changes_and_never_repeats_what_is_not_idempotent(
    program, project
):
    for name in "abc":
        (project / name).write_text(name)
    for _ in range(2):
        assert program(RUN_THAT_CHANGES_FILES).stdout == ""
        assert [(project / name).read_text() for name in "abc"] == ["a!", "b!", "c!"]

    (project / "b").write_text("new")
    said = program(RUN_THAT_CHANGES_FILES).stdout
    assert "`b` has changed" in said
    assert "not idempotent" in said
    assert (project / "b").read_text() == "new"


def test_any_build_waives_the_code_but_not_the_files(starts):
    starts.write(rate_txt="5")
    script = "def work(x): return open('rate.txt').read() * {}"
    assert starts.run(script.format(1)) == ALL
    assert starts.run(script.format("True"), ALLHANDS_RESUME="any-build") == NONE

    starts.write(rate_txt="7")
    assert (starts.run(ALLHANDS_RESUME="any-build"), starts.values()) == (ALL, ["7"])


@pytest.mark.remote
@pytest.mark.parametrize("workers", ["dev", "relocating"])
def test_workers_check_the_files_that_they_are_sent_or_lack(request, starts, project, workers):
    cluster = {"ALLHANDS_CLUSTER": str(request.getfixturevalue(workers).directory)}
    starts.write(rate_txt="5")
    script = """
        import allhands, os
        @allhands.task(cache=allhands.Cache(namespace=__file__))
        def work():
            return os.path.exists("rate.txt") and open("rate.txt").read(), os.urandom(4).hex()
        print(*work())
    """

    def start(**env):
        return starts._program(script, **cluster | env).stdout

    (project / "rate.txt").rename(project / "later.txt")
    assert start().startswith("False ")
    (project / "later.txt").rename(project / "rate.txt")
    first = start(ALLHANDS_FILES=".")
    assert first.startswith("5 ")

    starts.write(report_txt="")
    assert start(ALLHANDS_FILES=".") == first

    before = (project / "rate.txt").stat()
    starts.write(rate_txt="7")
    os.utime(project / "rate.txt", ns=(before.st_atime_ns, before.st_mtime_ns))
    assert start(ALLHANDS_FILES=".").startswith("7 ")


@pytest.mark.gate(outputs="out")
@pytest.mark.parametrize("outputs", ["", "out"])
def test_result_does_not_depend_on_where_a_worker_has_its_python(project, relocating, outputs):
    script = """
        import os, allhands
        @allhands.Memory(namespace=os.getcwd()).cache
        def work():
            import sysconfig, wave, xml.dom.minidom
            sysconfig.get_paths(), os.path.realpath(wave.__file__)
            return os.urandom(4).hex()
        assert allhands.Parallel(2)([allhands.delayed(work)()]) == [work()]
    """
    Laptop(project, relocating.directory).run(script, ALLHANDS_OUTPUTS=outputs)


@pytest.mark.gate
def test_stored_result_never_removes_a_file_that_its_call_has_not_seen(project, dev):
    script = """
        import os, allhands
        allhands.init(share=".")
        def tidy():
            if os.path.getsize("rows.txt") == 0:
                os.remove("rows.txt")
        allhands.task(tidy, cache=allhands.Cache(namespace=os.getcwd()))()
        print(os.path.exists("rows.txt"))
    """
    laptop = Laptop(project, dev.directory)
    for rows, stays in ("", False), ("", False), ("1", True):
        laptop.write("rows.txt", rows)
        assert laptop.run(script) == f"{stays}\n"


CACHED_LOAD = "import functools\n@functools.cache\ndef load(path): return open(path).read()\n"


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("script", "changed"),
    [
        (
            CACHED_LOAD + "ITEMS = 'a.txt', 'b.txt'\ndef work(x): return load(x) and load('a.txt')",
            "a",
        ),
        ("def work(x): return open('here.py').read()\nimport here", "here"),
        ("def work(x): return __import__('importlib').import_module(f'space.m{x}').N", "space"),
        ("def work(x):\n import sys\n sys.path.append('space')\n import m1\n return m1.N", "space"),
        ("def work(x):\n import executing\n return executing.N", "here"),
        ("def work(x):\n import starting\n return starting.TEXT", "a"),
        ("def work(x): return os.popen('cat space/*.py').read()", "space"),
        ("def work(x): return os.popen('grep -rh N space').read()", "space"),
        ("def work(x): return os.popen('sh tool.sh').read()", "a"),
        (
            "import tempfile\ndef work(x):\n with tempfile.TemporaryDirectory() as own:\n"
            "  os.symlink(os.path.abspath('a.txt'), f'{own}/a')\n  return open(f'{own}/a').read()",
            "a",
        ),
    ],
    ids=[
        "baseline",
        "source",
        "name",
        "path",
        "exec",
        "import",
        "pattern",
        "directory",
        "script",
        "link",
    ],
)
def test_file_that_a_call_reaches_by_a_detour_counts(starts, script, changed):
    starts.write(a_txt="5", b_txt="1", here_py="N=5", space__m1_py="N=5", tool_sh="cat a.txt")
    starts.write(executing_py="exec(open('here.py').read())")
    starts.write(starting_py="import os\nTEXT = os.popen('cat a.txt').read()")
    starts.run("import allhands\n" + script.replace(".read()", ".read().strip()"))
    if "sys.path" in script:
        # The first start has changed its path before it got to the other ways.
        starts.run()
    assert starts.run() == [0] * 3

    file = {"a": "a_txt", "here": "here_py", "space": "space__m1_py"}[changed]
    starts.write(**{file: "77" if changed == "a" else "N=77"})
    starts.run()
    assert all(value.endswith("77") for value in starts.values())


@pytest.mark.parametrize(
    ("body", "name"),
    [("os.popen('sh tool.sh').read().strip()", "RATE"), ("__import__('time').tzname[0]", "TZ")],
)
def test_variable_that_python_does_not_read_itself_counts(starts, body, name):
    starts.write(tool_sh="echo ${RATE%0}")
    starts.run(f"def work(x): return {body}", **{name: "ONE0"})
    assert starts.run(**{name: "ONE0"}) == [0] * 3
    assert (starts.run(**{name: "TWO0"}), starts.values()) == ([1] * 3, ["TWO"])


def test_commit_that_is_only_in_the_log_of_a_database_counts(starts, project):
    def commit(statement, end):
        text = (
            f"import os, sqlite3; c = sqlite3.connect('db'); c.executescript({statement!r}); {end}"
        )
        subprocess.run([sys.executable, "-c", text], cwd=project, check=True)

    script = """
        import contextlib, sqlite3
        def work(x):
            with contextlib.closing(sqlite3.connect("db")) as rows:
                return len(rows.execute("select * from t").fetchall())
    """
    commit("pragma journal_mode=wal; create table t(a)", "c.close()")
    assert (starts.run(script), starts.run()) == ([1] * 3, [0] * 3)

    commit("insert into t values(1)", "os._exit(0)")
    assert (starts.run(), starts.values()) == ([1] * 3, ["1"])


@pytest.mark.gate
def test_late_imports_tracebacks_and_logs_are_no_inputs(starts, cluster):
    script = """
        import allhands, logging.handlers
        def work(x):
            import dbm.dumb
            try:
                import nothere
            except ImportError:
                return len(__import__("traceback").format_exc()) > 0
        log = logging.handlers.RotatingFileHandler("run.log", maxBytes=1 << 20)
        note = allhands.Memory("cache").cache(lambda: logging.error("computes") or 1)
        logging.root.addHandler(log)
        note()
        logging.root.removeHandler(log)
    """
    assert (starts.run(script), starts.run()) == ([1] * 3, [0] * 3)
    assert (starts.project / "run.log").read_text() == "computes\n"


def test_tasks_find_the_results_of_a_function_that_loads_lazily(program, project):
    script = """
        import functools, os, allhands
        @functools.lru_cache
        def rate(): return open("rate.txt").read()
        @allhands.Memory("cache").cache
        def work(x): return rate() + os.urandom(4).hex()
        print(allhands.Parallel(2)(allhands.delayed(work)(x) for x in range(6)))
    """
    (project / "rate.txt").write_text("5")
    assert program(script).stdout == program(script).stdout


def test_file_that_a_call_makes_if_it_is_missing_may_be_removed_but_not_edited(starts):
    script = """
        def work(x):
            if not os.path.exists("rate.txt"):
                open("rate.txt", "w").write("5")
            return open("rate.txt").read()
    """
    starts.run(script)
    (starts.project / "rate.txt").unlink()
    assert starts.run()[0] == 0

    starts.write(rate_txt="7")
    assert (starts.run(), starts.values()) == ([1] * 3, ["7"])


def test_strings_count_for_each_function_behind_one_decorator(program, project):
    script = """
        import functools, os, allhands
        def logged(function): return functools.wraps(function)(lambda x: function(x))
        @functools.cache
        def load(path): return open(path).read()
        @allhands.Memory("cache").cache
        @logged
        def first(x): return x
        @allhands.Memory("cache").cache
        @logged
        def second(x): return load(x) + load("a.txt")
        first(os.urandom(8))
        print(second("a.txt"), second("b.txt"))
    """
    (project / "b.txt").write_text("b")
    for text in "12":
        (project / "a.txt").write_text(text)
        assert program(script).stdout == f"{text}{text} b{text}\n"
