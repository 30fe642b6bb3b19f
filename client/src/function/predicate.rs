//! Predicates on a task's outcome: whether a failure is retried ([`RetryWhen`]), and whether a
//! recurrent task has finished ([`Recurs`]).
//!
//! The predicates run in the executor right after the task, because only there are the types known.
//! The cluster sees only the verdict. An executor finds a predicate by name, as it finds a task's
//! function.

use std::fmt::Display;
use std::hash::{Hash, Hasher};
use std::ptr;

use allhands_calls::running::predicates::{PANICKED, RETURNED_ERROR};
use allhands_common::function::FunctionName;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::NotInExecutable;
use crate::function::NoCapture;
use crate::function::entry::{CallStatus, Entry, write_result};
use crate::payload::{Codec, decode};

/// A predicate that decides whether a failed task is retried. See
/// [`retry_when`](crate::Delayed::retry_when).
///
/// * A `fn(&E) -> bool` gets the error of a task that returns `Result<_, E>`. It cannot judge a
///   panic, so panics are not retried.
/// * A `fn(&str) -> bool` gets the error's text or the panic's message. `E` must be `Display`.
///
/// `K` selects the form, and is inferred. Timeouts are retried without asking the predicate.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a retry predicate for a task that returns `{R}`",
    label = "not a predicate on the task's error type",
    note = "for a task that returns `Result<T, E>`, pass a `fn(&E) -> bool`, or a `fn(&str) -> \
         bool` if `E` is `Display`; a closure must capture nothing and annotate its parameter's \
         type"
)]
pub trait RetryWhen<R, K>: NoCapture {
    /// Whether to retry. `None` if the failure cannot be decoded.
    #[doc(hidden)]
    fn judge(&self, codec: Codec, failure: EncodedFailure<'_>) -> Option<bool>;
}

/// A task's failure, still encoded.
#[doc(hidden)]
#[derive(Debug, Clone, Copy)]
pub enum EncodedFailure<'a> {
    /// The encoded `Result` that the function returned, which is an `Err`.
    Returned(&'a [u8]),
    /// A panic's message.
    Panicked(&'a [u8]),
}

/// Marks a predicate on the error itself.
#[derive(Debug)]
pub enum ByError {}

/// Marks a predicate on the error's text.
#[derive(Debug)]
pub enum ByText {}

#[diagnostic::do_not_recommend]
impl<F, T, E> RetryWhen<Result<T, E>, ByError> for F
where
    F: Fn(&E) -> bool + NoCapture,
    Result<T, E>: DeserializeOwned,
{
    fn judge(&self, codec: Codec, failure: EncodedFailure<'_>) -> Option<bool> {
        let EncodedFailure::Returned(bytes) = failure else { return Some(false) };
        let error = decode::<Result<T, E>>(codec, bytes).ok()?.err()?;
        Some(self(&error))
    }
}

#[diagnostic::do_not_recommend]
impl<F, T, E> RetryWhen<Result<T, E>, ByText> for F
where
    F: Fn(&str) -> bool + NoCapture,
    E: Display,
    Result<T, E>: DeserializeOwned,
{
    fn judge(&self, codec: Codec, failure: EncodedFailure<'_>) -> Option<bool> {
        match failure {
            EncodedFailure::Returned(bytes) => {
                let error = decode::<Result<T, E>>(codec, bytes).ok()?.err()?;
                Some(self(&error.to_string()))
            }
            EncodedFailure::Panicked(message) => Some(self(&String::from_utf8_lossy(message))),
        }
    }
}

/// The return type of a recurrent task: `Option<T>` or `Result<Option<T>, E>`. `None` means "not
/// yet". An `Err` is handled as in any other task.
#[diagnostic::on_unimplemented(
    message = "a recurrent task cannot return `{Self}`",
    label = "neither an `Option` nor a `Result` of one",
    note = "a recurrent task is run again for as long as it returns `None`: return `Option<T>` or \
         `Result<Option<T>, E>`"
)]
pub trait Recurs: Serialize + DeserializeOwned + 'static {
    /// The call's result: `T`, or `Result<T, E>`.
    type Value: Serialize + DeserializeOwned + 'static;

    /// Returns the call's final result, or `None` if the task must run again.
    #[doc(hidden)]
    fn value(self) -> Option<Self::Value>;
}

#[diagnostic::do_not_recommend]
impl<T: Serialize + DeserializeOwned + 'static> Recurs for Option<T> {
    type Value = T;

    fn value(self) -> Self {
        self
    }
}

#[diagnostic::do_not_recommend]
impl<T, E> Recurs for Result<Option<T>, E>
where
    T: Serialize + DeserializeOwned + 'static,
    E: Serialize + DeserializeOwned + 'static,
{
    type Value = Result<T, E>;

    fn value(self) -> Option<Result<T, E>> {
        self.transpose()
    }
}

/// Parses the byte strings that the executor passes to a predicate.
pub(crate) fn parse_failure<'a>(strings: &[&'a [u8]]) -> Option<EncodedFailure<'a>> {
    match strings {
        [first, bytes] if *first == RETURNED_ERROR => Some(EncodedFailure::Returned(bytes)),
        [first, message] if *first == PANICKED => Some(EncodedFailure::Panicked(message)),
        _ => None,
    }
}

/// Decodes the result of one round of a recurrent task. Encodes the final value into `out`, or
/// returns `Again` if there is none yet.
pub(crate) fn unwrap_recurrent_result<R: Recurs>(
    codec: Codec,
    strings: &[&[u8]],
    out: &mut Vec<u8>,
) -> CallStatus {
    let bad = |message: String| CallStatus::BadResult { message };
    let [result] = strings else {
        return bad(
            "one run of this recurrent task did not produce exactly one result; this is a bug in \
             allhands"
                .into(),
        );
    };
    let value = match decode::<R>(codec, result) {
        Ok(result) => result.value(),
        Err(error) => return bad(error.to_string()),
    };
    value.map_or(CallStatus::Again, |value| write_result(None, codec, &value, out))
}

/// The record of a retry predicate, or of the function that unwraps a recurrent task's result.
#[doc(hidden)]
#[derive(Debug, Clone, Copy)]
pub struct Predicate(pub(crate) &'static Entry);

impl Predicate {
    /// The name by which other processes find the function.
    pub(crate) fn name(self) -> Result<FunctionName, NotInExecutable> {
        self.0.name()
    }
}

impl PartialEq for Predicate {
    fn eq(&self, other: &Self) -> bool {
        ptr::eq(self.0, other.0)
    }
}

impl Eq for Predicate {}

impl Hash for Predicate {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (&raw const *self.0).addr().hash(state);
    }
}
