//! Errors of the cluster as Python's exceptions.

use allhands::interpreter::chain;
use allhands::{Cause, TaskErrorKind};
use pyo3::exceptions::PyValueError;
use pyo3::{PyErr, import_exception};

import_exception!(allhands._errors, ClusterError);
import_exception!(allhands._errors, LeaseExpiredError);
import_exception!(allhands._errors, ResultLostError);
import_exception!(allhands._errors, TaskError);
import_exception!(allhands._errors, TaskCancelledError);
import_exception!(allhands._errors, TaskCrashedError);
import_exception!(allhands._errors, TaskTimeoutError);

pub(crate) fn of_cluster(error: allhands::Error) -> PyErr {
    refusal(chain(&error))
}

/// An error in the options of a call.
pub(crate) fn invalid(error: allhands::Error) -> PyErr {
    PyValueError::new_err(chain(&error))
}

pub(crate) fn lost(cause: String) -> PyErr {
    ResultLostError::new_err(format!("cannot get the result of a task: {cause}"))
}

pub(crate) fn refusal(text: impl Into<String>) -> PyErr {
    ClusterError::new_err(text.into())
}

pub(crate) fn of_task(error: &allhands::TaskError) -> PyErr {
    let text = error.to_string();
    match error.cause() {
        Some(Cause::Cancelled { .. }) => TaskCancelledError::new_err(text),
        Some(Cause::ResultLost { .. }) => ResultLostError::new_err(text),
        Some(
            Cause::TimedOut { .. } | Cause::DeadlinePassed { .. } | Cause::QueueTimedOut { .. },
        ) => TaskTimeoutError::new_err(text),
        Some(Cause::ExecutorDied { .. }) => TaskCrashedError::new_err(text),
        Some(_) => TaskError::new_err(text),
        // A task fetches the arrays of a result while it decodes it.
        None if matches!(error.kind(), TaskErrorKind::Undecodable { .. }) => {
            ResultLostError::new_err(text)
        }
        None if allhands::interpreter::has_expired(error) => LeaseExpiredError::new_err(text),
        None => refusal(text),
    }
}
