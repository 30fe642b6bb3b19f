"""Tests that a restarted program resumes a `Parallel(name=...)`."""

import os
import signal
import subprocess
import sys
import textwrap
import uuid

import pytest
from support import COMMAND, until

from allhands import Parallel, delayed

GATED_SCRIPT = """
import os, sys, time
from allhands import Parallel, delayed, init

init(slots=2)
shared = sys.argv[2]

def step(n):
    with open(f"{shared}/ran", "a") as file:
        print(n, file=file)
    while n >= 10 and not os.path.exists(f"{shared}/gate"):
        time.sleep(0.01)
    return n * n

print(Parallel(name=sys.argv[1], batch_size=1)(delayed(step)(n) for n in range(20)))
"""


HELPER = """
from random import random
from threading import Lock

LOCK = Lock()
def deep(): return {}
def imported(): return LOCK and random() < 1 and deep()
"""


@pytest.mark.gate
@pytest.mark.usefixtures("_shared_disk")
def test_killed_run_is_resumed(cluster, program, project, tmp_path):
    name = uuid.uuid4().hex
    ran = tmp_path / "ran"
    (project / "program.py").write_text(GATED_SCRIPT)
    with subprocess.Popen([sys.executable, "program.py", name, tmp_path], cwd=project) as first:
        until(lambda: ran.exists() and sum(int(n) >= 10 for n in ran.read_text().split()) == 2)
        first.send_signal(signal.SIGKILL)
    (tmp_path / "gate").touch()
    if cluster == "remote":
        until(lambda: len(ran.read_text().split()) == 20)
    assert program(GATED_SCRIPT, name, tmp_path).stdout == f"{[n * n for n in range(20)]}\n"
    assert len(ran.read_text().split()) == (20 if cluster == "remote" else 22)


@pytest.mark.parametrize("is_cleared", [False, True])
def test_resumed_run_skips_finished_calls_unless_the_cache_was_cleared(
    monkeypatch, program, project, is_cleared
):
    monkeypatch.setenv("ALLHANDS_CACHE", str(project / "cache"))
    script = textwrap.dedent("""
        import os, signal
        from allhands import Parallel, delayed

        def step(n):
            with open("ran", "a") as file:
                print(n, file=file)
            if n == 500 and not os.path.exists("before"):
                os.kill(os.getppid(), signal.SIGKILL)
                signal.pause()
            return n

        print(Parallel(2, name="quick")(delayed(step)(n) for n in range(1000)) == [*range(1000)])
    """)
    (project / "program.py").write_text(script)
    first = subprocess.run([sys.executable, "program.py"], cwd=project, check=False)
    assert first.returncode == -signal.SIGKILL
    before = (project / "ran").rename(project / "before")
    if is_cleared:
        subprocess.run([COMMAND, "cache", "clear", "--namespace", "run:quick"], check=True)
    assert program(script).stdout == "True\n"
    again = set((project / "ran").read_text().split())
    twice = again.intersection(before.read_text().split())
    assert len(again) == 1000 if is_cleared else 1 <= len(twice) <= 2
    assert not list((project / "cache/spools").iterdir())


def test_changed_call_is_rerun_on_resume(program, project):
    script = """
        import dataclasses, random
        import numpy as np
        from allhands import Parallel, delayed
        from helper import imported

        GLOBAL = 1
        def called(): return 2
        def inside():
            import lazy
            return lazy.VALUE
        @dataclasses.dataclass
        class Argument:
            def method(self): return 4
        def run(function, *args): return function(*args), random.random()
        def closure(value): return lambda: value

        functions = [lambda: GLOBAL, lambda: called(), imported, inside, closure(6)]
        calls = [delayed(run)(one) for one in functions] + [delayed(run)(Argument().method)]
        calls += [delayed(run)(np.sum, np.full(1 << 18, 7)), delayed(run)(abs, 8)]
        for result in Parallel(name="changes")(calls):
            print(*result)
    """

    def results(text, helper, lazy):
        (project / "helper.py").write_text(HELPER.format(helper))
        (project / "lazy.py").write_text(f"VALUE = {lazy}")
        env = {"PYTHONDONTWRITEBYTECODE": "1", "ALLHANDS_CACHE": str(project / "cache")}
        return [line.split() for line in program(text, **env).stdout.splitlines()]

    first = results(script, 3, 5)
    assert results("# A comment.\n" + textwrap.dedent(script), 3, 5) == first
    for old in ("= 1", "return 2", "return 4", "closure(6", "18, 7"):
        script = script.replace(old, old + "0")
    changed = results(script, 30, 50)
    assert [int(value) for value, _ in changed] == [10, 20, 30, 50, 60, 40, 70 << 18, 8]
    assert changed[-1] == first[-1]


@pytest.mark.nightly
def test_resumed_run_recomputes_calls_whose_indirect_dependencies_changed(program, project):
    files = {
        "wrapped.py": "import functools\ndef get(_): return @\nget = functools.singledispatch(get)",
        "effect.py": "import math\nmath.own = @\ndef get(): return math.own",
        "spaced/inner.py": "def get(): return @",
        "computed.py": "VALUE = @",
        "directory@/input": "@",
    }
    script = """
        import importlib, os, random, sys
        import effect, spaced.inner, wrapped
        from allhands import Parallel, delayed

        def run(function):
            call = delayed(lambda: (function(), random.random()))()
            print(*Parallel(name="indirect")([call])[0])

        def setting(name): return os.environ[name]
        class Base: pass
        class Derived(Base): value = @
        ORDER = dict.fromkeys([@, 1, 2])

        run(lambda: wrapped.get(0))
        run(effect.get)
        run(lambda: spaced.inner.get())
        run(lambda: importlib.import_module("COMPUTED".lower()).VALUE)
        run(lambda: Base.__subclasses__()[0].value)
        run(lambda: next(iter(ORDER)))
        run(lambda: sys.argv[1])
        run(lambda: setting("INHERITED"))
        os.environ["OWN"] = "@"
        run(lambda: os.path.expandvars("$OWN"))
        del os.environ["OWN"]
        os.chdir("directory@")
        run(lambda: open("input").read())
    """

    def results(value):
        for name, text in files.items():
            path = project / name.replace("@", value)
            path.parent.mkdir(exist_ok=True)
            path.write_text(text.replace("@", value))
        env = {"PYTHONDONTWRITEBYTECODE": "1", "INHERITED": value}
        return program(script.replace("@", value), value, **env).stdout.split()

    first, changed, restored = map(results, "121")
    assert (first[::2], changed[::2], restored) == (["1"] * 10, ["2"] * 10, first)


@pytest.mark.usefixtures("_shared_disk")
def test_resumed_run_recomputes_calls_after_an_input_file_changes(cluster, program):
    script = """
        import random, sys, allhands
        from pathlib import Path

        Path("input").write_text(sys.argv[2])
        allhands.init(files=["input"])
        read = allhands.delayed(lambda: (Path("input").read_text(), random.random()))
        print(*allhands.Parallel(name=sys.argv[1])([read()])[0])
    """
    name = uuid.uuid4().hex
    first, changed, again = (program(script, name, text).stdout.split() for text in "abb")
    assert (first[0], changed[0], again) == ("a", "b", changed)


@pytest.mark.usefixtures("_shared_disk")
def test_resumable_run_does_not_deduplicate_equal_calls(cluster):
    parallel = Parallel(name=uuid.uuid4().hex)
    draws = [parallel(delayed(os.urandom)(8) for _ in range(5)) for _ in range(2)]
    assert len({*draws[0], *draws[1]}) == 10


def _fail_until_mended(directory, n):
    if n == 2 and not (directory / "mended").exists():
        raise KeyError(n)
    (directory / str(n)).mkdir()
    return n


@pytest.mark.usefixtures("_shared_disk")
def test_failed_run_is_resumed_by_the_same_program(cluster, tmp_path):
    parallel = Parallel(1, name=uuid.uuid4().hex, keep=600)
    with pytest.raises(KeyError):
        parallel(delayed(_fail_until_mended)(tmp_path, n) for n in range(3))
    (tmp_path / "mended").touch()
    assert parallel(delayed(_fail_until_mended)(tmp_path, n) for n in range(4)) == [0, 1, 2, 3]


@pytest.mark.parametrize(
    "options", [{"keep": 1}, {"name": ""}, {"name": "a", "require": "sharedmem"}]
)
def test_invalid_options_for_a_resumable_run_are_refused(options):
    with pytest.raises(ValueError, match="name"):
        Parallel(**options)


def test_run_that_can_use_no_earlier_result_says_so_once(program):
    text = """
        import sys, allhands
        for step in range(3):
            allhands.Parallel(2, name="unmatched")([allhands.delayed(len)([step, sys.argv[1]])])
    """
    notice = "no call matches its earlier results (3)"
    assert [program(text, word).stderr.count(notice) for word in "aab"] == [0, 0, 1]


def test_run_ignores_shared_files_that_its_calls_do_not_read(program, project):
    text = """
        import allhands, os
        allhands.init(share=["."])
        print(allhands.Parallel(2, name="other files")([allhands.delayed(os.urandom)(8)]))
    """
    first = program(text).stdout
    (project / "train.log").write_text("new")
    assert program(text).stdout == first
