//! The three things that `Parallel` does for each call. In Python they take twice as long.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList, PyTuple, PyType};
use pyo3::{PyTraverseError, PyVisit};
use rustix::time::{ClockId, clock_gettime};

type Call<'py> = (Bound<'py, PyAny>, Bound<'py, PyTuple>, Bound<'py, PyDict>);
type OrNone = Option<Py<PyAny>>;

/// `delayed(f)(x)` is the call `f(x)`, for `Parallel` to make.
#[pyfunction]
pub(crate) fn delayed(function: &Bound<'_, PyAny>) -> PyResult<Py<Delayed>> {
    let py = function.py();
    if let Some(last) = last().as_ref().filter(|last| function.is(&last.get().0)) {
        return Ok(last.clone_ref(py));
    }
    let new = Py::new(py, Delayed(function.clone().unbind()))?;
    if TAKING.load(Ordering::Relaxed) > 0 {
        remember(Some(new.clone_ref(py)));
    }
    Ok(new)
}

/// Calls of [`take_alike`] that are under way.
static TAKING: AtomicUsize = AtomicUsize::new(0);

/// What [`delayed`] has made last: a generator asks for the same with each call. Kept only while one is read, as it holds its
/// function.
fn last() -> MutexGuard<'static, Option<Py<Delayed>>> {
    static LAST: Mutex<Option<Py<Delayed>>> = Mutex::new(None);
    LAST.lock().unwrap_or_else(PoisonError::into_inner)
}

fn remember(new: Option<Py<Delayed>>) {
    // Its end may run any code: not under the lock.
    let old = std::mem::replace(&mut *last(), new);
    drop(old);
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
    TAKING.fetch_add(1, Ordering::Relaxed);
    let taken = take(calls, items);
    TAKING.fetch_sub(1, Ordering::Relaxed);
    remember(None);
    taken
}

fn take<'py>(calls: &Bound<'py, PyAny>, items: &Bound<'py, PyList>) -> PyResult<(OrNone, OrNone)> {
    let mut first: OrNone = None;
    for call in calls.try_iter()? {
        let call = call?;
        match of_one_argument(&call) {
            Some((function, args)) if first.as_ref().is_none_or(|first| function.is(first)) => {
                items.append(args.get_borrowed_item(0)?)?;
                first.get_or_insert_with(|| function.to_owned().unbind());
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

/// `f` and `(x,)` of a call `f(x)`. In the stable ABI each count of a reference and each look at a subclass is a function call.
fn of_one_argument<'a, 'py>(
    call: &'a Bound<'py, PyAny>,
) -> Option<(Borrowed<'a, 'py, PyAny>, Borrowed<'a, 'py, PyTuple>)> {
    let call = call.cast_exact::<PyTuple>().ok().filter(|call| call.len() == 3)?;
    let args = call.get_borrowed_item(1).ok()?.cast_exact::<PyTuple>().ok()?;
    let kwargs = call.get_borrowed_item(2).ok()?.cast_exact::<PyDict>().ok()?;
    (args.len() == 1 && kwargs.is_empty()).then_some((call.get_borrowed_item(0).ok()?, args))
}

#[pyfunction]
pub(crate) fn call_each<'py>(
    function: &Bound<'py, PyAny>,
    items: &Bound<'py, PyList>,
    seconds: f64,
    coroutines: (Bound<'py, PyType>, Bound<'py, PyAny>),
) -> PyResult<Bound<'py, PyList>> {
    let (coroutine, run) = coroutines;
    let deadline = coarse_now() + seconds;
    let results = PyList::empty(items.py());
    for item in items {
        let value = function.call1((item,))?;
        results.append(if value.is_exact_instance(&coroutine) {
            run.call1((value,))?
        } else {
            value
        })?;
        if coarse_now() > deadline {
            break;
        }
    }
    Ok(results)
}

/// Seconds, to a few milliseconds: to read the exact clock takes as long as a short call.
fn coarse_now() -> f64 {
    let now = clock_gettime(ClockId::MonotonicCoarse);
    now.tv_sec as f64 + now.tv_nsec as f64 * 1e-9
}
