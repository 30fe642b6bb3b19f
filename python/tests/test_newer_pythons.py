"""Tests of what only Python 3.14 or 3.15 has. The other versions do not collect them."""

import subprocess
import sys

import pytest

CALLS = """
    def through_all(function, *args):
        with allhands.Pool(1) as pool:
            results = [pool.apply(function, args), *pool.starmap(function, [args] * 2)]
        results += allhands.Parallel()([allhands.delayed(function)(*args)])
        results.append(allhands.task(function)(*args))
        results.append(allhands.Memory("cache").cache(function)(*args))
        assert results == results[:1] * 6, results
        return results[0]
"""


def test_free_threaded_python_is_refused_at_the_import():
    code = "import sys, sysconfig; sysconfig.get_paths(); sys.abiflags = 't'; import allhands"
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert "ImportError: allhands cannot run on a free-threaded Python" in ended.stderr


if sys.version_info >= (3, 14):

    @pytest.mark.parametrize(
        "function", ["total", "outer()", "Row.count", "Row([3]).sum", "helper.outer()"]
    )
    def test_annotation_may_name_what_only_type_checkers_import(program, project, function):
        outer = """
    def outer():
        def inner(values: Sequence[int]) -> int:
            return sum(values)
        return inner
"""
        (project / "helper.py").write_text(f"if True:{outer}")
        program(f"""
    import allhands, dataclasses, helper, typing
    {CALLS}{outer}
    type Rows = list[Undefined]

    def total(values: Sequence[int], start: int = 0, rows: Rows = ()) -> np.ndarray:
        return sum(values)

    class Pair(typing.NamedTuple):
        first: Sequence[int]

    @dataclasses.dataclass
    class Row:
        cells: Sequence[int]
        later: list[Row] | None = None

        @staticmethod
        def count(values: Sequence[int]) -> int:
            return Row(Pair(values).first).sum(values)

        def sum(self, values: Sequence[int]) -> int:
            return sum(values)

    assert through_all({function}, [1, 2]) == 3
    read = lambda: total.__annotations__["start"] is int
    assert allhands.task(read)()
""")


if sys.version_info >= (3, 15):

    def test_lazy_imports_reach_tasks(program, project):
        (project / "helper.py").write_text(
            "lazy import colorsys\ndef hue(): return colorsys.ONE_THIRD"
        )
        program(f"""
    import allhands, helper, multiprocessing
    lazy import xml.dom.minidom
    lazy import not_installed
    lazy from fractions import Fraction
    {CALLS}
    def read(text):
        try:
            not_installed.anything
        except ImportError:
            return Fraction(xml.dom.minidom.parseString(text).firstChild.getAttribute("x"))

    assert through_all(read, "<a x='1/2'/>") == 0.5
    third = helper.hue()
    with allhands.Executor(1, multiprocessing.get_context("fork")) as executor:
        assert executor.submit(helper.hue).result() == third
""")
