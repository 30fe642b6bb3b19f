"""Tests that files which tasks replace or remove are kept, and that changes apply atomically."""

import json
import os
import re
import shutil
import subprocess
import textwrap

import pytest
from support import COMMAND, Laptop

pytestmark = pytest.mark.remote

PRELUDE = """
import contextlib, fcntl, os, shutil, sqlite3, subprocess, sys, allhands
from pathlib import Path
from allhands import Parallel, delayed, task
def query(text):
    with contextlib.closing(sqlite3.connect("data.db")) as database, database:
        return database.execute(text).fetchall()
"""

#: Has the user `edit` after a task has done its `work`, and before it ends. Returns its exception.
OVERLAP = """
    import time
    def wait_for(name):
        while not Path("{0}", name).exists():
            time.sleep(0.01)
    def overlap(work, edit):
        def slow():
            work()
            Path("{0}", "worked").touch()
            wait_for("edited")
        running = task(slow).submit()
        wait_for("worked")
        edit()
        Path("{0}", "edited").touch()
        return running.exception()
"""


@pytest.fixture(params=["dev", "relocating"])
def laptop(project, request, monkeypatch):
    monkeypatch.setenv("ALLHANDS_CACHE", str(project / "cache"))
    return Laptop(project, request.getfixturevalue(request.param).directory)


def run(laptop, text, **env):
    return laptop.run(PRELUDE + textwrap.dedent(text), ALLHANDS_SHARE=".", **env)


def originals(laptop, *words):
    command = [COMMAND, "originals", *words, "--json"]
    return json.loads(subprocess.check_output(command, cwd=laptop.project))


@pytest.mark.gate(laptop="dev")
@pytest.mark.parametrize("has_cache", [True, False])
def test_command_that_the_program_names_puts_the_originals_back(laptop, has_cache, monkeypatch):
    if not has_cache:
        monkeypatch.setenv("ALLHANDS_CACHE", "/dev/null/cache")
    names = ["inbox/letter", "notes", "other"]
    for name in names:
        laptop.write(name, name)
    (laptop.project / "inbox").chmod(0o700)
    text = """
        def work():
            shutil.rmtree("inbox")
            for name in "notes", "new":
                Path(name).write_text("task")
        task(work)()
        task(os.remove)("other")
        print(sorted(task(os.listdir)()))
    """
    assert run(laptop, text) == "['new', 'notes', 'program.py']\n"
    [job] = re.findall(r"`allhands originals (\w+)`", laptop.stderr)
    assert (laptop.project / ".allhands-originals").exists() != has_cache
    assert [(it["id"], it["program"]) for it in originals(laptop)] == [(job, "program.py")]
    changes = [(it["change"], os.path.basename(it["path"])) for it in originals(laptop, job)]
    assert changes == [
        ("removed", "inbox"),
        ("removed", "letter"),
        ("added", "new"),
        ("replaced", "notes"),
        ("removed", "other"),
    ]
    assert originals(laptop, job, "--restore", "inbox/letter")["displaced_id"] is None
    assert (laptop.project / "inbox").stat().st_mode & 0o777 == 0o700
    displaced = originals(laptop, job, "--restore")["displaced_id"]
    assert [(laptop.project / name).read_text() for name in names] == names
    originals(laptop, displaced, "--restore")
    assert (laptop.project / "notes").read_text() == "task"


@pytest.mark.gate(laptop="dev")
def test_originals_are_in_the_state_directory_and_are_not_restored_from_a_copy(laptop, monkeypatch):
    home = laptop.project.parent
    monkeypatch.delenv("ALLHANDS_CACHE")
    monkeypatch.setenv("XDG_CACHE_HOME", str(home / "cache"))
    monkeypatch.setenv("XDG_STATE_HOME", str(home / "state"))
    laptop.write("notes", "own")
    run(laptop, "task(os.remove)('notes')", ALLHANDS_ORIGINALS_BYTES="20GB")
    [job] = originals(laptop)
    assert originals(laptop, job["id"])[0]["original"].startswith(str(home / "state/allhands"))
    copy = shutil.copytree(laptop.project, home / "copy")
    command = [COMMAND, "originals", job["id"], "--restore"]
    refused = subprocess.run(command, cwd=copy, capture_output=True, text=True)
    assert f"would change {laptop.project}/notes" in refused.stderr
    assert not (laptop.project / "notes").exists()


@pytest.mark.gate(laptop="dev")
def test_file_that_another_process_writes_fails_the_task_which_then_changes_nothing(laptop):
    laptop.write("input", "own")
    text = """
        def work():
            os.rename("input", "moved")
            Path("log").write_text("task")
        with open("log", "w") as log:
            writer = subprocess.Popen("cat", stdin=subprocess.PIPE, stdout=log)
        print("open for writing" in str(task(work).submit().exception()), *sorted(os.listdir()))
        writer.communicate(b"line")
        print(Path("log").read_text())
    """
    assert run(laptop, text) == "True input log program.py\nline\n"


def test_file_that_the_user_removes_during_a_task_does_not_come_back(laptop, tmp_path):
    laptop.write("notes", "old")
    text = """
    def update():
        Path("notes").write_text(Path("notes").read_text() + "task")
    error = overlap(update, lambda: os.remove("notes"))
    print("removed or renamed since the call" in str(error), os.path.exists("notes"))
    """
    assert run(laptop, OVERLAP.format(tmp_path) + text) == "True False\n"


def test_detached_task_with_an_edited_file_changes_no_other(laptop):
    laptop.write("input", "old")
    text = """
        with allhands.detached("rename", keep=600) as job:
            job.submit(os.rename, "input", "moved")
        print(job.id)
    """
    job = int(run(laptop, text))
    laptop.write("input", "edited")
    text = f"""
        [ended] = allhands.job({job}).results()
        print("has changed since the call" in str(ended.exception()), *sorted(os.listdir()))
    """
    assert run(laptop, text) == "True input program.py\n"


@pytest.mark.gate(laptop="dev")
def test_query_of_an_open_database_changes_nothing_and_a_write_is_refused(laptop):
    text = """
        database = sqlite3.connect("data.db")
        database.execute("pragma journal_mode=wal")
        database.executescript("create table t(x); insert into t values(1)")
        def forget_to_close():
            with sqlite3.connect("data.db") as connection:
                return connection.execute("select x from t").fetchall()
        print(task(query)("select x from t"), task(forget_to_close)())
        print("open for writing" in str(task(query).submit("update t set x = 2").exception()))
        database.close()
        task(query)("insert into t values(3)")
        print(query("select x from t"), *sorted(os.listdir()))
    """
    assert run(laptop, text) == "[(1,)] [(1,)]\nTrue\n[(1,), (3,)] data.db program.py\n"
    assert laptop.stderr == ""


STAYING_CONNECTED = """
    query("pragma journal_mode=wal"), query("create table t(x)")
    def stay_connected(text):
        connection = sqlite3.connect("data.db", isolation_level=None)
        vars(sys).setdefault("connections", []).append(connection)
        return connection.execute(text).fetchall()
"""


def test_connection_of_an_earlier_task_gives_later_ones_no_stale_rows(laptop):
    text = """
    database = sqlite3.connect("data.db", isolation_level=None)
    with allhands.Executor(1) as pool:
        for n in range(3):
            database.execute("insert into t values(1)")
            for _ in range(2):
                print(*pool.submit(stay_connected, "select count(*) from t").result()[0], end="")
    """
    assert run(laptop, STAYING_CONNECTED + text) == "112233"


def test_log_of_a_task_is_not_put_beside_a_database_that_has_changed(laptop, tmp_path):
    text = """
    insert = "insert into t values('{}')".format
    error = overlap(lambda: stay_connected(insert("task")), lambda: query(insert("user")))
    print(type(error).__name__, query("select x from t"))
    """
    printed = run(laptop, OVERLAP.format(tmp_path) + STAYING_CONNECTED + text)
    assert printed == "TaskError [('user',)]\n"


@pytest.mark.parametrize(
    ("lock", "name", "contents", "conflicts"),
    [
        ("flock", "counter", "0", True),
        ("lockf", "counter", "0", True),
        ("flock", "counter", None, True),
        ("flock", "own-{n}", None, False),
        ("flock", "empty", "", False),
    ],
)
def test_tasks_conflict_if_they_lock_and_change_one_file(laptop, lock, name, contents, conflicts):
    if contents is not None:
        laptop.write(name, contents)
    text = f"""
        def work(n):
            with open(f"{name}", "a+") as file:
                fcntl.{lock}(file, fcntl.LOCK_EX)
                file.write("" if "{name}" == "empty" else "1")
        try:
            Parallel(2)(map(delayed(work), range(4)))
        except allhands.TaskError as error:
            print(error)
    """
    assert ("a file of its own" in run(laptop, text)) == conflicts


@pytest.mark.gate(laptop="dev")
@pytest.mark.parametrize(("mode", "rows"), [("a", 4), ("w", 1)])
def test_equal_lines_count_each_if_tasks_append_them(laptop, mode, rows):
    text = f"""
        def work(n):
            with open("rows", "{mode}") as file:
                print("row", file=file)
        Parallel(2)(map(delayed(work), range(4)))
    """
    run(laptop, text)
    assert (laptop.project / "rows").read_text() == "row\n" * rows


@pytest.mark.gate
def test_files_that_exceed_what_the_leader_sends_unasked_all_arrive(project, with_gpu):
    # With one worker, results arrive in order, and so none has to wait in the program.
    text = """
        def work(n):
            return Path(f"{n}.bin").write_bytes(bytes(900_000))
        print(len(Parallel(2)(map(delayed(work), range(40)))))
    """
    assert run(Laptop(project, with_gpu.directory), text) == "40\n"
