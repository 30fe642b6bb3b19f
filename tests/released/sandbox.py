"""A temporary folder, with the clusters and programs that run in it."""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import shutil
import subprocess
import tarfile
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

HERE = Path(__file__).resolve().parent
# Ends a test that hangs. Debug builds on a busy machine stay far below it.
PATIENCE_SECONDS = 300
RELEASES = ("a10669b", "92746355", "7e56d1fc", "4293610e", "5c5fe87c", "ec77c8e8", "df3c05021")


class Broken(Exception):
    """Something does not work as it did."""


def is_since(first: str, commit: str) -> bool:
    """A release's archives have each kind of data that those before it have."""
    return RELEASES.index(commit) >= RELEASES.index(first)


def script_of(commit: str, name: str) -> Path:
    """The release's own script of this name, or else the newest of an earlier release."""
    earlier = reversed(RELEASES[: RELEASES.index(commit) + 1])
    return next(path for release in earlier if (path := HERE / release / name).exists())


def build_release(commit: str) -> Path:
    """Returns the folder of the release's executables."""
    built = subprocess.run([HERE / "build", commit], stdout=subprocess.PIPE, text=True)
    if built.returncode:
        raise Broken(f"release {commit} cannot be built")
    return Path(built.stdout.strip(), "target/debug")


def remove(directory: Path) -> None:
    """Removes `directory` if it exists. A worker's copies of folders in it are read-only."""
    if directory.exists():
        subprocess.run(["chmod", "--recursive", "u+w", directory], check=True)
        shutil.rmtree(directory)


class Sandbox:
    """`data` holds what is stored: the folder of a cluster, and the embedded cluster's cache."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.data = home / "data"
        self.data.mkdir()
        self.env = {k: v for k, v in os.environ.items() if not k.startswith("ALLHANDS_")}
        self.env["ALLHANDS_CACHE"] = str(self.data / "embedded")
        self.env["XDG_CACHE_HOME"] = str(home / "cache")
        self.env["XDG_STATE_HOME"] = str(self.data / "state")

    def unpack(self, archive: Path) -> None:
        """Restores `data`, and sets the date to that of the archive, so that nothing expires."""
        options = ("--no-same-owner", "--same-permissions")
        self.run("tar", "--extract", *options, "--file", archive, "-C", self.data)
        with tarfile.open(archive) as files:
            recorded = max(file.mtime for file in files)
        self.run("cc", "-shared", "-fPIC", "-o", "clock.so", HERE / "clock.c")
        self.env["LD_PRELOAD"] = str(self.home / "clock.so")
        self.env["CLOCK_SHIFT_SECONDS"] = str(round(recorded + 60 - time.time()))

    def run(self, *command: str | Path, cwd: Path | None = None, status: int = 0) -> str:
        """Returns what the command prints. It must exit with `status`."""
        words = " ".join(map(str, command))
        try:
            ended = subprocess.run(
                command,
                cwd=cwd or self.home,
                env=self.env,
                capture_output=True,
                text=True,
                timeout=PATIENCE_SECONDS,
            )
        except subprocess.TimeoutExpired:
            raise Broken(f"`{words}` has not ended within {PATIENCE_SECONDS} s") from None
        if ended.returncode != status:
            raise Broken(f"`{words}` has exited with {ended.returncode}:\n{ended.stderr}")
        return ended.stdout

    def run_in(self, project: Path, *command: str | Path) -> str:
        """Runs a program whose tasks write to `out` in `project`, and returns what it prints."""
        return self.run("env", f"--chdir={project}", "ALLHANDS_OUTPUTS=out", *command)

    def outputs(self, project: Path, *command: str | Path) -> str:
        """Like `run_in`, and adds a line with the digest of each output file."""
        text = self.run_in(project, *command)
        for file in sorted(project.glob("out/**/*")):
            if file.is_file():
                digest = hashlib.sha256(file.read_bytes()).hexdigest()
                text += f"{file.relative_to(project)} {digest}\n"
        return text

    def job_state(self, allhands: Path, name: str) -> str | None:
        """The state of the job of this name, if there is one."""
        jobs = json.loads(self.run(allhands, "jobs", "--json"))
        states = {job["name"]: job.get("state") for job in jobs["jobs"] + jobs["over"]}
        return states.get(name)

    @contextlib.contextmanager
    def cluster(self, allhands: Path, *options: str, hide: Path | None = None) -> Iterator[None]:
        """Runs the cluster in `data`, or a new one. Commands use it meanwhile.

        Outputs are stored only if the workers do not see the program's directory: `hide` names it.
        """
        cover = 'mount -t tmpfs none "$0" && exec "$@"'
        hiding = ["unshare", "--map-root-user", "--mount", "sh", "-c", cover, hide] if hide else []
        folder, log = self.data / "cluster", self.home / "dev.log"
        with log.open("w") as errors:
            dev = subprocess.Popen(
                [*hiding, allhands, "dev", "--dir", folder, *options],
                env=self.env,
                stdout=subprocess.PIPE,
                stderr=errors,
                text=True,
            )
        with dev:
            try:
                # `dev` exits by itself if the cluster is not ready in time.
                if not any(line.startswith("export") for line in dev.stdout):
                    raise Broken(f"the cluster does not start:\n{log.read_text()}")
                self.env["ALLHANDS_CLUSTER"] = str(folder)
                yield
            finally:
                self.env.pop("ALLHANDS_CLUSTER", None)
                dev.terminate()


@contextlib.contextmanager
def fixed_directory(commit: str, kind: str, parent: str = "/tmp") -> Iterator[Path]:
    """An empty directory. Its path is fixed, because stored outputs and journals contain it."""
    directory = Path(parent, f"allhands-released-{commit}-{kind}")
    # A run that was killed may have left it.
    remove(directory)
    directory.mkdir(mode=0o700)
    try:
        yield directory
    finally:
        remove(directory)


@contextlib.contextmanager
def project_directory(commit: str, language: str) -> Iterator[Path]:
    """A working directory with an empty `out`."""
    with fixed_directory(commit, language) as project:
        (project / "out").mkdir()
        yield project


@contextlib.contextmanager
def fixed_sandbox(commit: str, kind: str) -> Iterator[Sandbox]:
    """In this sandbox, all of `data` is unpacked where it was recorded."""
    with fixed_directory(commit, kind) as home:
        yield Sandbox(home)


@contextlib.contextmanager
def distant_cache(box: Sandbox, commit: str) -> Iterator[None]:
    """Moves the cache to another file system meanwhile, so that originals stay beside the files."""
    usual = box.env["ALLHANDS_CACHE"]
    with fixed_directory(commit, "cache", "/dev/shm") as cache:
        kept = box.data / "distant"
        kept.mkdir(exist_ok=True)
        box.run("cp", "--archive", "--no-target-directory", kept, cache)
        box.env["ALLHANDS_CACHE"] = str(cache)
        try:
            yield
        finally:
            box.env["ALLHANDS_CACHE"] = usual
        box.run("cp", "--archive", "--no-target-directory", cache, kept)


@contextlib.contextmanager
def default_directories(box: Sandbox) -> Iterator[None]:
    """Names no cache meanwhile, so that originals go to the user's directory for state."""
    usual = box.env.pop("ALLHANDS_CACHE")
    try:
        yield
    finally:
        box.env["ALLHANDS_CACHE"] = usual


@contextlib.contextmanager
def sandbox() -> Iterator[Sandbox]:
    with tempfile.TemporaryDirectory(prefix="released-") as home:
        yield Sandbox(Path(home))
