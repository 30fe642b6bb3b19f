"""Tests that large arrays are sent once, and memory-mapped by tasks."""

import array
import os
import pickle
import traceback
from itertools import islice
from pathlib import Path
from types import SimpleNamespace

import joblib
import numpy as np
import pytest
from support import until

import allhands
from allhands import Parallel, delayed
from allhands._serialize._arrays import UNHASHED_BYTES_MIN, ArrayDirectory, Arrays, mapping_at
from allhands._serialize._pickling import pack, unpack

pytestmark = pytest.mark.usefixtures("cluster")

VIEWS = [np.s_[:], np.s_[100:300], np.s_[::-1], np.s_[:, 7:90:3], np.s_[5, :2], np.s_[:0]]


def call(function, *args, **options):
    return Parallel(**options)([delayed(function)(*args)])[0]


@pytest.fixture
def matrix():
    return np.arange(400_000.0).reshape(800, 500)


@pytest.fixture
def stored(monkeypatch):
    """The sizes of the buffers that this process stores during the test."""
    lengths = []
    put = Arrays.put
    monkeypatch.setattr(
        Arrays, "put", lambda self, data, **how: lengths.append(len(data)) or put(self, data, **how)
    )
    return lengths


@pytest.mark.gate
def test_large_array_is_stored_once_until_it_changes(matrix, stored):
    with Parallel(batch_size=1) as run:
        assert run([delayed(lambda a: a.flags.writeable)(matrix)] * 8) == [False] * 8
        assert run([delayed(np.min)(matrix)]) == [0]
        assert stored == [matrix.nbytes]
        matrix[0, 0] = -1
        assert run([delayed(np.min)(matrix)]) == [-1]


def test_stored_copy_of_an_array_is_removed_when_the_array_is_freed(cluster):
    def where(a):
        return a[-1], mapping_at(a.ctypes.data).path, os.getpid()

    large = np.ones(UNHASHED_BYTES_MIN // 8)
    last, path, pid = call(where, large)
    assert (last, call(where, large)[1] == path or cluster == "remote") == (1, True)
    large[-1] = 2
    assert call(where, large)[0] == 2
    if cluster == "embedded":
        until(lambda: not os.path.exists(path))
        # Send new arrays until one reaches the same executor, which should then unmap the old
        # array.
        while call(where, large.copy())[2] != pid:
            pass
        until(lambda: path not in Path(f"/proc/{pid}/maps").read_text())


def test_nested_call_can_read_its_array_after_the_submitting_task_ends():
    total = allhands.task(np.sum, delay=0.2)
    left = allhands.task(lambda a: total.submit(a))(np.ones(UNHASHED_BYTES_MIN // 8))
    assert left.result() == UNHASHED_BYTES_MIN // 8


@pytest.mark.parametrize("library", [allhands, joblib])
def test_temp_folder_holds_arrays_until_the_call_ends(library, matrix, tmp_path):
    def probe(a):
        return a.sum(), [file.stat().st_size for file in tmp_path.glob("new/*/*")]

    run = library.Parallel(2, "allhands", temp_folder=tmp_path / "new")
    assert run([delayed(probe)(matrix)] * 3) == [(matrix.sum(), [matrix.nbytes])] * 3
    until(lambda: not os.listdir(tmp_path / "new"))


def test_writing_a_large_value_to_the_temp_folder_twice_gives_the_same_hash(tmp_path):
    call(abs, 1)
    arrays = Arrays(directory=ArrayDirectory(str(tmp_path)))
    table = list(range(1000))
    first, again = (pack(table, arrays, 100)[1][0].fingerprint() for _ in range(2))
    assert first == again


def test_arrays_beyond_the_temp_folder_limit_still_reach_tasks(tmp_path):
    arrays = [np.full(10, n) for n in range(100)]
    run = Parallel(max_nbytes=1, temp_folder=tmp_path)
    assert run(map(delayed(np.max), arrays)) == list(range(100))


def test_array_layouts_and_dtypes_round_trip(matrix):
    records = matrix.view([("a", "f4"), ("b", ">i4")])
    for one in (
        matrix.T,
        matrix[::2],
        matrix.ravel()[::2],
        matrix.astype("M8[s]"),
        records,
        matrix[:300].astype(object),
        np.ma.masked_less(matrix, 9),
    ):
        back = call(lambda a: a, one)
        np.testing.assert_array_equal(back, one, strict=True)
        assert (type(back), back.flags.writeable) == (type(one), True)


def test_views_of_an_already_stored_array_are_not_stored_again(matrix, stored):
    shared = allhands.put(matrix)
    for view in VIEWS:
        np.testing.assert_array_equal(call(np.copy, shared[view]), matrix[view])
    assert (stored, shared.flags.writeable) == ([matrix.nbytes], False)


def test_buffers_other_than_numpy_arrays_reach_tasks(stored):
    shared = allhands.put(array.array("d", range(200_000)))
    assert call(lambda view: (view.readonly, view[0], len(view)), shared[5:]) == (True, 5, 199_995)
    assert stored == [1_600_000]
    assert call(bytes, allhands.put(b"")) == b""
    assert call(lambda one: memoryview(one).readonly, pickle.PickleBuffer(bytearray(2 << 20)))
    assert call(bytes.upper, b"a" * (5 << 20)) == b"A" * (5 << 20)


def test_arrays_can_be_mapped_copy_on_write(matrix):
    assert call(lambda a: np.negative(a, out=a).max(), matrix, mmap_mode="c") == 0
    assert call(np.min, matrix) == 0


@pytest.mark.gate
def test_read_only_memmap_reaches_tasks_without_storing_a_copy(matrix, tmp_path, stored, cluster):
    np.save(tmp_path / "m.npy", matrix)
    mapped = np.load(tmp_path / "m.npy", mmap_mode="r")
    for view in VIEWS:
        np.testing.assert_array_equal(call(lambda a: a, mapped[view]), matrix[view])
    assert stored == []
    if cluster == "embedded":
        assert call(lambda a: mapping_at(a.ctypes.data).path, mapped) == str(tmp_path / "m.npy")
    assert call(lambda a: call(np.sum, a[100:]), mapped) == matrix[100:].sum()
    np.save(tmp_path / "other.npy", -matrix)
    (tmp_path / "other.npy").replace(tmp_path / "m.npy")
    assert call(np.sum, mapped) == matrix.sum()


@pytest.mark.gate
def test_tasks_can_write_to_a_memmap_locally_but_not_on_a_cluster(tmp_path, cluster):
    output = np.memmap(tmp_path / "out", "i4", "w+", shape=4)
    calls = [delayed(np.copyto)(output[n : n + 1], n) for n in range(4)]
    if cluster == "embedded":
        Parallel()(calls)
        assert list(output) == [0, 1, 2, 3]
    else:
        with pytest.raises(ValueError, match="read-only") as raised:
            Parallel()(calls)
        shown = "".join(traceback.format_exception(raised.value))
        assert "Return the new values, or have each task write a file" in shown
        assert "the working directory" in shown


@pytest.mark.gate
def test_task_can_pass_arrays_to_nested_calls(matrix):
    def outer(given):
        own = allhands.put(given + 1)
        return sum(Parallel()(map(delayed(np.copy), [given, own, given + 2])))

    np.testing.assert_array_equal(call(outer, matrix), 3 * matrix + 3)


def test_array_modified_after_use_in_initargs_reaches_later_calls_with_new_values():
    table = np.zeros(200_000)
    with allhands.Executor(1, initializer=len, initargs=(table,)) as executor:
        table[:] = 1
        assert executor.submit(np.mean, table).result() == 1


def test_read_only_memmap_shows_writes_made_through_another_memmap(tmp_path):
    writer = np.memmap(tmp_path / "table", float, "w+", shape=100_000)
    reader = np.memmap(tmp_path / "table", float, "r")
    for value in 1, 2, 3:
        writer[:] = value
        assert allhands.task(np.mean)(reader) == value


@pytest.mark.nightly
def test_arrow_table_passed_to_concurrent_calls_is_stored_once():
    import pyarrow

    numbers = np.arange(300_000)
    table = pyarrow.table({"n": numbers})
    arrays = Arrays()
    first, second = (pack(table, arrays)[1] for _ in range(2))
    assert (first == second, arrays.stored_bytes) == (True, numbers.nbytes)
    # The table shares the memory of `numbers`, so this changes the table too.
    numbers[1] = -1
    assert unpack(pack(table, Arrays()))["n"][1].as_py() == -1


def arrays_of_all_layouts(rows):
    table = np.arange(rows * 6).reshape(rows, 6) % 1009
    dtypes = ["?", "i1", "u2", ">i4", "f2", "g", "c16", "M8[s]", "U3", "i4,f8", "O"]
    yield from (table.astype(dtype) for dtype in dtypes)
    yield table.astype(np.dtype("f8", metadata={"unit": "m"}))
    yield from (table, table.T, table[1:], table[::-2], table[:, :1], table[:0], np.array(1.5))
    yield np.ma.masked_equal(table, 3)


@pytest.mark.parametrize("rows", [3, 3_000, 30_000])
def test_returned_arrays_keep_their_layout_and_are_writable(rows):
    expected = list(arrays_of_all_layouts(rows))
    pick = delayed(lambda place: next(islice(arrays_of_all_layouts(rows), place, None)))
    for got, want in zip(Parallel()(map(pick, range(len(expected)))), expected, strict=True):
        np.testing.assert_array_equal(got, want, strict=True)
        assert (type(got), got.dtype.metadata) == (type(want), want.dtype.metadata)
        assert got.flags.fnc == want.flags.fnc
        assert got.flags.writeable
        assert got.flags.aligned


def test_long_double_arrives_equal_but_is_refused_on_another_processor(monkeypatch):
    for value in np.longdouble(1) / 3, np.ones(100_000, "G"), np.ones(2, [("x", "g")]):
        assert np.all(call(np.copy, value) == value)
        parcel = pack(value, Arrays())
        with monkeypatch.context() as patch:
            patch.setattr(os, "uname", lambda: SimpleNamespace(machine="another"))
            with pytest.raises(allhands.ClusterError, match="longdouble"):
                unpack(parcel)


def test_array_of_a_dropped_execution_reaches_the_call_that_waits_for_it():
    increment = allhands.task(lambda a: a.result() + 1, wait=True)
    last = allhands.task(lambda: np.zeros(250_000)).submit()
    for _ in range(10):
        last = increment.submit(last)
    assert last.result()[-1] == 10
