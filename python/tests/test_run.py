"""`allhands run`: a whole script on workers that have neither its folder nor its Python."""

import json
import os
import signal
import subprocess
import textwrap

import pytest
from support import COMMAND, HiddenCluster, Laptop, remove_tree, until

STAGES = """
    import os, sys, time
    from pathlib import Path
    from allhands import Memory, Parallel, delayed, task
    import helper

    GATES = Path(sys.argv[1])

    def stage(source, target):
        with open(GATES / "runs", "a") as runs:
            runs.write(f"{target}\\n")
        return Path(target).write_text(Path(source).read_text() + helper.shout(target))

    @Memory("cache", verbose=0).cache
    def cached(number):
        with open(GATES / "runs", "a") as runs:
            runs.write("cached\\n")
        return -number

    print(Parallel(2, name="first")(delayed(stage)("in.txt", f"a{n}") for n in range(3)))
    print(Parallel(2, name="second")(delayed(stage)(f"a{n}", f"b{n}") for n in range(3)))
    print(cached(1))
    (GATES / "new").write_text(Path(f"/proc/{os.getppid()}/stat").read_text().split()[3])
    (GATES / "new").rename(GATES / "worker")
    while not (GATES / "open").exists():
        time.sleep(0.05)
    print(task(stage)("b2", "c"), sys.argv[2:], __name__)
    Path("report.txt").write_text(Path("c").read_text())
    sys.exit(3)
"""

SWEEP = "import allhands; allhands.Parallel(2, name='afresh')([allhands.delayed(abs)(-1)])"


def make_laptop(directory, cluster):
    laptop = Laptop(directory, cluster.directory)
    laptop.write("in.txt", "input")
    laptop.write("helper.py", "def shout(text): return text.upper()")
    laptop.write("stages.py", textwrap.dedent(STAGES))
    return laptop


def allhands(laptop, *words, **variables):
    env = os.environ | {"ALLHANDS_CLUSTER": str(laptop.cluster)} | variables
    command = [COMMAND, *words]
    return subprocess.run(command, cwd=laptop.project, env=env, capture_output=True, text=True)


def files_in(laptop):
    return {path.name: path.read_text() for path in laptop.project.iterdir() if path.is_file()}


def run_locally(directory, cluster):
    laptop = make_laptop(directory, cluster)
    (directory / "open").touch()
    command = [laptop.python, "stages.py", directory, "--epochs", "5"]
    ended = subprocess.run(command, cwd=laptop.project, capture_output=True, text=True)
    assert ended.returncode == 3, ended.stderr
    return ended.stdout, files_in(laptop)


@pytest.mark.remote
@pytest.mark.gate(flags=(), coordinators=1)
@pytest.mark.usefixtures("_user_namespaces")
@pytest.mark.parametrize(
    ("flags", "coordinators"),
    [((), 1), (("--relocate",), 1), ((), 3)],
    ids=["same", "relocated", "leader-killed"],
)
def test_script_resumes_on_another_worker_and_gives_what_a_local_run_gives(
    tmp_path, projects, project, flags, coordinators
):
    with HiddenCluster(tmp_path, projects, *flags, coordinators=coordinators) as cluster:
        out, files = run_locally(project / "local", cluster)
        laptop = make_laptop(project, cluster)
        script = [laptop.python, "stages.py", tmp_path, "--epochs", "5"]
        started = allhands(laptop, "run", "--detach", "--share", ".", *script)
        assert started.returncode == 0, started.stderr
        job = started.stdout.strip()
        # Nothing is fetched from the laptop any more.
        remove_tree(project / "venv")

        until((tmp_path / "worker").exists)
        os.kill(int((tmp_path / "worker").read_text()), signal.SIGKILL)
        if coordinators > 1:
            cluster.kill_leader()
        (tmp_path / "open").touch()
        collected = allhands(laptop, "collect", job)
        logs = allhands(laptop, "logs", job)
        assert collected.returncode == 3, collected.stderr + logs.stderr
        assert logs.stdout.endswith(out)
        assert files_in(laptop) == files
        runs = (tmp_path / "runs").read_text().split()
        # A relocated program's keys cover the worker's directory, and these workers have two.
        assert flags or len(runs) == len(set(runs))
        assert len(json.loads(allhands(laptop, "jobs", "--json").stdout)["jobs"]) == 1
    remove_tree(cluster.directory / "data")


def test_without_share_a_script_has_its_modules_and_its_files_come_back(dev, project):
    laptop = make_laptop(project, dev)
    laptop.write("secrets.py", "")
    text = """
        import os, allhands, helper
        print(os.getenv("A"), os.getenv("B"))
        open("out.txt", "w").write(allhands.task(helper.shout)("x"))
    """
    laptop.write("main.py", textwrap.dedent(text))
    for script in ["-u", "main.py"], ["-m", "main"]:
        words = "run", "--share=", "--env", "A", laptop.python, *script
        ended = allhands(laptop, *words, A="a", B="b", ALLHANDS_WITHOUT_ENV="B")
        assert ended.stdout == "a None\n", ended.stderr
        assert (ended.returncode, files_in(laptop)["out.txt"]) == (0, "X")


def test_script_without_allhands_fails_if_it_misses_a_file_or_a_variable(dev, project):
    laptop = make_laptop(project, dev)
    laptop.write(".env", "A=1")
    for flag, code, cause in [
        ("--share=", "os.path.exists('in.txt')", "has looked for in.txt"),
        ("--share=", "os.listdir()", "has searched a directory"),
        ("--share=.", "os.path.exists('.env')", "--share .env"),
        ("--share=.", "os.getenv('DRY_RUN') or print('deleted')", "--env DRY_RUN"),
    ]:
        code = f"import os; open('out.txt', 'w'); {code}"
        ended = allhands(laptop, "run", flag, laptop.python, "-c", code, DRY_RUN="1")
        assert (ended.returncode, ended.stdout) == (1, ""), ended.stderr
        assert cause in ended.stderr
        assert "out.txt" not in files_in(laptop)


def test_program_fails_if_one_of_its_tasks_misses_a_file(dev, project):
    laptop = make_laptop(project, dev)
    code = "import os, allhands; [allhands.task(os.path.exists)(it) for it in ('no', 'in.txt')]"
    ended = allhands(laptop, "run", "--share=", laptop.python, "-c", code)
    assert ended.returncode == 1
    assert "has looked for in.txt" in ended.stderr


def test_second_collect_adds_no_rows_and_finds_no_fault(dev, project):
    laptop = make_laptop(project, dev)
    code = "import os; os.path.exists('new') or open('new', 'w'); open('in.txt', 'a').write('!')"
    job = allhands(laptop, "run", "--detach", "--outputs=in.txt", laptop.python, "-c", code)
    for _ in range(2):
        ended = allhands(laptop, "collect", job.stdout.strip())
        assert (ended.returncode, files_in(laptop)["in.txt"]) == (0, "input!"), ended.stderr


def test_script_runs_in_its_own_folder_where_workers_see_it(sharing, project):
    laptop = make_laptop(project, sharing)
    laptop.write("tool", f"#!{laptop.python}\nprint(open('in.txt').read()); open('out', 'w')")
    (laptop.project / "tool").chmod(0o755)
    ended = allhands(laptop, "run", "--share", ".", "./tool")
    assert (ended.returncode, ended.stdout) == (0, "input\n"), ended.stderr
    assert "out" in files_in(laptop)
    missing = allhands(laptop, "run", laptop.python, "missing.py")
    assert missing.returncode == 1
    assert "there is no script" in missing.stderr


def test_wrapper_gets_the_active_python_with_its_editable_packages(dev, project):
    laptop = make_laptop(project, dev)
    (laptop.project / "src/mine").mkdir(parents=True)
    laptop.write("src/mine/__init__.py", "X = 1")
    [packages] = project.glob("venv/lib/*/site-packages")
    (packages / "mine.pth").write_text(f"{laptop.project}/src")
    laptop.write("main.py", "import helper, mine; print(mine.X)")
    laptop.write("go.sh", '#!/bin/sh\ncd "$(dirname "$0")"; python main.py | tee out.txt')
    (laptop.project / "go.sh").chmod(0o755)
    path = f"{laptop.python.parent}:{os.environ['PATH']}"
    for command in ["./go.sh"], ["env", "A=1", "python", "main.py"]:
        ended = allhands(laptop, "run", "--share=", *command, PATH=path)
        assert (ended.returncode, ended.stdout) == (0, "1\n"), ended.stderr
    assert files_in(laptop)["out.txt"] == "1\n"


def test_second_job_resumes_its_run_if_only_an_unread_file_has_changed(dev, project):
    laptop = make_laptop(project, dev)
    laptop.write("sweep.py", SWEEP)
    for text in "12":
        laptop.write("in.txt", text)
        ended = allhands(laptop, "run", "--share", ".", laptop.python, "sweep.py")
        assert ended.returncode == 0, ended.stderr
    assert "reusing 1 of 1" in ended.stderr


def test_task_that_misses_a_checkpoint_names_a_flag(dev, project):
    laptop = make_laptop(project, dev)
    laptop.write("ckpt/model", "weights")
    text = """
        import allhands
        try:
            allhands.task(lambda: open("ckpt/model").read())()
        except allhands.TaskError as error:
            print(error)
    """
    variables = {
        "ALLHANDS_SHARE": ".",
        "ALLHANDS_DRIVER_CHECKPOINTS": str(laptop.project / "ckpt"),
    }
    assert "add `--files ckpt`" in laptop.run(text, **variables)
