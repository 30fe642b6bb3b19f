"""Tests a namespace that an admin has opened to two users, who each have a checkout and a home."""

import json
import os
import subprocess
import sys
import textwrap

import pytest
from support import COMMAND, DevCluster, hiding, until

pytestmark = pytest.mark.nightly

#: Each result names the checkout that has computed it, through an argument that is ignored.
LIBRARY = """
    import os
    from pathlib import Path
    import numpy as np
    from allhands import Cache, Memory, task

    team = Memory(namespace="features", verbose=0)

    def ticks(day):
        return Path("ticks", day).read_text()

    @team.cache(ignore=["user"])
    def remembered(day, user):
        return f"{ticks(day)}@{user}"

    @team.cache(ignore=["user"])
    def array(user):
        return np.full(500_000, ord(user[0]))

    @task(cache=Cache(namespace="features", params=["day"]))
    def on_worker(day, user):
        return f"{ticks(day)}@{user}"

    @task(cache=Cache(namespace="features", params=[]))
    def report(user):
        Path("out/report").write_text(user)

    @Memory(namespace="private", verbose=0).cache(ignore=["user"])
    def private(user):
        return user

    @team.cache
    def settings():
        return Path("~/settings").expanduser().read_text()

    @team.cache(ignore=["user", "pipe"])
    def gated(user, pipe):
        print("computing", flush=True)
        if os.read(pipe, 4) == b"fail":
            raise ValueError("a secret")
        return user
"""


class User:
    def __init__(self, cluster, directory, name):
        self.name = name
        self.home = directory / name
        self.checkout = self.home / f"project-of-{name}"
        for folder in "ticks", "out":
            (self.checkout / folder).mkdir(parents=True)
        (self.checkout / "features.py").write_text(textwrap.dedent(LIBRARY))
        (self.checkout / "ticks/monday").write_text("12")

        self.identity = directory / f"identity-of-{name}"
        token = ask(cluster.directory, "token create --role client --json --name", name)
        words = json.loads(token)["command"].split()[1:5]
        subprocess.run([COMMAND, *words, "--dir", self.identity], check=True)

    def start(self, *expressions):
        (self.checkout / "main.py").write_text(
            f"from features import *\nuser = {self.name!r}\nprint({', '.join(expressions)})"
        )
        env = os.environ | {"ALLHANDS_CLUSTER": str(self.identity), "HOME": str(self.home)}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        return subprocess.Popen([sys.executable, "main.py"], cwd=self.checkout, env=env, **pipes)

    def print(self, *expressions):
        with self.start(*expressions) as program:
            printed, _ = program.communicate()
        assert program.returncode == 0
        return printed.strip()


def ask(directory, line, *words):
    command = [COMMAND, *line.split(), *words, "--cluster", directory]
    return subprocess.check_output(command, text=True)


@pytest.fixture
def team(request, tmp_path):
    homes = tmp_path / "homes"
    homes.mkdir()
    command, flags = [COMMAND], ["--mix-identities"]
    if getattr(request, "param", None) == "hidden":
        request.getfixturevalue("_user_namespaces")
        command, flags = [*hiding([homes]), COMMAND], [*flags, "--apart"]

    with DevCluster(tmp_path, 1, *flags, command=command, workers=1) as cluster:
        users = [User(cluster, homes, name) for name in ("ann", "bob")]
        ask(cluster.directory, "cache open features ann bob")
        yield users


@pytest.mark.parametrize("team", ["hidden", "shared disk"], indirect=True)
def test_checkouts_share_the_open_namespace_without_a_version(team):
    ann, bob = team
    calls = "remembered('monday', user)", "on_worker('monday', user)", "chr(array(user)[-1])"
    assert ann.print(*calls, "private(user)") == "12@ann 12@ann a ann"
    assert bob.print(*calls, "private(user)") == "12@ann 12@ann a bob"

    (bob.checkout / "ticks/monday").write_text("34")
    assert bob.print(*calls[:2]) == "34@bob 34@bob"

    assert bob.print("team.clear()", calls[2]) == "None b"
    assert ann.print(calls[2], "private('again')") == "b ann"


@pytest.mark.parametrize("team", ["hidden", "shared disk"], indirect=True)
def test_task_that_writes_a_file_runs_again_for_another_checkout(team):
    for user in team:
        user.print("report(user)")
        assert (user.checkout / "out/report").read_text() == user.name


def test_result_from_a_file_in_the_home_is_not_used_for_another_home(team):
    for user in team:
        (user.home / "settings").write_text(user.name)
    assert [user.print("settings()") for user in team] == ["ann", "bob"]


@pytest.mark.parametrize(("order", "expected"), [("work", "ann"), ("fail", "computing bob")])
def test_member_waits_for_a_call_of_another_and_takes_over_if_it_fails(team, order, expected):
    ann, bob = team
    with ann.start("gated(user, 0)") as first:
        assert first.stdout.readline() == "computing\n"

        with bob.start("gated(user, 0)") as second:
            until(lambda: is_waiting(bob))
            first.communicate(order)
            assert second.communicate("work")[0].split() == expected.split()


def is_waiting(user):
    """Whether the user's program has asked the cache for `gated`, and has missed."""
    listed = json.loads(ask(user.identity, "cache ls --json --owner", user.name))["functions"]
    return any(one["namespace"] == "features" and one["misses"] for one in listed)
