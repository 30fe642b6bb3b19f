"""The user's machine: an empty home, and a login that only moto accepts."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import time
from pathlib import Path

from ec2 import IS_ARM, REGION

BUILT = Path(os.environ["BUILT"])
PATIENCE_SECONDS = 600
UP = "allhands up --cloud aws"
PROGRAM = "$BUILT/plain/bin/python program.py"
OWN_TYPE, OTHER_TYPE = ("c7g.4xlarge", "c7i.4xlarge") if IS_ARM else ("c7i.4xlarge", "c7g.4xlarge")
BURSTABLE_TYPE = "t4g.large" if IS_ARM else "t3.large"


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
            "AWS_ENDPOINT_URL_PRICING": "http://127.0.0.1:5001",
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

    def workers(self):
        command = ["allhands", "status", "--json", "--patience", "60"]
        status = json.loads(subprocess.check_output(command, env=self.variables))
        return [one for one in status["workers"] if one["state"] == "ready"]

    def ready_workers(self):
        return {one["name"] for one in self.workers()}

    def with_ssh(self, script):
        """Has each `ssh` run this first, with the real command in `$ssh`."""
        path = self.home / "bin/ssh"
        path.parent.mkdir(exist_ok=True)
        path.write_text(f'#!/bin/sh\nssh={shutil.which("ssh")}\n{script}\nexec $ssh "$@"\n')
        path.chmod(0o755)

    def lose_power(self):
        for process in self.processes:
            if process.poll() is None:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
