//! Shared byte arrays for Python. The buffer protocol is used both to read Python's buffers and to
//! expose mapped arrays.
#![expect(unsafe_code, reason = "the buffer protocol passes pointers; see each block")]

use std::ffi::c_int;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use allhands::{Shared, SharedMut, interpreter};
use pyo3::buffer::PyBuffer;
use pyo3::exceptions::PyBufferError;
use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::types::PyByteArray;
use rustix::mm::{Advice, madvise};
use rustix::param::page_size;

use crate::error::from_cluster_error;
use crate::fork::ProcessLocal;
use crate::wait::run_interruptibly;

/// Below this size, prefaulting the pages in [`byte_array`] costs more than it saves.
const PREFAULT_BYTES_MIN: usize = 16 << 10;

#[pyclass(frozen, weakref, module = "allhands._native")]
pub(crate) struct Array(pub(crate) ProcessLocal<Shared<[u8]>>);

impl Array {
    pub(crate) fn new(shared: Shared<[u8]>) -> Self {
        Self(ProcessLocal::new(shared))
    }
}

#[pymethods]
impl Array {
    #[staticmethod]
    fn put(py: Python<'_>, buffer: PyBuffer<u8>) -> PyResult<Self> {
        let bytes = bytes_of(&buffer)?;
        py.detach(|| allhands::put(bytes)).map(Self::new).map_err(from_cluster_error)
    }

    #[staticmethod]
    fn open(py: Python<'_>, path: PathBuf) -> PyResult<Self> {
        py.detach(|| Shared::open(path)).map(Self::new).map_err(from_cluster_error)
    }

    #[getter]
    fn nbytes(&self) -> PyResult<usize> {
        Ok(self.0.get()?.len())
    }

    fn fingerprint(&self) -> PyResult<Vec<u8>> {
        Ok(interpreter::fingerprint(self.0.get()?))
    }

    fn equals(&self, py: Python<'_>, buffer: PyBuffer<u8>) -> PyResult<bool> {
        let shared = self.0.get()?;
        let bytes = bytes_of(&buffer)?;
        Ok(py.detach(|| shared.load().is_ok_and(|own| own == bytes)))
    }

    fn slice(&self, start: usize, end: usize) -> PyResult<Self> {
        let shared = self.0.get()?;
        if start > end || end > shared.len() {
            return Err(PyBufferError::new_err(
                "cannot slice a shared array: the byte range is out of bounds; this is a bug in \
                 allhands",
            ));
        }
        Ok(Self::new(shared.slice(start..end)))
    }

    fn map(&self, py: Python<'_>, writable: bool) -> PyResult<Map> {
        let shared = self.0.get()?.clone();
        let bytes = shared.len();
        let map = move || {
            let mut private = writable.then(|| shared.to_mut()).transpose()?;
            let address = match &mut private {
                Some(pages) => pages.as_mut_ptr().expose_provenance(),
                None => shared.load()?.as_ptr().expose_provenance(),
            };
            let shared = (!writable).then(|| ProcessLocal::new(shared));
            let private = private.map(Arc::new);
            Ok(Map { shared, private_pages: private, address, length: bytes })
        };
        run_interruptibly(py, map)
    }
}

/// A directory for copies of arrays that are not in the store.
#[pyclass(frozen, module = "allhands._native")]
pub(crate) struct Copies(ProcessLocal<interpreter::Copies>);

#[pymethods]
impl Copies {
    #[new]
    fn new(py: Python<'_>, parent: Option<PathBuf>) -> PyResult<Self> {
        let parent = parent.unwrap_or_else(std::env::temp_dir);
        Ok(Self(ProcessLocal::new(py.detach(|| interpreter::Copies::within(&parent))?)))
    }

    fn put(&self, py: Python<'_>, buffer: PyBuffer<u8>) -> PyResult<Array> {
        let copies = self.0.get()?;
        let bytes = bytes_of(&buffer)?;
        py.detach(|| interpreter::copy(copies, bytes)).map(Array::new).map_err(from_cluster_error)
    }
}

#[pyfunction]
pub(crate) fn address_of(buffer: PyBuffer<u8>) -> usize {
    buffer.buf_ptr().addr()
}

pub(crate) fn bytes_of(buffer: &PyBuffer<u8>) -> PyResult<&[u8]> {
    let bytes = buffer.as_slice_ptr().ok_or_else(|| PyBufferError::new_err("not contiguous"))?;
    // SAFETY: `buffer` keeps these bytes in place. As with a mapped file, other threads may write
    // them meanwhile. Storing them as a blob then fails, because the store compares its copy with
    // the bytes that it has hashed. A plain copy gets a mix of old and new bytes.
    Ok(unsafe { bytes.as_ref() })
}

/// Like [`PyByteArray::new`], but prefaults the pages of a large array with one system call.
pub(crate) fn byte_array<'py>(py: Python<'py>, bytes: &[u8]) -> PyResult<Bound<'py, PyAny>> {
    if bytes.len() < PREFAULT_BYTES_MIN {
        return Ok(PyByteArray::new(py, bytes).into_any());
    }
    let array = PyByteArray::new(py, &[]);
    array.resize(bytes.len())?;
    let start = array.data();
    let before = array.data().addr() % page_size();
    let pages = start.wrapping_sub(before).cast();
    // SAFETY: the pages are mapped, and this advice changes none of their bytes. Kernels before
    // 5.14 refuse it.
    _ = unsafe { madvise(pages, before + bytes.len(), Advice::LinuxPopulateWrite) };
    // SAFETY: the array was resized to `bytes.len()`, and no other code has a reference to it yet.
    unsafe { start.copy_from_nonoverlapping(bytes.as_ptr(), bytes.len()) };
    Ok(array.into_any())
}

/// Mapped bytes, either shared and read-only or private and copy-on-write.
#[pyclass(frozen, module = "allhands._native")]
pub(crate) struct Map {
    shared: Option<ProcessLocal<Shared<[u8]>>>,
    private_pages: Option<Arc<SharedMut<[u8]>>>,
    address: usize,
    length: usize,
}

impl Map {
    /// Creates one `Map` for each byte range in `parts`. The maps share the ownership of `pages`.
    pub(crate) fn from_parts(
        mut pages: SharedMut<[u8]>,
        parts: &[Range<usize>],
    ) -> impl Iterator<Item = Self> {
        assert!(parts.iter().all(|part| part.start <= part.end && part.end <= pages.len()));
        let start = pages.as_mut_ptr().expose_provenance();
        let pages = Arc::new(pages);
        parts.iter().map(move |part| Self {
            shared: None,
            private_pages: Some(Arc::clone(&pages)),
            address: start + part.start,
            length: part.len(),
        })
    }
}

#[pymethods]
impl Map {
    #[getter]
    const fn address(&self) -> usize {
        self.address
    }

    #[getter]
    fn array(&self) -> Option<Array> {
        self.shared.as_ref()?.get().ok().cloned().map(Array::new)
    }

    unsafe fn __getbuffer__(
        this: Bound<'_, Self>,
        view: *mut ffi::Py_buffer,
        flags: c_int,
    ) -> PyResult<()> {
        let map = this.get();
        let start = std::ptr::with_exposed_provenance_mut(map.address);
        let bytes = map.length as isize;
        let readonly = c_int::from(map.private_pages.is_none());
        // SAFETY: the interpreter passes a valid view to fill. The view holds `this`, which keeps
        // the bytes mapped, and Rust never reads bytes that Python may write.
        match unsafe { ffi::PyBuffer_FillInfo(view, this.as_ptr(), start, bytes, readonly, flags) }
        {
            0 => Ok(()),
            _ => Err(PyErr::fetch(this.py())),
        }
    }
}
