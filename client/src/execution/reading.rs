//! Reads an outcome whose value may get lost with its worker at any moment. The reader then goes on
//! with the promise's [renewal](allhands_calls::promise::renewal).

use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, Instant};

use allhands_calls::promise::Promise;
use allhands_common::failure::Cause;
use allhands_common::lineage::LOSSES_PER_READ_MAX;
use allhands_common::segment::ERROR;
use serde::de::DeserializeOwned;

use super::Execution;
use super::outcome::{RawOutcome, block_until, poll_fetched_outcome, wait_error_kind};
use crate::backend::task;
use crate::{TaskError, TaskErrorKind};

/// Whether a read commits this process to the value, so that no rerun may change it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reading {
    Final,
    /// The value is not shown to the user, or not yet.
    Tentative,
}

/// Like [`poll_fetched_outcome`], for the newest outcome of the task of `promise`.
pub(super) fn poll_latest_outcome(
    promise: &Arc<Promise>,
    reading: Reading,
    waker: &Waker,
) -> Option<Result<RawOutcome, TaskErrorKind>> {
    loop {
        let current = promise.latest();
        if current.is_renewal() && task::is_running() {
            // A task gets only the outcomes that it waits for, and its callers take this one for
            // arrived. So the wait is here. It frees the task's slot.
            let arrived =
                block_until(|| vec![current.awaited()], None, |waker| current.poll(waker));
            if let Err(error) = arrived {
                return Some(Err(wait_error_kind(error)));
            }
        }
        current.poll(waker)?;
        if current.is_outdated() && current.renew().is_some() {
            continue;
        }
        let read = poll_fetched_outcome(current, waker)?;
        let is_valid = match reading {
            Reading::Final if read.is_ok() => current.mark_read(),
            Reading::Final | Reading::Tentative => !current.is_outdated(),
        };
        if !is_valid {
            current.renew();
        }
        if Arc::ptr_eq(current, promise.latest()) {
            let has_value = read.as_ref().is_ok_and(|(tag, ..)| *tag != ERROR);
            return Some(if has_value && !is_valid { Err(lost_too_often()) } else { read });
        }
    }
}

fn lost_too_often() -> TaskErrorKind {
    let message = format!(
        "it was recomputed and lost again {LOSSES_PER_READ_MAX} times before it could be read: set \
         `replicas` to keep more copies"
    );
    TaskErrorKind::Ended(Cause::ResultLost { message })
}

/// A result that must not reach the user before it is confirmed.
#[derive(Debug)]
pub struct TentativeRead(Arc<Promise>);

impl TentativeRead {
    /// Returns `false` if the value was lost meanwhile. The result must then be read again.
    /// `is_decoded` says that the caller could make sense of it.
    pub fn confirm(&self, is_decoded: bool) -> bool {
        let is_valid = self.0.mark_read();
        if is_valid && is_decoded {
            self.0.source().mark_taken(&self.0, true);
        }
        is_valid
    }
}

/// Like [`Execution::result_timeout`], for a caller that goes on to fetch the result's arrays. If
/// those are lost, a rerun may still change the value.
///
/// # Errors
/// As for [`Execution::result_timeout`].
pub fn read_tentatively<R: DeserializeOwned>(
    execution: &Execution<R>,
    timeout: Duration,
) -> Result<(R, TentativeRead), TaskError> {
    let untyped = &execution.untyped;
    let deadline = Instant::now().checked_add(timeout);
    loop {
        let promise = Arc::clone(untyped.promise().latest());
        let read = untyped.wait_outcome_for(Reading::Tentative, deadline);
        let value =
            execution.decode_tentatively(read.ok_or_else(|| untyped.timeout_error(timeout))?)?;
        // After a renewal it is unknown which of the two promises was read.
        if Arc::ptr_eq(&promise, untyped.promise().latest()) {
            return Ok((value, TentativeRead(promise)));
        }
    }
}
