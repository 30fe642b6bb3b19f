"""Tests run on an embedded cluster and on `allhands dev`, against the installed wheel.

The workers of `dev` see neither this Python, the tests, nor a test's `project`. They do see
`tmp_path`, which serves as a shared disk.
"""

import fcntl
import os
import shutil
import subprocess
import sys
import tempfile
import textwrap
from pathlib import Path

import pytest
from support import DevCluster, HiddenCluster, has_user_namespaces, remove_tree

import allhands

#: The variable that names the directory of `_fetched_python`.
FETCHED_PYTHON_VARIABLE = "PYTEST_FETCHED_PYTHON"


def pytest_configure(config):
    # The processes of xdist inherit it.
    if not hasattr(config, "workerinput"):
        directory = os.environ[FETCHED_PYTHON_VARIABLE] = tempfile.mkdtemp(prefix="pytest-python-")
        config.add_cleanup(lambda: remove_tree(directory))


@pytest.fixture(scope="session", autouse=True)
def _isolated_environment(tmp_path_factory):
    os.environ.pop("ALLHANDS_CLUSTER", None)
    os.environ.pop("ALLHANDS_IDENTITY", None)
    os.environ["ALLHANDS_CACHE"] = str(tmp_path_factory.mktemp("cache"))


@pytest.fixture(scope="session")
def projects(tmp_path_factory):
    directory = tmp_path_factory.mktemp("projects")
    yield directory
    shutil.rmtree(directory)


@pytest.fixture
def project(projects):
    """The directory in which `program` runs."""
    return Path(tempfile.mkdtemp(dir=projects))


def _fetched_python(projects):
    """A worker's copy of this Python. It is large, so it travels once for all pytest processes."""
    directory = Path(os.environ[FETCHED_PYTHON_VARIABLE])
    with open(directory / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (directory / "cluster").exists():
            with HiddenCluster(directory, projects, workers=1) as cluster:
                command = [sys.executable, "-c", "import allhands; allhands.task(int)()"]
                env = os.environ | {"ALLHANDS_CLUSTER": str(cluster.directory)}
                subprocess.run(command, cwd=projects, env=env, check=True)
    return directory / "cluster/data/worker-1/trees"


@pytest.fixture(scope="session")
def dev(tmp_path_factory, projects):
    """Workers as on other machines."""
    directory = tmp_path_factory.mktemp("dev")
    trees = has_user_namespaces() and _fetched_python(projects)
    with HiddenCluster(directory, projects, trees=trees) as cluster:
        yield cluster
    remove_tree(cluster.directory / "data")


@pytest.fixture(scope="session")
def relocating(tmp_path_factory, projects):
    """Likewise, but they cannot give the program's files their own paths. It is for `Laptop`."""
    with HiddenCluster(tmp_path_factory.mktemp("relocating"), projects, "--relocate") as cluster:
        yield cluster
    remove_tree(cluster.directory / "data")


@pytest.fixture
def with_gpu(tmp_path, projects):
    """A worker as on another machine, which offers a GPU without having one."""
    trees = has_user_namespaces() and _fetched_python(projects)
    with HiddenCluster(tmp_path, projects, "--resource=gpu=1", workers=1, trees=trees) as cluster:
        yield cluster
    remove_tree(cluster.directory / "data")


@pytest.fixture(scope="session")
def sharing(tmp_path_factory):
    """Workers that see the whole disk, and have this Python as their own."""
    with DevCluster(tmp_path_factory.mktemp("sharing"), 1, "--apart") as cluster:
        yield cluster


@pytest.fixture(scope="session")
def _hiding():
    """For tests that make no sense if workers see everything."""
    if not has_user_namespaces():
        pytest.skip("this system allows no user namespaces")


@pytest.fixture(scope="session", params=["embedded", "remote"])
def cluster(request):
    """Where this process, and programs that it starts, send calls. This process has two slots."""
    with pytest.MonkeyPatch.context() as patch:
        if request.param == "remote":
            patch.setenv("ALLHANDS_CLUSTER", str(request.getfixturevalue("dev").directory))
        allhands.init(slots=2)
        yield request.param
        allhands.shutdown()


@pytest.fixture
def _shared_disk(request, cluster):
    """Puts `sharing` in the place of the remote cluster, for a test of named runs or detached jobs.

    Each of those would pack this whole environment for other workers. Tests with a `Laptop` do so.
    """

    def connect():
        allhands.shutdown()
        allhands.init(slots=2)

    with pytest.MonkeyPatch.context() as patch:
        if cluster == "remote":
            patch.setenv("ALLHANDS_CLUSTER", str(request.getfixturevalue("sharing").directory))
        connect()
        yield
    connect()


@pytest.fixture
def program(project):
    """Runs a text as a script, which has to succeed."""

    def run(text, *args, **env):
        script = project / "program.py"
        script.write_text(textwrap.dedent(text))
        command = [sys.executable, script, *args]
        ended = subprocess.run(
            command, cwd=project, env=os.environ | env, capture_output=True, text=True
        )
        assert ended.returncode == 0, ended.stderr
        return ended

    return run
