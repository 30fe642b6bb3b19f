//! Errors of the cluster as Python's exceptions.

use std::error::Error;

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
    refusal(with_causes(&error))
}

/// An error in the options of a call.
pub(crate) fn invalid(error: allhands::Error) -> PyErr {
    PyValueError::new_err(with_causes(&error))
}

fn with_causes(error: &dyn Error) -> String {
    let chain = std::iter::successors(Some(error), |error| (*error).source());
    chain.map(ToString::to_string).collect::<Vec<_>>().join(": ")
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
