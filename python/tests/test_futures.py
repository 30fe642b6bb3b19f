"""Tests of `allhands.Executor`, including exceptions, crashes and unpicklable values."""

import asyncio
import ctypes
import itertools
import json
import os
import pickle
import queue
import signal
import subprocess
import sys
import threading
import traceback
import urllib.error
from concurrent import futures

import pytest
from support import until

import allhands

pytestmark = pytest.mark.usefixtures("cluster")


@pytest.fixture
def executor():
    with allhands.Executor() as executor:
        yield executor


@pytest.mark.gate
def test_futures_work_with_standard_library_functions(executor):
    submitted = [executor.submit(pow, n, exp=2) for n in range(200)]
    told = queue.Queue()
    submitted[-1].add_done_callback(told.put)
    assert {one.result() for one in futures.as_completed(submitted)} == {n * n for n in range(200)}
    assert told.get() is submitted[-1]

    async def main():
        return await asyncio.get_running_loop().run_in_executor(executor, abs, -3)

    assert asyncio.run(main()) == 3


def test_executor_accepts_calls_from_many_threads(executor):
    with futures.ThreadPoolExecutor(8) as threads:
        assert list(threads.map(lambda n: executor.submit(abs, n).result(), range(200))) == list(
            range(200)
        )


def test_map_supports_chunksize_and_endless_input(executor):
    assert list(executor.map(pow, range(7), [2] * 9, chunksize=3)) == [n * n for n in range(7)]
    endless = executor.map(abs, itertools.count(), buffersize=2)
    assert list(itertools.islice(endless, 5)) == [0, 1, 2, 3, 4]


def test_futures_honour_timeout_cancel_and_shutdown(tmp_path):
    executor = allhands.Executor(1)
    first = executor.submit(until, (tmp_path / "go").exists)
    second, third = (executor.submit((tmp_path / "ran").touch) for _ in range(2))
    with pytest.raises(TimeoutError):
        first.result(0.01)
    assert (first.running(), first.cancel(), second.cancel()) == (True, False, True)
    executor.shutdown(wait=False, cancel_futures=True)
    with pytest.raises(RuntimeError, match="after shutdown"):
        executor.submit(abs, 1)
    (tmp_path / "go").touch()
    futures.wait([first, second, third])
    assert (first.result(), third.cancelled(), (tmp_path / "ran").exists()) == (True, True, False)


def test_quick_calls_do_not_keep_the_later_calls_of_a_limited_executor_from_being_cancelled(
    tmp_path,
):
    go = tmp_path / "go"
    go.touch()
    with allhands.Executor(2) as executor:
        # Without a cluster, two calls are a limit only if there are more cores.
        executor._pool.window.running_max = 2
        futures.wait([executor.submit(until, go.exists) for _ in range(500)])
        executor._pool.wait()

        go.unlink()
        waiting = [executor.submit(until, go.exists) for _ in range(10)]
        cancelled = [future.cancel() for future in waiting]
        go.touch()
    assert cancelled == [False] * 2 + [True] * 8


def test_repeated_exceptions_each_have_their_own_message_and_line(executor):
    def fail(n):
        if n % 2:
            raise ValueError(f"odd {n}")
        raise ValueError(f"even {n}")

    for n, future in enumerate([executor.submit(fail, n) for n in range(12)]):
        kind = ("even", "odd")[n % 2]
        trace = str(future.exception().__cause__)
        assert trace.startswith("\nTraceback (most recent call last):\n")
        assert trace.endswith(f"ValueError: {kind} {n}\n")
        assert f"line {fail.__code__.co_firstlineno + 3 - n % 2}, in fail" in trace


def test_exiting_program_waits_for_pending_calls_of_an_executor_with_an_initializer(program):
    ended = program("""
        import allhands
        base = None
        def prepare(value):
            global base
            base = value
        def add(n):
            return base + n
        executor = allhands.Executor(initializer=prepare, initargs=(40,))
        executor.submit(add, 2).add_done_callback(lambda future: print(future.result()))
    """)
    assert (ended.stdout, ended.stderr) == ("42\n", "")


def test_globals_of_an_executors_process_are_finalized_at_its_end(program, monkeypatch):
    monkeypatch.delenv("ALLHANDS_CLUSTER", raising=False)
    ended = program("""
        import allhands, os, tempfile
        def prepare():
            global scratch
            scratch = tempfile.NamedTemporaryFile(dir=".")
        with allhands.Executor(1, initializer=prepare) as executor:
            path = executor.submit(lambda: scratch.name).result()
        allhands.shutdown()
        print(os.path.exists(path))
    """)
    assert (ended.stdout, ended.stderr) == ("False\n", "")


def test_failing_initializer_breaks_the_executor():
    with allhands.Executor(None, None, int, ("x",)) as executor:
        assert isinstance(executor.submit(abs, 1).exception(), futures.BrokenExecutor)


@pytest.mark.gate
def test_crash_fails_only_its_own_future(executor):
    crash = executor.submit(ctypes.string_at, 0)
    other = executor.submit(abs, -1)
    with pytest.raises(allhands.TaskCrashedError, match=r"(?s)string_at.*signal 11"):
        crash.result()
    assert isinstance(crash.exception(), futures.process.BrokenProcessPool)
    assert other.result() == 1


@pytest.mark.gate
def test_exceptions_keep_their_types(executor):
    class Picky(Exception):
        def __init__(self, code, *, held):
            super().__init__(f"code {code}")
            self.held = held

    def fail(make):
        raise Picky(7, held=make())

    assert executor.submit(fail, list).exception().held == []
    with pytest.raises(Picky, match="code 7"):
        executor.submit(fail, threading.Lock).result()
    assert len(executor.submit(fail, lambda: bytes(5 << 20)).exception().held) == 5 << 20
    assert executor.submit(sys.exit, 3).exception().code == 3


@pytest.mark.filterwarnings("ignore:a call will not run")
def test_unpicklable_values_fail_their_future(executor):
    class Unreadable:
        def __reduce__(self):
            return int, ("x",)

    assert isinstance(executor.submit(id, threading.Lock()).exception(), pickle.PicklingError)
    assert isinstance(executor.submit(threading.Lock).exception(), pickle.PicklingError)
    assert isinstance(executor.submit(id, Unreadable()).exception(), ValueError)
    assert isinstance(executor.submit(Unreadable).exception(), pickle.UnpicklingError)


def test_executor_inside_a_task_raises_and_names_alternatives(executor):
    with pytest.raises(allhands.ClusterError, match=r"use allhands\.Parallel"):
        executor.submit(allhands.Executor).result()


@pytest.mark.gate
@pytest.mark.remote
def test_max_workers_still_limits_calls_after_more_workers_join(tmp_path):
    with allhands.Executor(max_workers=2) as executor:
        sent = [executor.submit(until, (tmp_path / "go").exists) for _ in range(6)]
        running = sum(future.running() for future in sent)
        (tmp_path / "go").touch()
    assert running == 2


class Refused(Exception):
    __slots__ = ("code",)

    def __init__(self, code):
        super().__init__(f"code {code}")
        self.code = code


class Wordy(Exception):
    def __str__(self):
        return f"locked: {self.lock.locked()}"


def test_exceptions_keep_their_picklable_attributes(executor):
    def fail():
        wordy = Wordy()
        wordy.lock = threading.Lock()
        wordy.rows = [1]
        with open(os.devnull, "rb") as response:
            raise ExceptionGroup(
                "all",
                [
                    Refused(7),
                    ExceptionGroup("inner", [wordy]),
                    urllib.error.HTTPError("page", 404, "Not Found", {}, response),
                    urllib.error.URLError(Refused(8)),
                    FileNotFoundError(2, "gone", "file"),
                    json.JSONDecodeError("bad", "text", 2),
                    subprocess.CalledProcessError(3, ["ls"], output=b"said"),
                ],
            )

    group = executor.submit(fail).exception()
    refused, inner, http, url, file, decoding, called = group.exceptions
    assert (str(refused), refused.code, url.reason.code) == ("code 7", 7, 8)
    assert (str(inner.exceptions[0]), inner.exceptions[0].rows) == ("locked: False", [1])
    assert (http.code, file.errno, file.filename, decoding.pos) == (404, 2, "file", 2)
    assert (type(file), called.output) == (FileNotFoundError, b"said")
    assert "HTTP Error 404" in "".join(traceback.format_exception(group))


def test_executor_with_one_worker_fails_a_call_if_its_process_is_replaced():
    with allhands.Executor(1) as executor:
        first = executor.submit(os.getpid).result()
        os.kill(first, signal.SIGKILL)
        until(lambda: not os.path.exists(f"/proc/{first}"))
        with pytest.raises(allhands.TaskCrashedError, match="was replaced"):
            executor.submit(os.getpid).result()
        assert executor.submit(os.getpid).result() != first
