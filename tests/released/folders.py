"""A user's folders, and the jobs with which a release changes them."""

import fcntl
import hashlib
import os
import shutil
import signal
import subprocess
from pathlib import Path

from sandbox import HERE, PATIENCE_SECONDS, Broken, Sandbox

# With these arguments, a release's Rust program makes one job with two tasks.
TIDY = ("tidy", "first", "second")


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
    shutil.copy(HERE / commit / "night.sh", folder)
    for name in ("replaced", "removed", "untouched"):
        (folder / name).write_text(f"{name}\n")
    with box.cluster(allhands, "--coordinators=1", "--workers=2", hide=folder):
        options = ("--detach", "--name=night", "--keep=3650d", "--share=.")
        job = box.run(allhands, "run", *options, "sh", "night.sh", cwd=folder).strip()
        (box.data / "logs.txt").write_text(box.run(allhands, "logs", "--follow", job))
    return job
