"""Tests that third-party libraries work in tasks, with the program's settings and logs."""

from pathlib import Path

import pytest
from library_calls import program_for

from allhands._shipping._process_settings import SETTINGS

pytestmark = pytest.mark.usefixtures("cluster")

#: The libraries that `python/check --all` installs.
INSTALLED = "numpy scipy.sparse pandas pyarrow sklearn.ensemble astropy.coordinates dask.array"
INSTALLED += " xarray mpmath networkx loguru jax matplotlib.pyplot"

STARS = """
import logging
class StarLogger(logging.Logger):
    def prepare(self):
        assert self.level == logging.NOTSET
        self.setLevel(logging.ERROR)
logging.setLoggerClass(StarLogger)
log = logging.getLogger("stars")
logging.setLoggerClass(logging.Logger)
log.prepare()
"""


@pytest.mark.nightly
@pytest.mark.parametrize("module", INSTALLED.split())
def test_object_of_a_library_works_as_argument_global_and_result(program, module):
    assert "Warning" not in program(program_for(module)).stderr


def test_loggers_get_the_programs_levels_after_their_library_has_made_them(program, project):
    (project / "stars.py").write_text(STARS)
    program("""
        import allhands, logging, stars
        stars.log.setLevel(logging.DEBUG)
        logging.getLogger("parent").setLevel(logging.INFO)
        def levels():
            return stars.log.level, logging.getLogger("parent.child").getEffectiveLevel()
        assert allhands.task(levels)() == (logging.DEBUG, logging.INFO)
    """)


def test_program_can_import_a_library_after_a_task_has_logged_with_it(program, project):
    (project / "stars.py").write_text(STARS)
    ended = program("""
        import allhands, logging, sys
        logging.basicConfig(stream=sys.stdout)
        allhands.task(lambda: __import__("stars").log.error("dim"))()
        import stars
    """)
    assert ended.stdout == "ERROR:stars:dim\n"


LOGURU = """
    import multiprocessing, sys
    from loguru import logger
    import sinks
    Pool = __import__(sys.argv[1]).Pool

    logger.level("NOTICE", 27)
    logger.disable("sinks")
    layout = "{level} {name}:{function}:{line} {extra} {message}"
    logger.add(sys.stdout, level="INFO", format=layout)
    bound = logger.bind(run=(1, 2))

    def work(n):
        logger.debug("too low")
        sinks.log()
        logger.log("NOTICE", "{{item}} {}", n)
        bound.success("bound")
        logger.opt(raw=True).info("raw\\n")

    if __name__ == "__main__":
        multiprocessing.set_start_method("fork")
        with Pool(1) as pool:
            pool.map(work, [1])
        print(open("run.log").read())
"""


def test_loguru_logs_the_same_lines_as_in_the_standard_pool(program, project):
    (project / "sinks.py").write_text(
        "from loguru import logger\nlogger.remove(0)\nlogger.add('run.log', format='{message}')\n"
        "def log(): logger.error('disabled')"
    )
    ours = program(LOGURU, "allhands")
    (project / "run.log").unlink()
    # Compare sorted lines, because a log record with objects in its `extra` arrives later than the
    # others.
    lines = sorted(program(LOGURU, "multiprocessing").stdout.splitlines())
    assert sorted(ours.stdout.splitlines()) == lines
    assert "item" not in ours.stderr


def test_pools_get_the_settings_of_the_process_and_parallel_does_not(program):
    program("""
        import allhands, calendar, csv, decimal, locale, mpmath, socket, sys, numpy as np

        def observe():
            return (
                sys.getrecursionlimit(), sys.get_int_max_str_digits(), str(decimal.Decimal(1) / 3),
                csv.field_size_limit(), calendar.firstweekday(), socket.getdefaulttimeout(),
                locale.setlocale(locale.LC_TIME), np.geterr(), np.geterrcall(),
                str(np.ones(1) / 3), str(mpmath.mpf(1) / 3), mpmath.iv.dps,
            )

        defaults, early = observe(), allhands.Pool(1)
        sys.setrecursionlimit(5000)
        sys.set_int_max_str_digits(0)
        decimal.getcontext().prec = 3
        csv.field_size_limit(10**7)
        calendar.setfirstweekday(6)
        socket.setdefaulttimeout(500)
        locale.setlocale(locale.LC_TIME, "C.UTF-8")
        np.seterr(all="raise")
        np.seterrcall(print)
        np.set_printoptions(precision=2)
        mpmath.mp.dps = mpmath.iv.dps = 50
        assert all(now != before for now, before in zip(observe(), defaults))
        assert allhands.Pool(1).apply(observe) == observe()
        assert allhands.Executor().submit(observe).result() == observe()
        assert allhands.Pool(1, sys.setrecursionlimit, [700]).apply(observe)[0] == 700
        assert early.apply(observe) == defaults
        assert allhands.Parallel()([allhands.delayed(observe)()]) == [defaults]
    """)


def test_own_modules_are_imported_with_the_settings_of_their_time(program, project):
    for name in "early", "late":
        (project / f"{name}.py").write_text("import decimal\nTHIRD = decimal.Decimal(1) / 3")
    program("""
        import allhands, decimal, early
        decimal.getcontext().prec = 40
        import late
        decimal.getcontext().prec = 5
        def observe():
            return early.THIRD, late.THIRD, decimal.getcontext().prec
        assert allhands.Pool(1).apply(observe) == observe()
    """)


@pytest.mark.embedded
@pytest.mark.parametrize(
    "assignment",
    [
        "import lib; lib.settings.core['tidy'] = False",
        "from lib import settings; settings.core['tidy'] = False",
        "from lib.settings import settings; settings.core['tidy'] = False",
    ],
)
def test_pools_get_a_setting_of_an_object_that_hides_its_module(program, project, assignment):
    package = project / "site-packages/lib"
    package.mkdir(parents=True)
    (package / "__init__.py").write_text("from lib.settings import settings")
    (package / "settings.py").write_text(
        "import types\nsettings = types.SimpleNamespace(core={'tidy': True})"
    )
    script = f"""
        import allhands
        {assignment}
        def is_tidy():
            return __import__("lib").settings.core["tidy"]
        assert allhands.Pool(1).apply(is_tidy) is False
    """
    program(script, PYTHONPATH=str(package.parent))


@pytest.mark.embedded
def test_import_of_a_library_does_not_undo_the_programs_later_setting(program, project):
    installed = project / "site-packages"
    installed.mkdir()
    for name, limit in ("before", 3000), ("after", 4000):
        (installed / f"{name}.py").write_text(f"import sys\nsys.setrecursionlimit({limit})")
    script = """
        import before, allhands, sys
        sys.setrecursionlimit(50_000)
        def limit_with(name):
            __import__(name)
            return sys.getrecursionlimit()
        assert allhands.Pool(1).map(limit_with, ["before", "after"]) == [50_000, 4000]
    """
    program(script, PYTHONPATH=str(installed))


@pytest.mark.nightly
def test_pools_get_the_settings_of_large_libraries(program):
    ended = program("""
        import allhands, jax, matplotlib.pyplot as plt, pandas, sklearn

        def observe():
            return (
                str(pandas.Series([1 / 3])), plt.figure().add_subplot().get_facecolor(),
                sklearn.get_config()["transform_output"], jax.numpy.ones(1).dtype,
            )

        defaults = observe()
        pandas.set_option("display.precision", 2)
        plt.style.use("ggplot")
        sklearn.set_config(transform_output="pandas")
        jax.config.update("jax_enable_x64", True)
        assert all(now != before for now, before in zip(observe(), defaults))
        assert allhands.Pool(1).apply(observe) == observe()
    """)
    assert "Warning" not in ended.stderr


@pytest.mark.embedded
def test_manual_lists_the_settings_of_the_process():
    page = (Path(__file__).parents[2] / "docs/reference/python.md").read_text()
    assert [name for name in SETTINGS if f"`{name}" not in page] == []


def test_tqdm_gets_its_lock_in_an_initializer(program):
    program("""
        from multiprocessing import RLock
        from allhands import Pool
        from tqdm import tqdm
        for lock in tqdm.get_lock(), RLock():
            with Pool(2, tqdm.set_lock, (lock,)) as pool:
                assert pool.map(lambda row: sum(tqdm(range(3), position=row)), [0, 1]) == [3, 3]
    """)


def test_missing_shared_memory_is_explained(program):
    ended = program("""
        import allhands
        from multiprocessing.shared_memory import SharedMemory
        print(*allhands.Executor().submit(SharedMemory, "elsewhere").exception().__notes__)
    """)
    assert ended.stdout.startswith("A SharedMemory exists only on the machine")


@pytest.mark.nightly
def test_collections_of_dask_are_computed_by_an_executor(program):
    program("""
        import allhands, dask.array, dask.dataframe, pandas, xarray

        array = dask.array.arange(1_000_000, chunks=250_000)
        frame = pandas.DataFrame({"key": [*"abab"], "value": range(4)})
        sums = dask.dataframe.from_pandas(frame, 2).groupby("key").sum()
        means = xarray.DataArray(array.reshape(4, -1), dims=["t", "x"]).mean("x")
        with allhands.Executor() as executor:
            assert (array + 1).sum().compute(scheduler=executor) == 500_000_500_000
            assert sums.compute(scheduler=executor).equals(sums.compute())
            assert means.compute(scheduler=executor).equals(means.compute())
    """)
