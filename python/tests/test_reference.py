"""Tests that every public name is documented, and that the examples in its docstring run."""

import inspect
import os
import re
import subprocess
import sys
from pathlib import Path

import doctests
import pytest

import allhands

PAGE = Path(__file__).parents[2] / "docs/reference/python.md"
NAMES = doctests.public_names()

#: Users get instances of these classes from functions, and do not call their constructors.
NOT_CONSTRUCTED = {"Detached", "Execution", "Job", "MemorizedResult"}
WITHOUT_EXAMPLE = {"Execution.id"}
DETACHED = [name for name in NAMES if name.partition(".")[0].lower() in ("detached", "job")]


def parameters(name):
    value = NAMES[name]
    if name in NOT_CONSTRUCTED or not callable(value) or name.endswith("Error"):
        return set()
    if name == "task":
        return {"function", *allhands._task._Options.__annotations__}
    own = inspect.signature(value).parameters.keys() - {"self"}
    return own | {*allhands._policy.SharedPolicy.__annotations__} if name == "Parallel" else own


def run_examples(names, directory, **env):
    command = [sys.executable, doctests.__file__, *names]
    ended = subprocess.run(
        command, cwd=directory, env=os.environ | env, capture_output=True, text=True
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr


def test_reference_page_lists_every_public_name():
    listed = set()
    for name, members in re.findall(r"^\| `(\w+)[^|]*\|[^|]*\|(.*)", PAGE.read_text(), re.M):
        listed |= {name, *(f"{name}.{member}" for member in re.findall(r"`(\w+)`", members))}
    assert listed == {name for name in NAMES if not name.endswith("__call__")}


@pytest.mark.parametrize("name", NAMES)
def test_docstring_has_every_parameter_and_an_example(name):
    docstring = NAMES[name].__doc__
    assert docstring
    assert parameters(name) <= set(re.findall(r"\w+", docstring))
    assert ">>> " in docstring or name in WITHOUT_EXAMPLE


def test_docstring_examples_pass(tmp_path):
    names = [name for name in NAMES if name not in DETACHED]
    run_examples(names, tmp_path, ALLHANDS_CACHE=str(tmp_path / "results"))


def test_docstring_examples_of_detached_jobs_pass_on_a_remote_cluster(project, sharing):
    # Use workers that share the disk, or each of the ten jobs would pack the environment again.
    run_examples(DETACHED, project, ALLHANDS_CLUSTER=str(sharing.directory))
