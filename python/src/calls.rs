//! The three things that `Parallel` does for each call. In Python they take twice as long.

use std::time::Instant;

use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList, PyTuple, PyType};
use pyo3::{PyTraverseError, PyVisit};

use crate::execution::duration;

type Call<'py> = (Bound<'py, PyAny>, Bound<'py, PyTuple>, Bound<'py, PyDict>);
type OrNone = Option<Py<PyAny>>;

/// `delayed(f)(x)` is the call `f(x)`, for `Parallel` to make.
#[pyfunction]
pub(crate) const fn delayed(function: Py<PyAny>) -> Delayed {
    Delayed(function)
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

#[pyfunction]
pub(crate) fn take_alike<'py>(
    calls: &Bound<'py, PyAny>,
    items: &Bound<'py, PyList>,
) -> PyResult<(OrNone, OrNone)> {
    let mut first: OrNone = None;
    for call in calls.try_iter()? {
        let call = call?;
        match call.extract::<Call<'_>>() {
            Ok((function, args, kwargs))
                if args.len() == 1
                    && kwargs.is_empty()
                    && first.as_ref().is_none_or(|first| function.is(first)) =>
            {
                items.append(args.get_borrowed_item(0)?)?;
                first.get_or_insert_with(|| function.unbind());
            }
            _ if call.len().is_ok_and(|len| len == 3) => return Ok((first, Some(call.unbind()))),
            _ => {
                let kind = call.get_type().name()?;
                let text =
                    format!("Parallel takes calls like `delayed(f)(x)`, and was given `{kind}`");
                return Err(PyTypeError::new_err(text));
            }
        }
    }
    Ok((first, None))
}

#[pyfunction]
pub(crate) fn call_each<'py>(
    function: &Bound<'py, PyAny>,
    items: &Bound<'py, PyList>,
    seconds: f64,
) -> PyResult<Bound<'py, PyList>> {
    let deadline = Instant::now().checked_add(duration(seconds));
    let results = PyList::empty(items.py());
    for item in items {
        results.append(function.call1((item,))?)?;
        if deadline.is_some_and(|deadline| Instant::now() > deadline) {
            break;
        }
    }
    Ok(results)
}
