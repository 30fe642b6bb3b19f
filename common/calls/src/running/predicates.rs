//! Runs the user's predicates on a finished task: whether to retry a failure, and whether a result
//! is final. They run right after the task, and the cluster learns only their verdict.

use allhands_common::failure::Cause;

use super::panics;
use super::program::{CallFn, CallStatus, Codec};

/// First argument of a retry predicate if the function returned `Err`. The second is the whole
/// `Result`.
pub const RETURNED_ERROR: &[u8] = b"returned";
/// First argument of a retry predicate if the function panicked. The second is the panic's message.
pub const PANICKED: &[u8] = b"panicked";

/// Whether `predicate` declines to retry a failed task. A predicate that panics declines.
#[cold]
pub fn declines_retry(
    predicate: CallFn,
    codec: Codec,
    result: &Result<CallStatus, Cause>,
    out: &[u8],
) -> bool {
    let strings = match result {
        Ok(CallStatus::Failed) => [RETURNED_ERROR, out],
        Err(Cause::Panicked { message, .. }) => [PANICKED, message.as_bytes()],
        _ => return false,
    };
    let verdict = panics::catch(|| predicate(codec, &strings, &mut Vec::new()));
    !matches!(verdict, Ok(CallStatus::Done))
}

/// Passes the result in `out`, if there is one, through `recurs`, which returns the task's value or
/// asks for another run.
///
/// # Errors
/// A user's `Deserialize` panicked.
pub fn apply_recurrence(
    recurs: CallFn,
    codec: Codec,
    status: CallStatus,
    out: &mut Vec<u8>,
) -> Result<CallStatus, Cause> {
    match status {
        CallStatus::Done | CallStatus::Failed | CallStatus::Forwarded(_) => {
            let result = std::mem::take(out);
            panics::catch(|| recurs(codec, &[&result], out))
        }
        CallStatus::Stored
        | CallStatus::Again
        | CallStatus::BadArgument { .. }
        | CallStatus::BadResult { .. }
        | CallStatus::Refused { .. } => Ok(status),
    }
}
