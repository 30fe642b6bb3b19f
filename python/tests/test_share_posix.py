"""Tests that times, permissions, directories and renames in a shared folder work as on a disk."""

import os
import textwrap

import pytest
from support import Laptop

pytestmark = pytest.mark.remote

PRELUDE = """
import os, shutil, subprocess, sys, tempfile, time, allhands
from pathlib import Path
from allhands import Parallel, delayed, task
def describe(*names):
    return [(oct(os.stat(it).st_mode & 0o7777), os.stat(it).st_mtime_ns) for it in names]
def modes(*names):
    return " ".join(mode[2:] for mode, _ in describe(*names))
"""


@pytest.fixture(params=["dev", "relocating"])
def laptop(project, request):
    return Laptop(project, request.getfixturevalue(request.param).directory)


def run(laptop, text):
    return laptop.run(PRELUDE + textwrap.dedent(text), ALLHANDS_SHARE=".")


@pytest.mark.gate(laptop="dev")
@pytest.mark.parametrize("size", [1, 2_000_000])
def test_times_and_permissions_travel_both_ways(laptop, size):
    text = f"""
        os.umask(0o022)
        names = ["tree", "tree/module.py", "tree/closed", "tree/closed/key"]
        os.makedirs("tree/closed")
        Path("tree/module.py").write_bytes(bytes({size}))
        Path("tree/closed/key").touch()
        copies = [name.replace("tree", "copy") for name in names]
        def copy():
            shutil.copytree("tree", "copy")
            Path("fresh").write_text("")
            return describe(*names), describe("fresh")
        # A change to a module replaces the process.
        allhands.exempt("single process")
        with allhands.Executor(1) as pool:
            for round, all_modes in enumerate([(0o750, 0o640, 0o500, 0o400), (0o700, 0o755) * 2]):
                for number, (name, mode) in enumerate(zip(names, all_modes)):
                    os.chmod(name, mode)
                    os.utime(name, ns=(0, 10**18 + 10 * round + number))
                seen, fresh = pool.submit(copy).result()
                assert describe(*names) == seen == describe(*copies), (seen, describe(*copies))
                assert describe("fresh") == fresh
                os.chmod("copy/closed", 0o700)
                shutil.rmtree("copy")
    """
    run(laptop, text)


def test_detached_job_sees_and_sets_times_and_permissions(laptop):
    text = """
        Path("key").touch(0o600)
        os.utime("key", (0, 1e9))
        with allhands.detached("copy", keep=600) as job:
            job.submit(shutil.copy2, "key", "copy").result()
        print(describe("key") == describe("copy"))
    """
    assert run(laptop, text) == "True\n"


def test_new_file_obeys_the_umask_and_an_old_one_changes_as_the_task_says(laptop):
    text = """
        for name, mode in ("script", 0o644), ("private", 0o600), ("kept", 0o666):
            Path(name).write_text("old")
            os.chmod(name, mode)
        def work(new):
            for name in new, "special", "kept", "temporary":
                Path(name).write_text(new)
            os.replace("temporary", "private")
            os.chmod("special", 0o4777)
            os.chmod("script", 0o755)
        for umask in 0o027, 0o002:
            os.umask(umask)
            task(work)(f"new{umask}")
            print(modes(f"new{umask}", "special", "script", "private", "kept"))
            os.remove("special")
    """
    assert run(laptop, text) == "640 750 755 600 666\n664 775 755 600 666\n"


def test_attributes_alone_change_in_a_file_that_is_open_or_has_other_links(laptop):
    text = """
        Path("linked").write_text("own")
        os.link("linked", "../other")
        os.mkdir("directory")
        os.utime("directory", (0, 1e9))
        def work():
            os.chmod("linked", 0o600), os.chmod("open", 0o600)
            Path("directory/new").touch()
            os.utime("directory", (0, 1e9))
        with open("open", "w"):
            task(work)()
        print(modes("../other", "open"), os.path.getmtime("directory"))
    """
    assert run(laptop, text) == "600 600 1000000000.0\n"


def test_call_of_a_task_sees_the_times_of_that_tasks_files(laptop):
    text = """
        def work():
            Path("source").touch()
            return task(describe)("source") == describe("source")
        print(task(work)())
    """
    assert run(laptop, text) == "True\n"


def test_later_stage_sees_the_attributes_that_an_earlier_one_has_set(laptop):
    text = """
        def write():
            os.mkdir("closed", 0o700)
            Path("closed/key").touch(0o600)
            os.utime("closed/key", (0, 1e9))
        def tighten(_):
            seen = describe("closed/key")
            os.chmod("closed/key", 0o400)
            return seen
        print(task(tighten, wait=True).submit(task(write).submit()).result())
        print(describe("closed/key"), modes("closed"))
    """
    time = 10**18
    assert run(laptop, text) == f"[('0o600', {time})]\n[('0o400', {time})] 700\n"


@pytest.mark.gate(laptop="dev")
def test_module_with_the_same_time_and_size_never_runs_old_bytecode(laptop, monkeypatch):
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)
    text = """
        def load():
            command = [sys.executable, "-c", "import generated; print(generated.X)"]
            return int(subprocess.check_output(command))
        with allhands.Executor(1) as pool:
            for value in VALUES:
                Path("generated.py").write_text(f"X = {value}")
                os.utime("generated.py", (0, 1e9))
                print(pool.submit(load).result(), end="")
    """
    assert [run(laptop, text.replace("VALUES", it)) for it in ("1, 2", "3, 4")] == ["12", "34"]


@pytest.mark.gate(laptop="relocating")
def test_directory_of_an_earlier_task_is_not_seen_but_can_be_written_to(laptop):
    text = """
        def work(n):
            seen = os.path.isdir("made")
            if not hasattr(sys, "is_prepared"):
                sys.is_prepared = True
                os.makedirs("made/deep")
            Path(f"made/deep/{n}").touch()
            subprocess.run(["touch", f"prepared/{n}"], check=True)
            return seen
        with allhands.Executor(1, initializer=os.mkdir, initargs=["prepared"]) as pool:
            print(any(pool.map(work, range(4))), len(list(Path().glob("*/**/[0-9]"))))
    """
    assert run(laptop, text) == "False 8\n"


@pytest.mark.gate(laptop="dev")
def test_file_or_directory_is_renamed_from_tmpdir_unless_it_is_still_open(laptop):
    text = """
        def work():
            directory = tempfile.mkdtemp()
            for name in "file", "inner":
                Path(directory, name).write_text(name)
            os.replace(f"{directory}/file", "file")
            os.rename(directory, "directory")
            return os.path.exists(directory)
        def rename_early():
            with tempfile.NamedTemporaryFile(delete=False) as file:
                file.write(b"buffered")
                os.replace(file.name, "early")
        print(task(work)(), Path("file").read_text(), os.listdir("directory"))
        if not task(rename_early).submit().exception():
            assert Path("early").read_text() == "buffered"
    """
    assert run(laptop, text) == "False file ['inner']\n"
    assert (laptop.project / "early").exists() or "beside its target" in laptop.stderr


def test_inode_numbers_owners_and_access_times_behave(laptop):
    for name in "a", "b":
        laptop.write(name, name)
    laptop.write("large", "x" * 9_000_000)
    text = """
        def check():
            listed = {entry.name: entry.inode() for entry in os.scandir()}
            assert listed == {name: os.stat(name).st_ino for name in listed}, listed
            with open("large", "r+b") as file:
                assert os.fstat(file.fileno()).st_ino == os.stat("large").st_ino == listed["large"]
            Path("new").touch()
            created = os.stat("new").st_mtime_ns
            os.utime("new")
            assert os.stat("new").st_mtime_ns >= created
            os.utime("new", (5, 7))
            assert os.stat("new").st_atime == 5
            # Only root may do this, and not in every namespace.
            if subprocess.run(["chown", "1:2", "new"]).returncode == 0:
                assert (os.stat("new").st_uid, os.stat("new").st_gid) == (1, 2)
        task(check)()
    """
    run(laptop, text)
    assert (laptop.project / "new").stat().st_uid == os.geteuid()


@pytest.mark.gate(laptop="dev")
def test_long_path_that_only_the_program_has_is_not_missed_in_silence(laptop):
    text = """
path = Path("..", *["d" * 200] * 15)
path.mkdir(parents=True)
task(path.exists)()
"""
    assert "a task has looked for" in laptop.fail(PRELUDE + text)


def test_directories_deeper_than_any_path_are_refused(laptop):
    text = "task(lambda: [os.mkdir('d' * 200) or os.chdir('d' * 200) for _ in range(30)])()"
    assert "too long" in laptop.fail(PRELUDE + text, ALLHANDS_SHARE=".")
