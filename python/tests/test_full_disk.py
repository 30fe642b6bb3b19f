"""Tests that a task runs again if it has failed because its worker's disk was full."""

import shlex
import subprocess
import tempfile

import pytest
from support import COMMAND, DevCluster, until

pytestmark = pytest.mark.nightly

HEAD = """
import allhands, contextlib, itertools, os, subprocess, sys, tempfile

TOO_MUCH = 40 << 20

def write(path):
    with open(path, "wb") as file:
        file.write(bytes(TOO_MUCH))

def output():
    write("out/file")

def ignored():
    with contextlib.suppress(OSError):
        output()

def temporary():
    with tempfile.TemporaryDirectory() as directory:
        write(f"{directory}/file")

def command():
    with tempfile.TemporaryFile() as file:
        subprocess.run(["cat", "/dev/zero"], stdout=file, check=True)

def silent_command():
    os.system("cat /dev/zero > out/file; true")

def inodes():
    with tempfile.TemporaryDirectory() as directory:
        for n in itertools.count():
            open(f"{directory}/{n}", "w").close()

def archive():
    with open("out/file", "wb") as file:
        file.write(os.urandom(TOO_MUCH // 2))

def array():
    allhands.put(bytes(TOO_MUCH))

def result():
    return bytes(TOO_MUCH)

os.mkdir("out")
allhands.init(outputs=["out"])
"""


@pytest.fixture(scope="module")
def small(tmp_path_factory, projects, _user_namespaces):
    """A cluster whose only worker has a disk of 32 MiB, and does not see `projects`."""
    # Use a short path in /tmp, because a worker ignores a TMPDIR that is too long for socket paths.
    with (
        tempfile.TemporaryDirectory(dir="/tmp") as disk,
        DevCluster(tmp_path_factory.mktemp("small"), 1, workers=0) as cluster,
    ):
        subprocess.run([COMMAND, "init", cluster.directory, "--add", "worker:small"], check=True)
        script = f"""
            export TMPDIR={shlex.quote(disk)}
            mount -t tmpfs -o size=32m,nr_inodes=2000,mode=755 none "$TMPDIR"
            mount -t tmpfs none {shlex.quote(str(projects))}
            exec "$@"
        """
        command = ["unshare", "--map-root-user", "--mount", "sh", "-ec", script, "sh"]
        command += [COMMAND, "worker", "--apart", "--slots=1", "--dir", f"{disk}/data"]
        command += ["--coordinators", (cluster.directory / "cluster").read_text().strip()]
        with subprocess.Popen([*command, "--identity", cluster.directory / "small"]) as worker:
            try:
                until(lambda: cluster.status()["workers"])
                yield str(cluster.directory)
            finally:
                worker.kill()


@pytest.mark.parametrize(
    "way",
    [
        "output",
        "ignored",
        "temporary",
        "command",
        "silent_command",
        "inodes",
        "archive",
        "array",
        "result",
    ],
)
def test_task_that_runs_into_a_full_disk_runs_again(small, program, tmp_path, way):
    text = f"""
def once(mark):
    if not os.path.exists(mark):
        os.mkdir(mark)
        return {way}()
    with open("out/file", "w") as file:
        return file.write("whole")

assert allhands.Parallel()([allhands.delayed(once)(sys.argv[1] + "/parallel")]) == [5]
assert allhands.task(once)(sys.argv[1] + "/single") == 5
assert open("out/file").read() == "whole"
"""
    program(HEAD + text, tmp_path, ALLHANDS_CLUSTER=small)


def test_task_that_fills_every_disk_fails_with_the_reason(small, program):
    text = "print(allhands.Executor().submit(output).exception(), os.listdir('out'))"
    printed = program(HEAD + text, ALLHANDS_CLUSTER=small).stdout
    parts = "disk was full", "No space left", "4 times", "[]"
    assert all(part in printed for part in parts), printed


def test_other_full_device_is_the_error_of_the_task(small, program):
    text = "assert type(allhands.Executor().submit(write, '/dev/full').exception()) is OSError"
    program(HEAD + text, ALLHANDS_CLUSTER=small)
