"""A user's folders, and the jobs with which a release changes them."""

import contextlib
import fcntl
import hashlib
import os
import shutil
import signal
import subprocess
import time
from pathlib import Path

from sandbox import PATIENCE_SECONDS, Broken, Sandbox, is_since, script_of

# With these arguments, a release's Rust program makes one job with two tasks.
TIDY = ("tidy", "first", "second")

# With these options, `allhands run` saves a program's files as often as it can.
SAVING = ("--save-every=1s", "--checkpoints-quiet=1s")

# The source of the command that `resumed.sh` gets with `--tool`.
GREET = '#include <stdio.h>\n#include <stdlib.h>\nint main(void) { puts(getenv("WORD")); }\n'


def fill(folder: Path, count: int) -> None:
    """In each of three directories, `count` files will be replaced, and as many removed."""
    for directory in ("first", "second/a", "second/b"):
        (folder / directory).mkdir(parents=True)
        for name in ["mine.dat", *(f"{n}.{end}" for n in range(count) for end in ("txt", "tmp"))]:
            (folder / directory / name).write_text(f"old {directory}/{name}")


def contents(folder: Path) -> dict[str, str]:
    """The text of each of the user's files, by its relative path."""
    paths = (file.relative_to(folder) for file in folder.rglob("*") if file.is_file())
    own = (path for path in paths if ".allhands-originals" not in path.parts)
    return {str(path): (folder / path).read_text() for path in sorted(own)}


def digests(folder: Path) -> dict[str, str]:
    texts = contents(folder)
    return {path: hashlib.sha256(text.encode()).hexdigest() for path, text in texts.items()}


def tidied(before: dict[str, str]) -> dict[str, str]:
    """The contents after both tasks."""
    after = {
        f"{directory}/done": "done" for path in before for directory in Path(path).parents[:-1]
    }
    for path, text in before.items():
        if not path.endswith(".tmp"):
            after[path] = text.upper() if path.endswith(".txt") else text
    return after


def interrupt_tidying(box: Sandbox, folder: Path, allhands: Path, program: Path) -> dict[str, str]:
    """Kills `program` while its second task's files arrive. Returns the contents before the job."""
    fill(folder, count=100)
    before = contents(folder)
    with box.cluster(allhands, "--coordinators=1", "--workers=1", hide=folder):
        watched = os.open(folder / "second/b", os.O_RDONLY)
        running = subprocess.Popen([program, *TIDY], cwd=folder, env=box.env)
        try:
            # The kernel sends the signal as the first file leaves that directory. Polling could
            # miss the few milliseconds that a transaction takes.
            fcntl.fcntl(watched, fcntl.F_SETOWN, running.pid)
            fcntl.fcntl(watched, fcntl.F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(watched, fcntl.F_NOTIFY, fcntl.DN_DELETE)
            status = running.wait(PATIENCE_SECONDS)
        except subprocess.TimeoutExpired:
            raise Broken(f"{program} has not ended within {PATIENCE_SECONDS} s") from None
        finally:
            os.close(watched)
            running.kill()
            running.wait()
    now, after = contents(folder), tidied(before)
    replaced = [path for path in before if Path(path).match("second/*/*.txt")]
    is_done = {now.get(path) == after[path] for path in replaced}
    if status != -signal.SIGKILL or is_done != {True, False}:
        raise Broken(f"{program} was not killed halfway, and has exited with {status}")
    return before


def leave_uncollected(box: Sandbox, folder: Path, allhands: Path, commit: str) -> str:
    """Runs `night.sh` to its end. Writes its output to `logs.txt`, and returns its job."""
    folder.mkdir()
    shutil.copy(script_of(commit, "night.sh"), folder)
    for name in ("replaced", "removed", "untouched"):
        (folder / name).write_text(f"{name}\n")
    with box.cluster(allhands, "--coordinators=1", "--workers=2", hide=folder):
        options = ("--detach", "--name=night", "--keep=3650d", "--share=.")
        if is_since("df3c05021", commit):
            options += ("--checkpoints=new", *SAVING)
        job = box.run(allhands, "run", *options, "sh", "night.sh", cwd=folder).strip()
        (box.data / "logs.txt").write_text(box.run(allhands, "logs", "--follow", job))
    return job


def leave_unfinished(
    box: Sandbox, folder: Path, allhands: Path, *command: str | Path
) -> tuple[str, str]:
    """Stops the cluster while a `resumed` program runs. Returns its job, and its checkpoint."""
    (folder / "input").write_text("mine")

    # The tool is gone by the second start, so the job must have stored it.
    tools = folder.with_name("tools")
    tools.mkdir()
    (tools / "greet.c").write_text(GREET)
    box.run("cc", "-o", "greet", "greet.c", cwd=tools)
    shell = ("env", f"PATH={tools}:{box.env['PATH']}", "WORD=hello")

    with box.cluster(allhands, "--coordinators=1", "--workers=2", hide=folder.parent):
        options = ("--detach", "--share=.", "--env=WORD", "--checkpoints=checkpoints", *SAVING)
        job = box.run(*shell, allhands, "run", *options, *command, cwd=folder).strip()
        checkpoint = wait_until_saved(box, allhands, job)

    shutil.rmtree(tools)
    return job, checkpoint


def wait_until_saved(box: Sandbox, allhands: Path, job: str) -> str:
    """Returns the job's checkpoint, once that is saved."""
    seen = box.home / "seen"
    checkpoint = seen / "checkpoints/at"
    look = (allhands, "collect", "--now", f"--into={seen}", job)

    deadline = time.monotonic() + PATIENCE_SECONDS
    while not (checkpoint.exists() and checkpoint.read_text()):
        if time.monotonic() > deadline:
            raise Broken(f"job {job} has no checkpoint after {PATIENCE_SECONDS} s")
        time.sleep(1)
        # This fails until the program has started.
        with contextlib.suppress(Broken):
            box.run(*look)

    # A look saves the checkpoints only if they have been quiet since an earlier one.
    time.sleep(2)
    box.run(*look)
    return checkpoint.read_text()
