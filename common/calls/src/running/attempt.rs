//! One try of a call in the program's own process, and what follows it. On a cluster, the leader
//! decides the latter.

use std::sync::Arc;
use std::time::Duration;

use allhands_common::failure::Cause;
use allhands_common::function::FunctionName;
use allhands_common::policy::Policy;

use super::program::{CallFn, CallStatus, Codec};
use super::{panics, predicates};
use crate::arrays::mapping::Mapping;
use crate::arrays::{handles, task};
use crate::promise::referenced::{self, ReferencedExecution};

/// The user's functions that a policy names.
#[derive(Debug, Clone, Copy)]
pub struct Predicates {
    retry_when: Option<CallFn>,
    repeat_until: Option<CallFn>,
}

impl Predicates {
    pub fn of(policy: &Policy, find: impl Fn(FunctionName) -> Option<CallFn>) -> Self {
        Self {
            retry_when: policy.retry_when.and_then(&find),
            repeat_until: policy.repeat_until.and_then(&find),
        }
    }
}

/// The result of the last try. Its buffers serve the next one.
#[derive(Debug, Default)]
pub struct Output {
    pub bytes: Vec<u8>,
    /// The arrays and the executions in the result. Nobody else may have a handle on them.
    pub arrays: Vec<Arc<Mapping>>,
    pub executions: Vec<ReferencedExecution>,
}

/// Runs `function` once. `blob_arguments` are the mappings that some of the `arguments` lie in.
///
/// # Errors
/// The function has panicked, or an array was unavailable.
#[inline]
pub fn run(
    (function, predicates): (CallFn, Predicates),
    (codec, arguments): (Codec, &[&[u8]]),
    blob_arguments: Vec<Arc<Mapping>>,
    output: &mut Output,
) -> Result<CallStatus, Cause> {
    output.bytes.clear();
    drop(handles::take());

    let call = || panics::catch(|| function(codec, arguments, &mut output.bytes));
    let is_refused = |status: &_| matches!(status, Ok(CallStatus::BadArgument { .. }));
    let (status, executions) =
        referenced::collect_executions(|| task::run(blob_arguments, call, is_refused));
    output.executions = executions;
    output.arrays.clear();
    output.arrays.extend(handles::take().into_iter().map(|array| array.mapping));

    match predicates.repeat_until {
        Some(recurs) => predicates::apply_recurrence(recurs, codec, status??, &mut output.bytes),
        None => status?,
    }
}

/// How a call goes on after a try.
#[derive(Debug)]
pub enum Verdict {
    /// It is tried again after this pause.
    Repeat(Duration),
    /// Its output is a value. `is_err` says that the function has returned an `Err`.
    Value {
        is_err: bool,
    },
    Failed(Cause),
}

/// Judges a try that has ended with `status` and has written `output`. Keeps count of the call's
/// `failures` in a row.
pub fn judge(
    (policy, predicates): (&Policy, Predicates),
    status: Result<CallStatus, Cause>,
    (codec, output): (Codec, &[u8]),
    failures: &mut u32,
) -> Verdict {
    let is_users_failure = match &status {
        Ok(status) => *status == CallStatus::Failed,
        Err(cause) => cause.is_users(),
    };
    let is_declined = |when| predicates::declines_retry(when, codec, &status, output);
    if is_users_failure
        && policy.idempotent
        && *failures < policy.retries
        && !predicates.retry_when.is_some_and(is_declined)
    {
        *failures += 1;
        return Verdict::Repeat(Duration::from_millis(policy.backoff.after(*failures)));
    }

    match status {
        Ok(CallStatus::Again) => {
            *failures = 0;
            Verdict::Repeat(Duration::from_millis(policy.round_wait_ms()))
        }
        Ok(CallStatus::Done | CallStatus::Forwarded(_)) => Verdict::Value { is_err: false },
        Ok(CallStatus::Failed) => Verdict::Value { is_err: true },
        Ok(CallStatus::Stored) => unreachable!("only an executor stores a result"),
        Ok(CallStatus::BadArgument { position, message }) => {
            Verdict::Failed(Cause::BadArgument { position, message })
        }
        Ok(CallStatus::BadResult { message }) => Verdict::Failed(Cause::BadResult { message }),
        Ok(CallStatus::Refused { message }) => Verdict::Failed(Cause::Program { message }),
        Err(cause) => Verdict::Failed(cause),
    }
}
