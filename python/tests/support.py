"""What tests and the benchmark share."""

import json
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

#: The command that has come with the wheel.
COMMAND = Path(sys.executable).with_name("allhands")


class DevCluster:
    """`allhands dev` with two workers of one slot."""

    def __init__(self, folder, coordinators, *flags, command=(COMMAND,)):
        self.folder = folder / "cluster"
        size = [f"--coordinators={coordinators}", "--workers=2", "--slots=1"]
        with open(folder / "log", "w") as log:
            command = [*command, "dev", "--dir", self.folder, *size, *flags]
            self._process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log)
        is_ready = self._process.stdout.readline()
        self._log = (folder / "log").read_text()
        assert is_ready, self._log

    def __enter__(self):
        return self

    def __exit__(self, *exception):
        self._process.terminate()
        self._process.communicate()

    def pid(self, member):
        return int(re.search(rf"{member}\b.*?pid (\d+)", self._log)[1])

    def kill(self, member):
        os.kill(self.pid(member), signal.SIGKILL)

    def kill_leader(self):
        status = subprocess.check_output([COMMAND, "status", "--json", "--cluster", self.folder])
        self.kill(f"coordinator.{json.loads(status)['leader']}")


def until(condition):
    """The timeout of the test ends a wait in vain."""
    while not condition():
        time.sleep(0.01)
    return True


def meet(folder, number, count):
    """Ends when `count` of these run at once."""
    (folder / str(number)).touch()
    return until(lambda: len(list(folder.iterdir())) == count)


def alone(folder):
    """Fails if two of these run at once."""
    (folder / "taken").mkdir()
    time.sleep(0.02)
    (folder / "taken").rmdir()
    return True


def fail_if_first(folder):
    """The first of these to start fails, and the others hang. Calls may start out of order."""
    try:
        (folder / "first").mkdir()
    except FileExistsError:
        time.sleep(1000)
    else:
        raise KeyError("gone")
