//! Lets a job's reported task total include the calls that the program has not submitted yet.

use allhands::interpreter;
use allhands_os::sync::Mutex;
use pyo3::prelude::*;

use crate::fork::ProcessLocal;

/// A count of tasks that the program plans to submit. It is added to the job's total until this
/// object is dropped.
#[pyclass(frozen, module = "allhands._native")]
pub(crate) struct Plan(ProcessLocal<Mutex<Option<interpreter::Plan>>>);

#[pymethods]
impl Plan {
    /// Creates a plan in the current session. Without a session, as in a task, the plan does
    /// nothing.
    #[new]
    fn new(py: Python<'_>) -> Self {
        Self(ProcessLocal::new(Mutex::new(py.detach(interpreter::plan))))
    }

    fn set(&self, total: Option<u64>) {
        if let Ok(plan) = self.0.get()
            && let Some(plan) = &mut *plan.lock()
        {
            plan.set(total);
        }
    }
}

impl Drop for Plan {
    fn drop(&mut self) {
        self.set(Some(0));
    }
}
