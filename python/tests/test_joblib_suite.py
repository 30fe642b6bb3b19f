"""joblib's own `test_parallel.py`, with this backend among those that use processes."""

import os
import re
import subprocess
import sys
from pathlib import Path

import joblib
import pytest

#: The cases that fail, and why.
EXCEPTIONS = {
    "test_error_capture[allhands]": "reads the private `_workers` of loky's backend",
}


@pytest.mark.heavy
@pytest.mark.timeout(900)
def test_joblibs_own_tests(tmp_path):
    text = (Path(joblib.__file__).parent / "test/test_parallel.py").read_text()
    text = text.replace('PROCESS_BACKENDS = ["', 'PROCESS_BACKENDS = ["allhands", "')
    (tmp_path / "test_parallel.py").write_text(text)
    # Some cases start interpreters that name the backend, and one needs more jobs than cores.
    (tmp_path / "sitecustomize.py").write_text("import allhands")
    (tmp_path / "conftest.py").write_text("import allhands; allhands.init(slots=4)")
    env = {name: value for name, value in os.environ.items() if name != "ALLHANDS_CLUSTER"}
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "--timeout=120",
        "--tb=short",
        "-k",
        "allhands",
    ]
    said = subprocess.run(
        command,
        cwd=tmp_path,
        env=env | {"PYTHONPATH": str(tmp_path)},
        stdout=subprocess.PIPE,
        text=True,
    ).stdout
    print(said)
    assert set(re.findall(r"^(?:FAILED|ERROR) \S+::(\S+)", said, re.MULTILINE)) == EXCEPTIONS.keys()
    assert int(re.findall(r"(\d+) passed", said)[-1]) > 120
