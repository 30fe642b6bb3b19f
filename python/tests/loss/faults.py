"""A cluster of three workers, and the faults of the table."""

import json
import os
import signal
import subprocess
from pathlib import Path

from support import COMMAND, DevCluster, hiding, remove_tree

from .case import EVENTS, WORKERS
from .gates import AFTER_FAULT, BEFORE_FAULT, poll

STEP_TIMEOUT_SECONDS = 120


def expect(what, condition):
    assert poll(condition, STEP_TIMEOUT_SECONDS), f"timed out: {what}"


class FaultyCluster(DevCluster):
    """Its workers have this Python as their own, but do not see `project`."""

    def __init__(self, directory, project, slots, kills_leader):
        self._hiding = hiding([project])
        self._kills_leader = kills_leader
        self._successors = []
        super().__init__(
            directory,
            3 if kills_leader else 1,
            "--apart",
            command=[*self._hiding, COMMAND],
            workers=len(WORKERS),
            slots=slots,
        )

    def __exit__(self, *exception):
        # A graceful shutdown would wait for the tasks of cases that hang.
        for worker in self._successors:
            worker.kill()
            worker.wait()
        super().__exit__()
        remove_tree(self.directory / "data")

    def shows(self, condition):
        """Whether there is a leader, and its status meets the condition."""
        try:
            return condition(self.status())
        except subprocess.CalledProcessError:
            return False

    def inject(self, event, gates, programs, unfetched_cases):
        """Causes the fault, replaces the workers that are gone, and opens the tasks' gates."""
        victims = list(EVENTS[event])
        if self._kills_leader:
            victims.append(f"coordinator.{self.status()['leader']}")
        if event == "drained":
            self._drain(gates, victims)
        else:
            for program in programs:
                program.send_signal(signal.SIGSTOP)
            self._finish(gates, unfetched_cases)
            self._kill_together(victims)
            if event == "paused":
                expect("the leases expire", lambda: self.shows(lambda it: it["running"] == 0))
            for program in programs:
                program.send_signal(signal.SIGCONT)
        self._replace(WORKERS if event == "drained" else EVENTS[event])
        gates.open(AFTER_FAULT)

    def _finish(self, gates, cases):
        gates.open(BEFORE_FAULT)
        expect("the last values are made", lambda: all(case.is_produced() for case in cases))
        # This round trip lets most of their outcomes commit. Waiting for all could take a whole
        # lease, since some go to the program first.
        self.status()

    def _kill_together(self, names):
        """Stops all processes first, so that none can react to the end of another."""
        for name in names:
            os.kill(self.pid(name), signal.SIGSTOP)
        for name in names:
            self.kill(name)

    def _drain(self, gates, victims):
        def none_is_ready(status):
            return all(worker["state"] != "ready" for worker in status["workers"])

        for name in WORKERS:
            os.kill(self.pid(name), signal.SIGTERM)
        self._kill_together(victims)
        expect("all workers drain", lambda: self.shows(none_is_ready))
        # A draining worker waits for its running tasks.
        gates.open(BEFORE_FAULT)
        gates.open(AFTER_FAULT)

    def _replace(self, names):
        """Waits until all these workers have exited, and starts them anew with empty disks."""
        old = [Path(f"/proc/{self.pid(name)}") for name in names]
        expect("the workers exit", lambda: not any(process.exists() for process in old))
        processes = json.loads((self.directory / "processes.json").read_text())["processes"]
        commands = {process["name"]: process["command"] for process in processes}
        for name in names:
            # Removing the directory would race with executors that are still dying.
            data = self.directory / "data" / name
            data.rename(data.with_suffix(".discarded"))
            with open(self.directory / f"logs/{name}-again.log", "w") as log:
                command = [*self._hiding, *commands[name]]
                self._successors.append(subprocess.Popen(command, stdout=log, stderr=log))
