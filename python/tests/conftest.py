"""Tests run on an embedded cluster and on `allhands dev`, against the installed wheel."""

import os
import subprocess
import sys
import textwrap

import pytest
from support import DevCluster

import allhands


@pytest.fixture(scope="session", autouse=True)
def _own_surroundings(tmp_path_factory):
    os.environ.pop("ALLHANDS_CLUSTER", None)
    os.environ.pop("ALLHANDS_IDENTITY", None)
    os.environ["ALLHANDS_CACHE"] = str(tmp_path_factory.mktemp("cache"))


@pytest.fixture(scope="session")
def dev(tmp_path_factory):
    with DevCluster(tmp_path_factory.mktemp("dev"), 1, "--apart") as cluster:
        yield cluster


@pytest.fixture(scope="session", params=["embedded", "remote"])
def cluster(request):
    """Where this process, and programs that it starts, send calls. This process has two slots."""
    with pytest.MonkeyPatch.context() as patch:
        if request.param == "remote":
            patch.setenv("ALLHANDS_CLUSTER", str(request.getfixturevalue("dev").folder))
        allhands.init(slots=2)
        yield request.param
        allhands.shutdown()


@pytest.fixture
def program(tmp_path):
    """Runs a text as a script, which has to succeed."""

    def run(text, *args, **env):
        script = tmp_path / "program.py"
        script.write_text(textwrap.dedent(text))
        command = [sys.executable, script, *args]
        ended = subprocess.run(
            command, cwd=tmp_path, env=os.environ | env, capture_output=True, text=True
        )
        assert ended.returncode == 0, ended.stderr
        return ended

    return run
