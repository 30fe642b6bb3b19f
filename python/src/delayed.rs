//! Implements `delayed` in Rust, because it runs once for every task and takes twice as long in
//! Python.

use std::cell::{Cell, RefCell};

use pyo3::prelude::*;
use pyo3::types::{PyDict, PyTuple, PyType};
use pyo3::{PyTraverseError, PyVisit};

type Call<'py> = (Bound<'py, PyAny>, Bound<'py, PyTuple>, Bound<'py, PyDict>);
type CallParts<'a, 'py> =
    (Borrowed<'a, 'py, PyAny>, Borrowed<'a, 'py, PyTuple>, Borrowed<'a, 'py, PyDict>);

/// Capture a function and its arguments, for `Parallel` to call later.
///
/// Parameters
/// ----------
/// function : callable
///   The function to run.
///
/// Returns
/// -------
/// callable
///   Takes the function's arguments, and returns the tuple `(function, args, kwargs)`.
///
/// Examples
/// --------
/// ```text
/// >>> from allhands import Parallel, delayed
/// >>> Parallel()(delayed(pow)(2, n) for n in range(4))
/// [1, 2, 4, 8]
///
/// ```
#[pyfunction]
pub(crate) fn delayed(function: &Bound<'_, PyAny>) -> PyResult<Py<Delayed>> {
    let py = function.py();
    let last = LAST.with_borrow(|last| {
        Some(last.as_ref().filter(|last| function.is(&last.get().0))?.clone_ref(py))
    });
    if let Some(last) = last {
        return Ok(last);
    }
    let new = Py::new(py, Delayed(function.clone().unbind()))?;
    if READING.get() > 0 {
        drop(LAST.replace(Some(new.clone_ref(py))));
    }
    Ok(new)
}

thread_local! {
    /// The number of live [`IterationGuard`]s on this thread.
    static READING: Cell<usize> = const { Cell::new(0) };

    /// The last result of [`delayed`], cached because a generator usually passes the same function
    /// for each call. The cache keeps that function alive, so it is filled only during an
    /// iteration. Dropping the value may run any Python code, so the cell must not be borrowed
    /// during the drop.
    static LAST: RefCell<Option<Py<Delayed>>> = const { RefCell::new(None) };
}

/// Enables the cache of [`delayed`] while this thread reads calls from an iterator.
pub(crate) struct IterationGuard;

impl IterationGuard {
    pub(crate) fn begin() -> Self {
        READING.set(READING.get() + 1);
        Self
    }
}

impl Drop for IterationGuard {
    fn drop(&mut self) {
        READING.set(READING.get() - 1);
        drop(LAST.take());
    }
}

#[pyclass(frozen, module = "allhands._native")]
pub(crate) struct Delayed(Py<PyAny>);

#[pymethods]
impl Delayed {
    #[new]
    const fn new(function: Py<PyAny>) -> Self {
        Self(function)
    }

    #[pyo3(signature = (*args, **kwargs))]
    fn __call__<'py>(
        &self,
        args: &Bound<'py, PyTuple>,
        kwargs: Option<&Bound<'py, PyDict>>,
    ) -> PyResult<Call<'py>> {
        let py = args.py();
        let kwargs = kwargs.map_or_else(|| Ok(PyDict::new(py)), PyDictMethods::copy)?;
        Ok((self.0.bind(py).clone(), args.clone(), kwargs))
    }

    fn __reduce__<'py>(&self, py: Python<'py>) -> (Bound<'py, PyType>, (Py<PyAny>,)) {
        (py.get_type::<Self>(), (self.0.clone_ref(py),))
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.0)
    }
}

/// Splits a tuple from [`delayed`] into function, `args` and `kwargs`. It uses borrowed references
/// and exact type checks, because in Python's stable ABI every reference count update and subclass
/// check costs a function call.
#[inline]
pub(crate) fn split_call<'a, 'py>(call: &'a Bound<'py, PyAny>) -> Option<CallParts<'a, 'py>> {
    let call = call.cast_exact::<PyTuple>().ok().filter(|call| call.len() == 3)?;
    let args = call.get_borrowed_item(1).ok()?.cast_exact::<PyTuple>().ok()?;
    let kwargs = call.get_borrowed_item(2).ok()?.cast_exact::<PyDict>().ok()?;
    Some((call.get_borrowed_item(0).ok()?, args, kwargs))
}
