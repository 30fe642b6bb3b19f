"""With no setting, tasks have the program's folder, and writing works as on one machine."""

import pytest
from support import Laptop

pytestmark = pytest.mark.remote


@pytest.fixture
def laptop(project, dev):
    return Laptop(project, dev.directory)


@pytest.mark.gate
def test_appends_are_joined_and_a_cache_hit_does_not_repeat_them(laptop, tmp_path):
    laptop.write("rows", "header\n")
    text = f"""
        import allhands
        @allhands.Memory({str(tmp_path)!r}, verbose=0).cache
        def log(n):
            with open("rows", "a") as rows:
                rows.write("row\\n")
        allhands.Parallel(2, batch_size=1)(map(allhands.delayed(log), range(4)))
    """
    for _ in range(2):
        laptop.run(text)
        assert (laptop.project / "rows").read_text() == "header\n" + "row\n" * 4


@pytest.mark.gate
def test_task_that_raises_returns_the_files_of_its_last_try(laptop):
    error = laptop.fail("""
        import allhands
        @allhands.task(retries=2)
        def crash():
            with open("log", "a") as log:
                log.write("try")
            with open("dump", "wb") as dump:
                dump.write(bytes(3 << 20))
            raise ValueError("as planned")
        crash()
    """)
    assert error.startswith("as planned")
    assert (laptop.project / "log").read_text() == "try"
    assert (laptop.project / "dump").stat().st_size == 3 << 20


def test_updates_of_one_file_conflict_and_none_is_lost_in_silence(laptop):
    laptop.write("count", "0")
    printed = laptop.run("""
        import pathlib, allhands
        def add(file=pathlib.Path("count")):
            file.write_text(str(int(file.read_text()) + 1))
        with allhands.Executor(2) as pool:
            futures = [pool.submit(add) for _ in range(8)]
            print([future.exception() for future in futures].count(None))
    """)
    assert printed.strip() == (laptop.project / "count").read_text()


@pytest.mark.parametrize("name", ["program.py", "json.py", "setup.py", ".env"])
def test_task_cannot_write_code_or_credentials_unless_the_folder_is_named(laptop, name):
    text = f"""
        import pathlib, allhands
        allhands.task(pathlib.Path({name!r}).write_text)("theirs")
    """
    assert name in laptop.fail(text)
    assert not any(path.read_text() == "theirs" for path in laptop.project.glob(name))


def test_scratch_file_is_an_error_only_if_the_result_names_it(laptop):
    text = """
        import tempfile, allhands
        def work():
            with tempfile.NamedTemporaryFile(delete=False) as file:
                return RESULT
        allhands.task(work)()
    """
    laptop.run(text.replace("RESULT", "1"))
    assert "TMPDIR" in laptop.fail(text.replace("RESULT", "file.name"))


@pytest.mark.gate
def test_nested_task_that_is_stopped_fails_the_task_that_waits_for_it(laptop):
    text = """
        import os, allhands
        inner = lambda name: os.environ.get(name)
        outer = lambda: allhands.Parallel()(map(allhands.delayed(inner), ["NOWHERE", "DRY_RUN"]))
        allhands.task(outer)()
    """
    assert "ALLHANDS_ENV=DRY_RUN" in laptop.fail(text, DRY_RUN="1")


@pytest.fixture(params=["dev", "relocating"])
def sharing_laptop(project, request, monkeypatch):
    monkeypatch.setenv("ALLHANDS_SHARE", ".")
    return Laptop(project, request.getfixturevalue(request.param).directory)


@pytest.mark.gate
def test_rows_in_the_buffer_of_a_file_that_stays_open_come_back(laptop):
    laptop.write("rows.py", "import functools\nfile = functools.cache(lambda: open('rows', 'a'))")
    laptop.run("""
        import allhands, rows
        def log(n):
            print(n, file=rows.file())
        allhands.Parallel(2)(map(allhands.delayed(log), range(50)))
    """)
    assert sorted(map(int, (laptop.project / "rows").read_text().split())) == list(range(50))


@pytest.mark.parametrize(
    "statement",
    [
        "file = open('rows', 'a'); file.write('row' if file.tell() else 'header')",
        "file = open('rows', 'a+'); file.seek(0); file.write('row' if file.read() else 'header')",
        "file = open('rows', 'a'); file.write('row' if os.path.getsize('rows') else 'header')",
        "with zipfile.ZipFile('rows', 'a') as archive: archive.writestr(str(n), '')",
        "open('rows', 'x').close()",
    ],
)
def test_write_that_depends_on_the_first_of_its_file_conflicts(sharing_laptop, statement):
    error = sharing_laptop.fail(f"""
        import os, zipfile, allhands
        def work(n):
            {statement}
        allhands.Parallel(2, batch_size=1)(map(allhands.delayed(work), range(4)))
    """)
    assert "Give each task a file of its own" in error


@pytest.mark.parametrize(
    "statement",
    [
        "open('rows', 'a+').write('.')",
        "os.path.exists('rows'); open('rows', 'a').write('.')",
        "open('rows', 'a').write('.'); assert open('rows', 'a').tell()",
        "os.system('printf . >>rows')",
    ],
)
def test_appends_that_depend_on_nothing_are_joined(sharing_laptop, statement):
    sharing_laptop.write("rows", "")
    sharing_laptop.run(f"""
        import os, allhands
        def work(n):
            {statement}
        allhands.Parallel(2, batch_size=1)(map(allhands.delayed(work), range(4)))
    """)
    assert (sharing_laptop.project / "rows").read_text() == "...."


def test_equal_appends_of_subprocesses_are_joined_or_conflict(sharing_laptop):
    printed = sharing_laptop.run("""
        import subprocess, allhands
        def work():
            subprocess.run(["tee", "-a", "rows"], input=b".", stdout=subprocess.DEVNULL)
        with allhands.Executor(2) as pool:
            futures = [pool.submit(work) for _ in range(8)]
            print([future.exception() for future in futures].count(None))
    """)
    assert int(printed) == len((sharing_laptop.project / "rows").read_text())


def test_second_run_may_write_the_same_script_again(laptop):
    for _ in range(2):
        laptop.run("""
            import pathlib, allhands
            allhands.task(pathlib.Path("job.sh").write_text)("echo")
        """)
    assert (laptop.project / "job.sh").read_text() == "echo"


def test_module_with_credentials_stays_left_out_unless_the_program_mentions_it(laptop):
    laptop.write("credentials.py", "KEY = 1")
    text = """
        import allhands
        print(allhands.task(lambda name: open(name).read())("cred" + "entials.py"))
    """
    assert "sent only if it is named itself" in laptop.fail(text)
    assert (
        laptop.run(text.replace("import allhands", "import allhands  # credentials")) == "KEY = 1\n"
    )


def test_module_with_credentials_stays_left_out_of_a_directory_that_joins_the_path_later(laptop):
    laptop.write("private/credentials.py", "KEY = 1")
    error = laptop.fail("""
        import sys, allhands
        read = allhands.task(lambda name: open(name).read())
        allhands.task(abs)(-1)
        sys.path.append("private")
        read("private/cred" + "entials.py")
    """)
    assert "sent only if it is named itself" in error
