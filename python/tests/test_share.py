"""Tests that tasks read and write a shared folder as if they ran on the program's machine."""

import uuid

import pytest
from support import HiddenCluster, Laptop, remove_tree

pytestmark = pytest.mark.remote


@pytest.fixture(params=["dev", "relocating"])
def laptop(project, request):
    return Laptop(project, request.getfixturevalue(request.param).directory)


@pytest.mark.gate(laptop="dev")
def test_databases_maps_and_commands_work_in_one_process(laptop):
    laptop.write("mapped", "....")
    printed = laptop.run("""
        import contextlib, mmap, os, pathlib, sqlite3, subprocess, allhands
        allhands.init(share=".")
        def query(text):
            with contextlib.closing(sqlite3.connect("rows.db")) as rows, rows:
                return rows.execute(text).fetchall()
        def step(n):
            query(f"insert into rows values ({n})")
            with open("mapped", "r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
                mapped[n] = ord(pathlib.Path("letter").read_text())
            subprocess.run(f"mkdir {n} && cat letter >> log", shell=True, check=True)
            return os.getpid()
        query("create table rows (n)")
        with allhands.Executor(1) as pool:
            processes = set()
            for n, letter in enumerate("abc"):
                pathlib.Path("letter").write_text(letter)
                processes.add(pool.submit(step, n).result())
        print(len(processes), query("select * from rows"), *open("mapped"), *open("log"))
    """)
    assert (printed, laptop.stderr) == ("1 [(0,), (1,), (2,)] abc. abc\n", "")


@pytest.mark.gate(laptop="dev")
def test_calls_that_wait_in_the_program_lose_no_update_in_silence(laptop):
    laptop.write("log", "")
    printed = laptop.run("""
        import pathlib, allhands
        allhands.init(share=".")
        def append(n):
            with open("log", "a") as log:
                print(n, file=log)
            return pathlib.Path("log").read_text()
        with allhands.Executor(1) as pool:
            futures = [pool.submit(append, n) for n in range(30)]
            logs = [future.result() for future in futures if not future.exception()]
        print(all(later.startswith(earlier) for earlier, later in zip(logs, logs[1:])))
    """)
    assert printed == "True\n"


def test_call_sees_what_the_program_has_written_through_a_map(laptop):
    laptop.write("mapped", ".")
    printed = laptop.run("""
        import mmap, pathlib, allhands
        allhands.init(share=["."])
        read = allhands.task(pathlib.Path("mapped").read_text)
        with open("mapped", "r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
            for letter in b"ab":
                mapped[0] = letter
                mapped.flush()
                print(read(), end="")
    """)
    assert printed == "ab"


def test_folder_with_the_environment_in_it_is_shared_without_that(laptop):
    printed = laptop.run("""
        import os, allhands
        allhands.init(share="..")
        def work():
            import joblib
            return os.access(joblib.__file__, os.W_OK), open("../made", "w").close()
        print(allhands.task(work)(), sorted(os.listdir("..")))
    """)
    assert (printed, laptop.stderr) == ("(False, None) ['made', 'project', 'venv']\n", "")


@pytest.mark.gate(laptop="dev")
def test_killed_named_run_resumes_although_its_outputs_have_appeared(laptop):
    laptop.write(
        "run.py",
        "import os, pathlib, sys, allhands\n"
        "def save(n): pathlib.Path(str(n)).write_text(drawn := os.urandom(8).hex()); return drawn\n"
        "parallel = allhands.Parallel(name=sys.argv[1], return_as='generator')\n"
        "results = parallel(map(allhands.delayed(save), range(9)))\n"
        "print(next(results), flush=True)\n"
        "os.kill(os.getpid(), 9)\n",
    )
    text = f"""
        import subprocess, sys
        for _ in range(2):
            subprocess.run([sys.executable, "run.py", "{uuid.uuid4().hex}"])
            with open("run.py", "a") as script:
                script.write("# edited")
    """
    first, second = laptop.run(text, ALLHANDS_SHARE=".").split()
    assert first == second


@pytest.mark.parametrize("flags", [[], ["--copy-files"], ["--relocate"]])
@pytest.mark.usefixtures("_user_namespaces")
def test_folder_in_the_home_is_found_there_and_the_workers_home_keeps_its_files(
    project, projects, tmp_path, monkeypatch, flags
):
    home = tmp_path / "home"
    (home / "checkpoints").mkdir(parents=True)
    monkeypatch.setenv("HOME", str(home))
    with HiddenCluster(tmp_path, projects, *flags, workers=1) as cluster:
        laptop = Laptop(project, cluster.directory)
        for name in "hub/model", "token":
            laptop.write(f"../.cache/huggingface/{name}", "")
        text = """
            import os, pathlib, allhands
            allhands.init(share="~/.cache/huggingface")
            def work(home=pathlib.Path("~")):
                for name in "checkpoints/1", ".cache/other", ".cache/huggingface/hub/new":
                    (home / name).expanduser().touch()
                return os.listdir(home.expanduser() / ".cache/huggingface")
            print(allhands.task(work)())
        """
        assert laptop.run(text, HOME=str(project)) == "['hub']\n"
    remove_tree(cluster.directory / "data")
    assert (project / ".cache/huggingface/hub/new").exists()
    assert (home / "checkpoints/1").exists()
    assert (home / ".cache/other").exists() or flags == ["--relocate"]


@pytest.mark.gate(laptop="dev")
def test_task_replaces_no_file_that_it_has_not_seen(laptop, tmp_path):
    for name in ["edited", ".env", "open"]:
        laptop.write(name, "own")
    printed = laptop.run(f"""
        import time, allhands
        from pathlib import Path
        allhands.init(share=".")
        def write(name):
            while not Path({str(tmp_path / "go")!r}).exists():
                time.sleep(0.01)
            Path(name).write_text("task")
        for name in ["edited", ".env", "open"]:
            with open("open", "a"):
                call = allhands.task(write).submit(name)
                if name == "edited":
                    Path(name).write_text("mine")
                Path({str(tmp_path / "go")!r}).touch()
                print(Path(name).read_text() if call.exception() else "replaced")
    """)
    assert printed.splitlines() == ["mine", "own", "own"]


@pytest.mark.gate(laptop="dev")
def test_execution_that_a_task_returns_replaces_no_edited_or_open_file(laptop):
    for name in ["untouched", "edited", "open"]:
        laptop.write(name, "old")
    printed = laptop.run("""
        import allhands
        from pathlib import Path
        allhands.init(share=".")
        def outer(name):
            return [allhands.task(Path(name).write_text).submit("task")]
        with open("open", "a"):
            for name in ["untouched", "edited", "open"]:
                [inner] = allhands.task(outer).submit(name).result()
                if name == "edited":
                    Path(name).write_text("own")
                print(inner.exception() is None, Path(name).read_text())
    """)
    assert printed.splitlines() == ["True task", "False own", "False old"]


WRITING_ITERATOR = """
    import allhands
    from pathlib import Path
    def calls():
        for name in "abc":
            Path(name).write_text("WORD")
            yield allhands.delayed(Path(name).read_text)()
    print(*set(allhands.Parallel(2)(calls())))
"""


@pytest.mark.gate(laptop="dev")
def test_call_sees_what_the_iterator_has_written_before_it(laptop):
    # The first run creates the files, and later runs rewrite them.
    for word in "new", "again":
        assert laptop.run(WRITING_ITERATOR.replace("WORD", word), ALLHANDS_SHARE=".") == f"{word}\n"


@pytest.mark.parametrize("laptop", ["dev"], indirect=True)
def test_call_sees_what_the_iterator_has_written_in_the_default_folder(laptop):
    for word in "new", "again":
        assert laptop.run(WRITING_ITERATOR.replace("WORD", word)) == f"{word}\n"


@pytest.mark.gate(laptop="dev")
def test_program_may_write_the_results_of_an_imap(laptop):
    laptop.run("""
        import allhands
        allhands.init(share=".")
        with allhands.Pool() as pool:
            with open("rows", "w") as rows:
                for row in pool.imap(abs, iter(range(100))):
                    print(row, file=rows, flush=True)
            for row in pool.imap(abs, range(100)):
                with open("rows", "a") as rows:
                    print(row, file=rows)
    """)
    assert laptop.stderr == ""


@pytest.mark.gate(laptop="dev")
def test_files_may_change_once_a_task_has_begun(laptop):
    printed = laptop.run("""
        import time, allhands
        from pathlib import Path
        paths = [Path("medium"), Path("large")]
        for path, size in zip(paths, [2_000_000, 9_000_000]):
            path.write_bytes(b"1" * size)
        allhands.init(files=paths)
        def count():
            time.sleep(0.5)
            return [path.read_bytes().count(b"1") for path in paths]
        first, second = allhands.task(int).submit(), allhands.task(count).submit()
        first.result()
        paths[0].unlink()
        paths[1].write_bytes(b"2")
        print(second.result())
    """)
    assert printed == "[2000000, 9000000]\n"


def test_collecting_a_detached_job_spares_what_has_changed_since(laptop):
    names = ["removed", "removed, edited", "written", "written, edited"]
    for name in names:
        laptop.write(name, "old")
    job = laptop.run(f"""
        import os, pathlib, allhands
        allhands.init(share=".")
        def change(name):
            os.remove(name) if "removed" in name else pathlib.Path(name).write_text("task")
        with allhands.detached("edits", keep=600) as job:
            for name in {names}:
                job.submit(change, name)
        print(job.id)
    """)
    for name in names[1::2]:
        laptop.write(name, "own")
    errors = laptop.run(f"""
        import allhands
        print([it.exception() for it in allhands.job({int(job)}).results()])
    """)
    paths = [laptop.project / name for name in names]
    assert [it.exists() and it.read_text() for it in paths] == [False, "own", "task", "own"]
    assert "written, edited, but the program's file has changed since the call" in errors
    assert "removed, edited, but the program's file has changed since the call" in laptop.stderr


def test_file_that_a_task_moves_out_of_the_folder_is_not_lost(laptop):
    laptop.write("inbox/letter", "only copy")
    text = """
        import shutil, allhands
        allhands.init(share="inbox")
        allhands.task(shutil.move)("inbox/letter", "letter")
    """
    assert "letter, which cannot come back" in laptop.fail(text)
    assert (laptop.project / "inbox/letter").read_text() == "only copy"


@pytest.mark.gate(laptop="relocating")
def test_link_in_place_of_a_directory_keeps_its_target(laptop):
    laptop.write("latest/model", "old")
    laptop.write("second/model", "new")
    printed = laptop.run("""
        import os, pathlib, shutil, allhands
        allhands.init(share=".")
        read = pathlib.Path("latest/model").read_text
        with allhands.Executor(1) as pool:
            before = pool.submit(read).result()
            shutil.rmtree("latest")
            os.symlink("second", "latest")
            print(before, pool.submit(read).result(), read())
    """)
    assert printed == "old new new\n"


def test_edit_that_keeps_size_and_time_comes_back(laptop):
    laptop.write("file", "old")
    laptop.run("""
        import os, pathlib, time, allhands
        allhands.init(share=".")
        def edit(file):
            old = file.stat()
            time.sleep(0.02)  # File times are coarse.
            file.write_text("new")
            os.utime(file, ns=(old.st_atime_ns, old.st_mtime_ns))
        allhands.task(edit)(pathlib.Path("file"))
    """)
    assert (laptop.project / "file").read_text() == "new"
