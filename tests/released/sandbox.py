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


class Broken(Exception):
    """Something does not work as it did."""


def build_release(commit: str) -> Path:
    """Returns the folder of the release's executables."""
    built = subprocess.run([HERE / "build", commit], stdout=subprocess.PIPE, text=True)
    if built.returncode:
        raise Broken(f"release {commit} cannot be built")
    return Path(built.stdout.strip(), "target/debug")


class Sandbox:
    """`data` holds what is stored: the folder of a cluster, and the embedded cluster's cache."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.data = home / "data"
        self.data.mkdir()
        self.env = {k: v for k, v in os.environ.items() if not k.startswith("ALLHANDS_")}
        self.env["ALLHANDS_CACHE"] = str(self.data / "embedded")

    def unpack(self, archive: Path) -> None:
        """Restores `data`, and sets the date to that of the archive, so that nothing expires."""
        self.run("tar", "--extract", "--no-same-owner", "--file", archive, "-C", self.data)
        with tarfile.open(archive) as files:
            recorded = max(file.mtime for file in files)
        self.run("cc", "-shared", "-fPIC", "-o", "clock.so", HERE / "clock.c")
        self.env["LD_PRELOAD"] = str(self.home / "clock.so")
        self.env["CLOCK_SHIFT_SECONDS"] = str(round(recorded + 60 - time.time()))

    def run(self, *command: str | Path) -> str:
        """Returns what the command prints."""
        words = " ".join(map(str, command))
        try:
            ended = subprocess.run(
                command,
                cwd=self.home,
                env=self.env,
                capture_output=True,
                text=True,
                timeout=PATIENCE_SECONDS,
            )
        except subprocess.TimeoutExpired:
            raise Broken(f"`{words}` has not ended within {PATIENCE_SECONDS} s") from None
        if ended.returncode:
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
def project_directory(commit: str, language: str) -> Iterator[Path]:
    """An empty working directory. Its path is fixed, because stored outputs contain it."""
    project = Path(f"/tmp/allhands-released-{commit}-{language}")
    # A run that was killed may have left it.
    shutil.rmtree(project, ignore_errors=True)
    project.mkdir(mode=0o700)
    try:
        (project / "out").mkdir()
        yield project
    finally:
        shutil.rmtree(project)


@contextlib.contextmanager
def sandbox() -> Iterator[Sandbox]:
    with tempfile.TemporaryDirectory(prefix="released-") as home:
        yield Sandbox(Path(home))
