"""A temporary folder, with the clusters and programs that run in it."""

from __future__ import annotations

import contextlib
import os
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

    @contextlib.contextmanager
    def cluster(self, allhands: Path, *options: str) -> Iterator[None]:
        """Runs the cluster in `data`, or a new one. Commands use it meanwhile."""
        folder, log = self.data / "cluster", self.home / "dev.log"
        with log.open("w") as errors:
            dev = subprocess.Popen(
                [allhands, "dev", "--dir", folder, *options],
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
def sandbox() -> Iterator[Sandbox]:
    with tempfile.TemporaryDirectory(prefix="released-") as home:
        yield Sandbox(Path(home))
