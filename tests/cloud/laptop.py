"""The user's machine: an empty home, and a login that only moto accepts."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import time
from pathlib import Path

from ec2 import REGION

BUILT = Path(os.environ["BUILT"])
PATIENCE_SECONDS = 600


def eventually(condition):
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(1)


class Laptop:
    def __init__(self, home):
        self.home = home
        self.processes = []
        self.variables = {
            "HOME": home,
            "PATH": f"{home}/bin:{BUILT}:{os.environ['PATH']}",
            "BUILT": BUILT,
            "ALLHANDS_CLUSTER": home / ".allhands-up",
            "AWS_ENDPOINT_URL": "http://127.0.0.1:5000",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_REGION": REGION,
            "AWS_ACCESS_KEY_ID": "nobody",
            "AWS_SECRET_ACCESS_KEY": "nothing",
        }
        self.project = home / "project"
        self.project.mkdir()
        shutil.copy(Path(__file__).with_name("program.py"), self.project)

    def start(self, script, output=None):
        print(time.strftime("%X"), "$", script)
        process = subprocess.Popen(
            ["bash", "-ec", script],
            env=self.variables,
            cwd=self.project,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        self.processes.append(process)
        return process

    def run(self, script, code=0):
        process = self.start(script, subprocess.PIPE)
        said, _ = process.communicate(timeout=PATIENCE_SECONDS)
        print(said)
        assert process.returncode == code, said
        return said

    def ready_workers(self):
        command = ["allhands", "status", "--json", "--patience", "60"]
        status = json.loads(subprocess.check_output(command, env=self.variables))
        return {one["name"] for one in status["workers"] if one["state"] == "ready"}

    def lose_power(self):
        for process in self.processes:
            if process.poll() is None:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
