"""Runs the programs in `examples/` and in the manual."""

import os
import re
import shutil
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

pytestmark = pytest.mark.usefixtures("cluster")

ROOT = Path(__file__).parents[2]
EXAMPLES = ROOT / "python/examples"
#: The manual's pages whose examples need a remote cluster, each with the fixture that provides it.
CLUSTER_FIXTURE_BY_PAGE = {"run": "sharing", "gpus": "with_gpu"}
DAG_OUTPUT = [
    "the squares add up to 328350, 0 were made here",
    "['FILE A', 'FILE B', 'FILE C', 'FILE D', 'e is missing']",
    "10 records are done",
]


def run(name, *args):
    return subprocess.check_output([sys.executable, EXAMPLES / name, *args], text=True)


def run_tasks_of_the_dag(project, **env):
    command = [sys.executable, EXAMPLES / "airflow_tasks.py"]
    ended = subprocess.run(
        command, cwd=project, env=os.environ | env, capture_output=True, text=True
    )
    assert ended.returncode == 0, ended.stderr
    return ended


@pytest.fixture
def server(monkeypatch):
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            server.on_request()
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b'{"rates": {"USD": 1.08}}')

    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


@pytest.mark.nightly
def test_factorials_example_prints_the_expected_output():
    assert run("factorials.py") == "10000 factorials, the first are [1, 1, 2, 6, 24]\n"


def test_downloads_example_sends_its_requests_concurrently(server):
    server.on_request = threading.Barrier(4, timeout=120).wait
    assert run("downloads.py", *[server.url] * 4).count(": 24 bytes") == 4


def test_primes_example_prints_the_same_with_and_without_allhands():
    command = [sys.executable, "-m", "allhands", "primes.py"]
    printed = subprocess.check_output(command, cwd=EXAMPLES, text=True)
    assert printed == run("primes.py") == "9592 primes\n"


def test_cube_example_prints_the_expected_output():
    assert run("cube.py", "8") == "8 means, the first are [0. 1. 2.]\n"


def test_exchange_rate_example_sends_only_one_http_request_in_two_runs(server):
    requests = []
    server.on_request = lambda: requests.append(1)
    assert (
        run("rates.py", server.url) + run("rates.py", server.url) == "a euro is 1.08 dollars\n" * 4
    )
    assert requests == [1]


def test_two_functions_example_prints_the_expected_output():
    assert run("two_functions.py") == "1229 primes, and the squares add up to 333283335000\n"


@pytest.mark.nightly
def test_tasks_can_be_submitted_from_daemonic_processes(project):
    ended = run_tasks_of_the_dag(project, ALLHANDS_FILES="inbox")
    assert ended.stdout.splitlines() == DAG_OUTPUT
    assert "Warning" not in ended.stderr


@pytest.mark.remote
def test_airflow_example_needs_no_setting_for_its_files(project):
    assert run_tasks_of_the_dag(project).stdout.splitlines() == DAG_OUTPUT


@pytest.mark.heavy
def test_example_dag_runs_in_airflow(tmp_path, project):
    programs = ROOT / "target/python/airflow/bin"
    (tmp_path / "dags").mkdir()
    for path in EXAMPLES.glob("airflow_*.py"):
        shutil.copy(path, tmp_path / "dags")
    env = os.environ | {"AIRFLOW_HOME": str(tmp_path), "AIRFLOW__CORE__LOAD_EXAMPLES": "False"}
    env["ALLHANDS_FILES"] = "inbox"
    subprocess.check_call([programs / "airflow", "db", "migrate"], env=env)
    printed = subprocess.check_output(
        [programs / "python", tmp_path / "dags/airflow_dag.py"], cwd=project, env=env, text=True
    )
    assert [line for line in DAG_OUTPUT if line in printed] == DAG_OUTPUT, printed


def programs_of_the_manual():
    for page in [ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md"))]:
        blocks = re.findall(r"^```python\n(.*?)^```", page.read_text(), re.DOTALL | re.MULTILINE)
        for number, block in enumerate(blocks, 1):
            marks = []
            if page.stem in CLUSTER_FIXTURE_BY_PAGE:
                marks.append(pytest.mark.remote)
            if re.search("dask|emcee|scipy|sklearn", block):
                marks.append(pytest.mark.nightly)
            name = f"{page.relative_to(ROOT)}-{number}"
            yield pytest.param(page.stem, block, id=name, marks=marks)


@pytest.mark.parametrize(("page", "block"), list(programs_of_the_manual()))
def test_manual_examples_print_their_stated_output(request, program, page, block):
    env = {}
    if page in CLUSTER_FIXTURE_BY_PAGE:
        env["ALLHANDS_CLUSTER"] = str(
            request.getfixturevalue(CLUSTER_FIXTURE_BY_PAGE[page]).directory
        )
    if page == "resume":
        request.getfixturevalue("_shared_disk")
    ended = program(block, **env)
    assert ended.stdout.splitlines() == re.findall(r"print\(.*  # (.*)", block)
    assert "Warning" not in ended.stderr
