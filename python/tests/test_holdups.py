"""Tests what a program says while its first result is held up."""

import os
import re
import subprocess
import sys
from contextlib import suppress
from itertools import accumulate

import pytest
from support import Laptop, until

#: Outside the program, its import lasts until the test ends it.
LIBRARY = """
import os, time
while os.environ.get("PROGRAM") != str(os.getpid()) and not os.path.exists({gate!r} + "/open"):
    open({gate!r} + "/reached", "w").close()
    time.sleep(0.01)
"""

PROGRAM = """
import os
os.environ["PROGRAM"] = str(os.getpid())
import lib
from allhands import Parallel, delayed
assert Parallel(2)(delayed(lambda: lib.__name__)() for _ in range(2)) == ["lib", "lib"]
"""

LINE = b"starting Python for tasks"


def read_from(terminal):
    """Yields what appears on a terminal, until no process has it open."""
    with suppress(OSError):
        while text := os.read(terminal, 4096):
            yield text


@pytest.mark.gate
@pytest.mark.parametrize("where", ["embedded", pytest.param("remote", marks=pytest.mark.remote)])
def test_slow_import_is_named_once_and_only_on_a_terminal(where, request, project, tmp_path):
    laptop = Laptop(project, None)
    laptop.write(laptop.packages / "lib.py", LIBRARY.format(gate=str(tmp_path)))
    laptop.write("program.py", PROGRAM)
    env = dict(os.environ)
    if where == "remote":
        env["ALLHANDS_CLUSTER"] = str(request.getfixturevalue("dev").directory)

    def start(stderr):
        command = [laptop.python, "program.py"]
        return subprocess.Popen(command, cwd=laptop.project, env=env, stderr=stderr)

    # This one is held up for longer than the one on the terminal.
    logged = start(subprocess.PIPE)
    until((tmp_path / "reached").exists)
    terminal, its_end = os.openpty()
    watched = start(its_end)
    os.close(its_end)
    shown = b""
    try:
        for text in read_from(terminal):
            shown += text
            if LINE in shown:
                (tmp_path / "open").touch()
    finally:
        (tmp_path / "open").touch()
        os.close(terminal)
    assert watched.wait() == 0, shown
    assert shown.count(LINE) == 1, shown
    assert (b"allhands: worker worker-" in shown) == (where == "remote"), shown
    assert LINE not in logged.communicate()[1]
    assert logged.returncode == 0


def test_hashing_of_a_large_file_is_named(dev, project):
    with open(project / "huge", "wb") as file:
        file.truncate(200 << 30)
    code = "import allhands, numpy; allhands.task(len)(numpy.memmap('huge', mode='r'))"
    env = os.environ | {"ALLHANDS_CLUSTER": str(dev.directory)}
    terminal, its_end = os.openpty()
    program = subprocess.Popen([sys.executable, "-c", code], cwd=project, env=env, stderr=its_end)
    os.close(its_end)
    shown = accumulate(read_from(terminal))
    try:
        assert any(re.search(rb"hashing .*huge: 200.00 GiB", text) for text in shown)
    finally:
        program.kill()
        program.wait()
        os.close(terminal)
