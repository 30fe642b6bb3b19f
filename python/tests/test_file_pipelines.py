"""Tests that files follow the dependencies between tasks, and that removals reach the program."""

import textwrap

import pytest
from support import Laptop

pytestmark = pytest.mark.remote

PRELUDE = """
import os, shutil, time, allhands
from pathlib import Path
from allhands import Parallel, delayed, task
def write(name, text, *earlier):
    for one in earlier:
        one.result()
    Path(name).write_text(text)
def read(name, *earlier):
    for one in earlier:
        one.result()
    return Path(name).read_text()
def stage(n, size, last):
    assert n == 0 or read("last", last) == str(n - 1)
    check(n, size)
    write(f"{size}-{n}", str(n) * size)
    write("last", str(n))
    return bytes(size)
def check(count, size):
    assert all(read(f"{size}-{n}") == str(n) * size for n in range(count))
def pipeline(size, wait, submit=lambda function, *args: function.submit(*args)):
    last = None
    for n in range(3):
        last = submit(task(stage, wait=wait), n, size, last)
    return last
"""


@pytest.fixture(params=["dev", "relocating"])
def laptop(project, request):
    return Laptop(project, request.getfixturevalue(request.param).directory)


def run(laptop, text, warning=""):
    printed = laptop.run(PRELUDE + textwrap.dedent(text), ALLHANDS_SHARE=".")
    assert warning in laptop.stderr if warning else not laptop.stderr, laptop.stderr
    return printed


@pytest.mark.parametrize("wait", [False, True])
def test_files_reach_later_stages_and_the_program(laptop, wait):
    text = f"""
        for size in 10, 100_000, 1_100_000:
            pipeline(size, {wait}).result()
            check(3, size)
            assert read("last") == "2"
    """
    run(laptop, text)


@pytest.mark.gate(laptop="dev")
def test_pipeline_that_a_task_builds(laptop):
    text = """
        task(pipeline)(10, False).result()
        check(3, 10)
        task(lambda: pipeline(100_000, True).result())()
        check(3, 100_000)
    """
    run(laptop, text)


def test_last_result_of_a_detached_job_brings_all_files(laptop):
    text = """
        with allhands.detached("stages") as job:
            last = pipeline(100_000, True, job.submit).id
        print((job.id, last))
    """
    ids = run(laptop, text).strip()
    run(laptop, f"j, e = {ids}; allhands.job(j).execution(e).result(); check(3, 100_000)")


def test_change_by_the_program_counts_once_the_execution_has_arrived(laptop):
    text = """
        first = task(write).submit("note", "task")
        first.result()
        write("note", "program")
        print(task(read)("note", first), task(read, wait=True)("note", first), read("note"))
    """
    assert run(laptop, text) == "program program program\n"


def test_unordered_stages_conflict(laptop):
    laptop.write("note", "old")
    text = """
        def extend(text):
            write("note", read("note") + text)
        def build():
            both = [task(extend).submit(text) for text in "ab"]
            return task(read, wait=True).submit("note", *both)
        try:
            task(build)().result()
        except Exception as error:
            print(error)
    """
    assert "different contents" in run(laptop, text)


def test_calls_see_what_their_caller_has_written(laptop):
    text = """
        def caller():
            for text in "a", "b" * 50_000:
                write("note", text)
                assert task(read)("note") == text
                assert Parallel()(delayed(read)("note") for _ in range(3)) == [text] * 3
            task(write)("note", "call")
        task(caller)()
        print(read("note"))
    """
    assert run(laptop, text) == "call\n"


def test_reduce_merges_files(laptop):
    text = """
        os.mkdir("parts")
        def leaf(name):
            write(name, "x")
            return name
        def merge(one, other):
            write(one, read(one) + read(other))
            os.remove(other)
            return one
        name = Parallel().reduce((delayed(leaf)(f"parts/{n}") for n in range(20)), merge)
        print(len(read(name)), os.listdir("parts"))
    """
    assert run(laptop, text) == "20 ['0']\n"


def test_removals_and_renames_come_back_but_spare_what_tasks_have_not_seen(laptop):
    for name in "inbox/a", "store/deep/0", "mixed/seen", "mixed/.env":
        laptop.write(f"data/{name}", name)
    text = """
        def tidy():
            os.renames("data/inbox/a", "data/done/a")
            shutil.rmtree("data/store")
            shutil.rmtree("data/mixed")
        task(tidy)()
        print(*sorted(path.relative_to("data") for path in Path("data").rglob("*")))
    """
    assert run(laptop, text, warning="allhands originals") == "done done/a mixed mixed/.env\n"


def test_stored_removal_is_not_applied_to_a_newer_file(laptop):
    laptop.write("letter", "old")
    text = """
        cache = allhands.Cache(namespace=os.urandom(8).hex())
        consume = task(lambda: (os.remove("letter"), os.urandom(8)), cache=cache)
        first = consume()
        assert not os.path.exists("letter")
        removed_by = time.time()
        while not os.path.exists("letter") or os.stat("letter").st_ctime <= removed_by:
            write("letter", "new")
        print(consume() == first, os.path.exists("letter"))
    """
    assert run(laptop, text, warning="`letter` has appeared") == "False False\n"


def test_private_file_stays_private(laptop):
    run(laptop, "task(lambda: Path('key').touch(0o600))()")
    assert (laptop.project / "key").stat().st_mode & 0o777 == 0o600


def test_many_named_outputs_work_up_to_their_limit(laptop):
    text = """
        count = int(os.environ["BYTES"]) // len(os.path.abspath("0000") + " ")
        allhands.init(outputs=[f"{n:04}" for n in range(count)])
        try:
            Parallel()(delayed(write)(name, name) for name in ["0000", "0001"])
            print(read("0001"))
        except allhands.ClusterError as error:
            print(error)
    """
    text = PRELUDE + textwrap.dedent(text)
    assert laptop.run(text, BYTES="65524") == "0001\n"
    assert "the limit is 65524" in laptop.run(text, BYTES="66000")
