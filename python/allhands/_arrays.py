"""Which buffers travel as shared arrays beside a pickle, and how they are put together again.

NumPy is never imported for a program that does not use it.
"""

from __future__ import annotations

import mmap
import os
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from allhands._native import Array, Map

if TYPE_CHECKING:
    from numpy.typing import NDArray

#: Longer arrays are stored, as in joblib.
INLINE_BYTES_MAX = 1 << 20

#: A shorter part of what is stored already costs less as a copy than as a handle.
PART_BYTES_MIN = 16 << 10


class Arrays:
    """Stores the arrays of some calls, each once.

    `writable`: the receiver gets copies on write. `as_memmap`: it gets the type that joblib gives.
    `parts`: views of stored arrays are not stored again. `files`: nor are those of read-only files.
    `same_machine`: the receiver may write to the files that the sender writes to.
    """

    def __init__(
        self,
        inline_bytes_max: float = INLINE_BYTES_MAX,
        *,
        writable: bool = False,
        as_memmap: bool = False,
        parts: bool = False,
        files: bool = False,
        same_machine: bool = False,
    ) -> None:
        self.inline_bytes_max = inline_bytes_max
        self.writable = writable
        self.stored_bytes = 0
        self._as_memmap = as_memmap
        self._parts = parts
        self._files = files
        self._same_machine = same_machine
        self._stored: dict[int, tuple[weakref.ref[Any], Array]] = {}
        self._opened: dict[mmap.mmap, Array | None] = {}

    def forget(self) -> None:
        """From now on arrays may have other contents."""
        self._stored.clear()
        self._opened.clear()

    def put(self, content: bytes | memoryview) -> Array:
        self.stored_bytes += len(content)
        return Array.put(content)

    def reduce_view(self, view: memoryview) -> Any:
        owner = view.obj
        source: Array | bytes
        if self._parts and isinstance(owner, Map) and owner.array and view.c_contiguous and view:
            start = owner.offset_of(view.cast("B"))
            source = owner.array.slice(start, start + view.nbytes)
        elif view.nbytes > self.inline_bytes_max:
            source = self._store(view, lambda: view.cast("B") if view.c_contiguous else bytes(view))
        else:
            source = bytes(view)
        # ctypes spells out the native byte order, which `cast` does not take.
        return _view, (source, self.writable, view.format.removeprefix("<"), view.shape)

    def reduce_ndarray(self, array: NDArray[Any]) -> Any:
        import numpy as np

        if array.dtype.hasobject or array.nbytes == 0:
            return NotImplemented
        root = array
        while isinstance(root.base, np.ndarray):
            root = root.base
        is_file = isinstance(root, np.memmap) and isinstance(root.base, mmap.mmap)
        kind = np.memmap if is_file or self._as_memmap else np.ndarray
        if (is_file or isinstance(root.base, Map)) and (part := self._part(array, root, kind)):
            return part
        # A task that writes to its copy of a file must get an error.
        writable = self.writable and not (is_file and self._parts)
        if array.nbytes <= self.inline_bytes_max and not (is_file and self._parts):
            return NotImplemented
        order: Any = "F" if array.flags.f_contiguous else "C"
        source: Array | bytes
        if array.nbytes > self.inline_bytes_max:
            source = self._store(array, lambda: np.ravel(array, order).view(np.uint8).data)
        else:
            source = array.tobytes(order)
        return _ndarray, (source, writable, kind, array.shape, array.dtype, 0, None, order)

    def _part(self, array: NDArray[Any], root: Any, kind: type) -> Any:
        """`array` as a part of the map or file under `root`, if the receiver can have that."""
        if not self._parts:
            return None
        reach = [(n - 1) * stride for n, stride in zip(array.shape, array.strides, strict=True)]
        before = -sum(step for step in reach if step < 0)
        length = sum(map(abs, reach)) + array.itemsize
        layout = (array.shape, array.dtype, before, array.strides)
        start = _address(array) - before
        if isinstance(root.base, Map):
            whole, start = root.base.array, start - root.base.address
        else:
            start += root.offset - _address(root)
            if root.mode in ("r+", "w+") and self._same_machine and self._open(root):
                return _writable_file, (root.filename, start, length, *layout)
            # Writes through a map do not always change a file's time, which the cluster goes by.
            whole = self._open(root) if root.mode == "r" and self._files else None
        if whole is None or array.nbytes < PART_BYTES_MIN:
            return None
        return _ndarray, (whole.slice(start, start + length), self.writable, kind, *layout)

    def _open(self, root: Any) -> Array | None:
        if root.base not in self._opened:
            is_there = _mapped_path(_address(root)) == os.path.realpath(root.filename or "")
            self._opened[root.base] = Array.open(root.filename) if is_there else None
        return self._opened[root.base]

    def _store(self, owner: object, content: Callable[[], bytes | memoryview]) -> Array:
        key, stored = id(owner), self._stored
        if key not in stored:
            # Neither the array nor its copy is kept for longer than the caller keeps the array.
            gone = weakref.ref(owner, lambda _: stored.pop(key, None))
            stored[key] = gone, self.put(content())
        return stored[key][1]

    # The callbacks in `_stored` are a cycle, which would keep the copies until a collection.
    __del__ = forget


def _address(array: NDArray[Any]) -> int:
    return int(array.__array_interface__["data"][0])


def _mapped_path(address: int) -> str | None:
    """What the file that is mapped at `address` is called now. It may have been replaced."""
    with open("/proc/self/maps", errors="surrogateescape") as maps:
        for line in maps:
            start, end = line.partition(" ")[0].split("-")
            if int(start, 16) <= address < int(end, 16):
                return line.rstrip("\n").split(maxsplit=5)[-1]
    return None


def _buffer(source: Array | bytes, writable: bool) -> Any:
    if isinstance(source, Array):
        return source.map(writable)
    return bytearray(source) if writable else source


def _view(source: Array | bytes, writable: bool, format: Any, shape: tuple[int, ...]) -> Any:
    view = memoryview(_buffer(source, writable))
    return view.cast(format, shape) if view else view


def _ndarray(
    source: Array | bytes, writable: bool, kind: Any, shape: Any, dtype: Any, *rest: Any
) -> Any:
    import numpy as np

    return np.ndarray.__new__(kind, shape, dtype, _buffer(source, writable), *rest)


def _writable_file(path: str, start: int, length: int, shape: Any, dtype: Any, *rest: Any) -> Any:
    import numpy as np

    file = np.memmap(path, mode="r+", offset=start, shape=length)
    array = np.ndarray.__new__(np.memmap, shape, dtype, file, *rest)
    array.__array_finalize__(file)
    return array
