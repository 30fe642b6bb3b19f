//! Converts the cluster's errors to Python exceptions.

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

pub(crate) fn from_cluster_error(error: allhands::Error) -> PyErr {
    cluster_error(chain(&error))
}

/// An error in the options of a call.
pub(crate) fn invalid_options(error: allhands::Error) -> PyErr {
    PyValueError::new_err(chain(&error))
}

pub(crate) fn result_lost(cause: String) -> PyErr {
    ResultLostError::new_err(format!("cannot get the result of a task: {cause}"))
}

pub(crate) fn cluster_error(text: impl Into<String>) -> PyErr {
    ClusterError::new_err(text.into())
}

pub(crate) fn from_task_error(error: &allhands::TaskError) -> PyErr {
    let text = error.to_string();
    match error.cause() {
        Some(Cause::Cancelled { .. }) => TaskCancelledError::new_err(text),
        Some(Cause::ResultLost { .. }) => ResultLostError::new_err(text),
        Some(
            Cause::TimedOut { .. } | Cause::DeadlinePassed { .. } | Cause::QueueTimedOut { .. },
        ) => TaskTimeoutError::new_err(text),
        Some(Cause::ExecutorDied { .. }) => TaskCrashedError::new_err(text),
        Some(_) => TaskError::new_err(text),
        // Decoding a result in a task fetches its arrays, so a decoding error counts as a lost
        // result.
        None if matches!(error.kind(), TaskErrorKind::Undecodable { .. }) => {
            ResultLostError::new_err(text)
        }
        None if allhands::interpreter::has_expired(error) => LeaseExpiredError::new_err(text),
        None => cluster_error(text),
    }
}
