//! Decodes an execution's outcome into a value or an error.

use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, Instant};

use allhands_calls::arrays::mapping::{self, Mapping};
use allhands_calls::arrays::task::catch_lost_blob;
use allhands_calls::language;
use allhands_calls::platform::Map;
use allhands_calls::promise::signal::Signal;
use allhands_calls::promise::{
    FetchedValue, Outcome, Promise, ResultReference, ReturnType, Settled, outer,
};
use allhands_calls::running::TaskCallError;
use allhands_common::batch_end::BatchEnd;
use allhands_common::blob::BlobRef;
use allhands_common::codec;
use allhands_common::execution::{Awaited, TASK_ID_BYTES};
use allhands_common::failure::{Cause, Failed};
use allhands_common::resident::ResidentRef;
use allhands_common::segment::{
    ARITY_MAX, DONE, ERROR, FAILED, FORWARDED, RESIDENT, STORED, Segment,
};
use bytes::Bytes;
use serde::de::DeserializeOwned;

use super::delivery;
use super::reading::{Reading, poll_latest_outcome};
use super::{Execution, UntypedExecution, type_probe};
use crate::backend::task;
use crate::error::{TaskError, TaskErrorKind, batch_end_error};
use crate::function::entry::EXECUTION_TYPE_PREFIX;
use crate::function::entry::{self, Entry};
use crate::payload::shape::{self, Shape};
use crate::payload::{Codec, DecodeFn, Decoder, decoded_result};

/// The encoded bytes of an outcome, on the heap or in a memory-mapped blob.
#[derive(Debug)]
pub(super) enum OutcomeBytes {
    InMemory(Bytes),
    Mapped(Map),
    MappedFromWorker(Arc<Mapping>),
}

impl OutcomeBytes {
    pub(super) fn bytes(&self) -> &[u8] {
        match self {
            Self::InMemory(bytes) => bytes,
            Self::Mapped(map) => map,
            Self::MappedFromWorker(mapping) => mapping.mapped_bytes(),
        }
    }
}

/// The timeout for fetching a resident value, which is held in the memory of two workers. It leaves
/// time for both direct connections to fail, and then for a fetch through the leader.
const RESIDENT_FETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// An outcome's tag, codec and bytes.
pub(super) type RawOutcome = (u16, u8, OutcomeBytes);

fn undecodable_error(message: impl std::fmt::Display) -> TaskErrorKind {
    TaskErrorKind::Undecodable { message: message.to_string() }
}

/// Returns the outcome once all its bytes are in this process, and registers `waker` otherwise.
fn poll_raw_outcome(
    promise: &Arc<Promise>,
    reading: Reading,
    waker: &Waker,
) -> Option<Result<RawOutcome, TaskErrorKind>> {
    // For a flattened handle, check the outer execution first. If it returned `Err`, no inner
    // execution exists, and the error must not be decoded as the inner result.
    if let Some(outer) = promise.flattened_parent()
        && let Settled::Outcome(Outcome { tag: FAILED, codec, bytes, .. }) = outer.poll(waker)?
    {
        return Some(Err(function_error(*codec, bytes)));
    }
    poll_latest_outcome(promise, reading, waker)
}

/// Returns the outcome of this very promise. A large value is first fetched from a worker, and is
/// then returned with the tag [`DONE`].
pub(super) fn poll_fetched_outcome(
    promise: &Arc<Promise>,
    waker: &Waker,
) -> Option<Result<RawOutcome, TaskErrorKind>> {
    let outcome = match promise.poll(waker)? {
        Settled::Outcome(outcome) => outcome,
        Settled::Ended(end) => return Some(Err(batch_end_error_kind(end))),
        Settled::NoSession => {
            let error = delivery::no_session_error(promise.cluster());
            return Some(Err(TaskErrorKind::Cluster(Arc::new(error))));
        }
    };
    let Outcome { tag, codec, bytes, .. } = outcome;
    let reference = match *tag {
        STORED => BlobRef::from_bytes(bytes).map(ResultReference::Blob),
        RESIDENT => ResidentRef::from_outcome(*tag, bytes).map(ResultReference::Resident),
        _ => return Some(Ok((*tag, *codec, OutcomeBytes::InMemory(bytes.clone())))),
    };
    let Some(reference) = reference else {
        return Some(Err(undecodable_error(
            "the record of where it is stored is invalid; this is a bug in allhands",
        )));
    };
    let value = match promise.poll_large_result(reference, waker)? {
        Ok(FetchedValue::Stored(blob, _)) => blob
            .map(0..blob.manifest().bytes())
            .map(OutcomeBytes::Mapped)
            .map_err(|error| error.to_string()),
        Ok(FetchedValue::Lent(mapping)) => Ok(OutcomeBytes::MappedFromWorker(Arc::clone(mapping))),
        Ok(FetchedValue::Bytes(bytes)) => Ok(OutcomeBytes::InMemory(bytes.clone())),
        Err(why) => Err(why.clone()),
    };
    let lost = |message| match reference {
        ResultReference::Blob(blob) => {
            undecodable_error(format!("{message} (the result has {} bytes)", blob.bytes))
        }
        ResultReference::Resident(_) => TaskErrorKind::Ended(Cause::ResultLost { message }),
    };
    Some(value.map(|value| (DONE, *codec, value)).map_err(lost))
}

/// The outcome that [`poll_raw_outcome`] is still waiting for. A task must request that outcome
/// explicitly to receive it.
pub(super) fn pending_outcome(promise: &Arc<Promise>) -> Option<Awaited> {
    let mut needed = promise.flattened_parent().into_iter().chain([promise]);
    needed.find(|promise| promise.settled().is_none()).map(|promise| promise.awaited())
}

/// Wraps an encoded `Err` that the task's function returned.
pub(super) fn function_error(codec: u8, bytes: &[u8]) -> TaskErrorKind {
    match Codec::from_byte(codec) {
        Some(codec) => TaskErrorKind::failed(Bytes::copy_from_slice(bytes), codec),
        None => undecodable_error(
            "the task returned an error in a serialization format that this release of \
             allhands does not know",
        ),
    }
}

/// The error for a task that cannot wait for another task's outcome.
pub(super) fn wait_error_kind(error: TaskCallError) -> TaskErrorKind {
    match error {
        TaskCallError::Cancelled => {
            let reason = "the task that waits for it was cancelled".into();
            TaskErrorKind::Ended(Cause::Cancelled { reason })
        }
        TaskCallError::AnotherThread
        | TaskCallError::UnknownTask
        | TaskCallError::Ended
        | TaskCallError::TooManyCalls
        | TaskCallError::NoThread => {
            TaskErrorKind::Cluster(Arc::new(delivery::in_task_error(error)))
        }
    }
}

/// The error for a task whose batch ended without its outcome.
fn batch_end_error_kind(end: &BatchEnd) -> TaskErrorKind {
    match (end, batch_end_error(end)) {
        (_, Some(error)) => TaskErrorKind::Cluster(Arc::new(error)),
        (BatchEnd::Complete { remaining_tasks_error: Some(failed) }, None) => {
            TaskErrorKind::Ended(failed.cause.clone())
        }
        (_, None) => undecodable_error(
            "the cluster reported the task as finished, but sent no result; this is a bug in \
             allhands",
        ),
    }
}

/// Blocks this thread until `poll` returns a value. Returns `None` if `deadline` passes first.
/// `open` lists the awaited outcomes.
///
/// # Errors
/// The task of this thread cannot wait, or was cancelled.
pub(super) fn block_until<T>(
    mut open: impl FnMut() -> Vec<Awaited>,
    deadline: Option<Instant>,
    mut poll: impl FnMut(&Waker) -> Option<T>,
) -> Result<Option<T>, TaskCallError> {
    Signal::with_current(|signal, waker| {
        loop {
            if let Some(value) = poll(waker) {
                return Ok(Some(value));
            }
            if !task::park(signal, &mut open, deadline)? {
                return Ok(poll(waker));
            }
        }
    })
}

/// Lists the outcomes to wait for: one for each execution that has not ended.
pub(super) fn pending_outcomes<R>(executions: &[Execution<R>]) -> Vec<Awaited> {
    let open =
        executions.iter().filter(|execution| execution.untyped.promise().settled().is_none());
    open.map(|execution| execution.untyped.promise().awaited()).collect()
}

/// Whether two type names certainly denote different types. Only names from the standard library
/// prove this, because a program may read another program's result into an equivalent type with
/// another name.
fn types_certainly_differ(one: &str, other: &str) -> bool {
    let is_std = |name: &str| {
        let mut paths = name.split(|c: char| !(c.is_alphanumeric() || c == '_' || c == ':'));
        paths.all(|path| {
            let root = path.split_once("::").map(|(root, _)| root);
            root.is_none_or(|root| ["alloc", "core", "std"].contains(&root))
        })
    };
    one != other && is_std(one) && is_std(other)
}

/// Describes how a function's return type differs from the `expected` type. Returns `None` unless
/// the types certainly differ.
fn type_mismatch(
    ReturnType { name, shape_hash }: &ReturnType,
    expected: &ExpectedType,
) -> Option<String> {
    let wanted = expected.name;
    if types_certainly_differ(name, wanted) {
        return Some(format!("the task returns `{name}`, but its result is read as `{wanted}`"));
    }
    // If the function returns an execution, the outcome is that of the inner execution, so the
    // function's return type says nothing about it.
    let is_known = *shape_hash != 0 && !name.contains(EXECUTION_TYPE_PREFIX);
    (is_known && (expected.shape)().digest.to_u64() != *shape_hash).then(|| {
        format!(
            "the task returns `{name}`, but its result is read as `{wanted}`, which has a \
             different structure: the two types differ in names, fields or variants"
        )
    })
}

/// The type that an outcome is read as.
struct ExpectedType {
    name: &'static str,
    shape: fn() -> Shape,
    is_result: fn() -> bool,
}

impl ExpectedType {
    fn of<R: DeserializeOwned>() -> Self {
        let name = std::any::type_name::<R>();
        Self { name, shape: shape::of::<R>, is_result: type_probe::is_result::<R> }
    }
}

impl<R: DeserializeOwned> Execution<R> {
    /// The result, if it has arrived. Otherwise registers `waker`.
    pub(super) fn poll_result(&self, waker: &Waker) -> Option<Result<R, TaskError>> {
        self.untyped.poll_outcome(Reading::Final, waker).map(|read| self.decode_outcome(read))
    }

    /// Decodes a raw outcome into the function's result, or into the task's error.
    pub(super) fn decode_outcome(
        &self,
        read: Result<RawOutcome, TaskErrorKind>,
    ) -> Result<R, TaskError> {
        let promise = self.untyped.promise();
        self.decode_tentatively(read).inspect(|_| promise.source().mark_taken(promise, true))
    }

    /// Like [`decode_outcome`](Self::decode_outcome), for a value that the user has not got yet.
    pub(super) fn decode_tentatively(
        &self,
        read: Result<RawOutcome, TaskErrorKind>,
    ) -> Result<R, TaskError> {
        let expected = ExpectedType::of::<R>();
        let (read, value) = Decoder::new()
            .with_decode_callback(|decode| self.untyped.decode_outcome(read, &expected, decode));
        decoded_result(read, value)
    }
}

impl UntypedExecution {
    /// Returns the outcome with all its bytes, or registers `waker`.
    fn poll_outcome(
        &self,
        reading: Reading,
        waker: &Waker,
    ) -> Option<Result<RawOutcome, TaskErrorKind>> {
        let promise = self.promise();
        match poll_raw_outcome(promise, reading, waker)? {
            Ok(read)
                if Arc::ptr_eq(promise, &self.original_promise) && self.repeat_if_stale(&read) =>
            {
                poll_raw_outcome(self.promise(), reading, waker)
            }
            read => Some(read),
        }
    }

    /// Waits for the outcome, and gives its value to `decode`.
    pub(crate) fn wait_and_decode(&self, decode: DecodeFn<'_>) -> Result<(), TaskError> {
        let read = self.wait_outcome(None).ok_or_else(|| self.timeout_error(Duration::MAX))?;
        self.decode_outcome(read, &ExpectedType::of::<()>(), decode)
    }

    /// Waits for the outcome. Returns `None` if `deadline` passes first.
    pub(super) fn wait_outcome(
        &self,
        deadline: Option<Instant>,
    ) -> Option<Result<RawOutcome, TaskErrorKind>> {
        self.wait_outcome_for(Reading::Final, deadline)
    }

    pub(super) fn wait_outcome_for(
        &self,
        reading: Reading,
        deadline: Option<Instant>,
    ) -> Option<Result<RawOutcome, TaskErrorKind>> {
        self.wait_outcome_until(reading, deadline).or_else(|| self.wait_resident_value(reading))
    }

    /// If the execution has ended but its value is still in the memory of workers (resident), waits
    /// briefly for the fetch. Programs expect such a medium-sized result to be readable as soon as
    /// the execution is done.
    pub(super) fn wait_resident_value(
        &self,
        reading: Reading,
    ) -> Option<Result<RawOutcome, TaskErrorKind>> {
        self.promise().latest().resident_location().and_then(|_| {
            self.wait_outcome_until(reading, Some(Instant::now() + RESIDENT_FETCH_TIMEOUT))
        })
    }

    fn wait_outcome_until(
        &self,
        reading: Reading,
        deadline: Option<Instant>,
    ) -> Option<Result<RawOutcome, TaskErrorKind>> {
        let open = || pending_outcome(self.promise()).into_iter().collect();
        let read = block_until(open, deadline, |waker| self.poll_outcome(reading, waker));
        read.unwrap_or_else(|error| Some(Err(wait_error_kind(error))))
    }

    /// Waits until the execution has ended in any way. Returns `false` if `deadline` passes first,
    /// or the task cannot wait.
    pub(super) fn wait_end(&self, deadline: Option<Instant>) -> bool {
        let ended = |waker: &Waker| self.promise().poll(waker).map(|_| ());
        let ended = block_until(
            || {
                self.promise()
                    .settled()
                    .is_none()
                    .then(|| self.promise().awaited())
                    .into_iter()
                    .collect()
            },
            deadline,
            ended,
        );
        ended.is_ok_and(|ended| ended.is_some())
    }

    /// Gives the value of an outcome to `decode`.
    fn decode_outcome(
        &self,
        read: Result<RawOutcome, TaskErrorKind>,
        expected: &ExpectedType,
        decode: DecodeFn<'_>,
    ) -> Result<(), TaskError> {
        let (tag, codec, value) = read.map_err(|kind| self.task_error(kind))?;
        if tag == FAILED {
            self.excuse_failure();
        }

        // This handle resolves through a chain of returned executions, and a task in the middle of
        // the chain may have returned `Err`.
        if tag == FAILED && self.promise().awaited().follow && !(expected.is_result)() {
            return Err(self.task_error(function_error(codec, value.bytes())));
        }
        let bytes = match tag {
            DONE | FAILED => Some(value.bytes()),
            FORWARDED => value.bytes().get(TASK_ID_BYTES..),
            _ => return Err(self.decode_failure(tag, value.bytes())),
        };
        let returned = self.promise().foreign_return_type().filter(|_| tag == DONE);
        if let Some(message) = returned.and_then(|returned| type_mismatch(returned, expected)) {
            let message = language::rust_or_python(&message, "the task is not a Python function");
            return Err(self.task_error(undecodable_error(message)));
        }
        let read = match (bytes, Codec::from_byte(codec)) {
            (Some(bytes), Some(codec)) => {
                let promise = self.promise().latest();
                let decode_value =
                    || mapping::with_preferred(promise.arrays(), || decode(codec, bytes));
                let (decoded, has_lost_array) =
                    catch_lost_blob(|| outer::within(self.promise(), decode_value));
                // A task maps a value's arrays while it decodes the value.
                if has_lost_array
                    && task::is_running()
                    && promise.renew().is_some()
                    && let Some(read) = self.wait_outcome(None)
                {
                    return self.decode_outcome(read, expected, decode);
                }
                decoded.map_err(|error| self.decode_error_message(expected.name, &error))
            }
            _ => Err("it is damaged, or comes from another release of allhands".into()),
        };
        read.map_err(|message| self.task_error(undecodable_error(message)))
    }

    /// The message for a result that does not decode as the type `wanted`. The message names the
    /// function's return type, if that is known.
    fn decode_error_message(&self, wanted: &str, error: &dyn std::fmt::Display) -> String {
        if language::is_python() {
            return error.to_string();
        }
        match self.promise().return_type_name() {
            Some(returns) if returns != wanted => {
                format!(
                    "the task returns `{returns}`, but its result is read as `{wanted}`: {error}"
                )
            }
            Some(_) => error.to_string(),
            None => {
                format!(
                    "{error} (check that the task returns `{wanted}`, the type that its result is \
                     read as)"
                )
            }
        }
    }

    /// The error for an outcome without a value.
    pub(super) fn decode_failure(&self, tag: u16, bytes: &[u8]) -> TaskError {
        match tag {
            ERROR => match codec::decode::<Failed>(bytes) {
                Ok(Failed { cause, worker, attempt, tries }) => {
                    let name = self
                        .keep_alive
                        .cluster()
                        .zip(worker)
                        .and_then(|(cluster, worker)| cluster.link().worker_name(worker));
                    let stack = match self.promise().settled() {
                        Some(Settled::Outcome(outcome)) => outcome.error_text.clone(),
                        _ => None,
                    };
                    let error = self.task_error(TaskErrorKind::Ended(cause));
                    error
                        .with_attempt(worker, attempt, tries)
                        .with_worker_name(name)
                        .with_stack(stack)
                }
                Err(error) => self.task_error(undecodable_error(error)),
            },
            _ => self.task_error(undecodable_error(
                "its format is unknown, so it probably comes from a newer release of \
                 allhands",
            )),
        }
    }

    /// The error for a wait that timed out.
    pub(super) fn timeout_error(&self, waited: Duration) -> TaskError {
        self.task_error(TaskErrorKind::Overdue { waited })
    }

    pub(super) fn task_error(&self, kind: TaskErrorKind) -> TaskError {
        if self.promise().settled().is_some() {
            self.excuse_failure();
            self.promise().source().mark_taken(self.promise(), false);
        }
        // The `Err` of a task that was to return an execution comes from its own promise.
        let outer = self.promise().flattened_parent().and_then(|outer| outer.settled());
        if outer.is_some_and(Settled::is_error) {
            self.excuse_failure();
        }
        if let TaskErrorKind::Ended(Cause::DependencyFailed { root, .. }) = kind {
            self.promise().source().excuse_failure(root);
        }

        let label = entry::for_promise(self.promise()).map(Entry::label).unwrap_or_default();
        let arguments = self.arguments_text().unwrap_or_default();
        TaskError::new(0, label, arguments, kind).with_execution(self.promise().awaited().task)
    }

    /// The arguments of a failed task, as text.
    fn arguments_text(&self) -> Option<String> {
        let Some(Settled::Outcome(Outcome { arguments: Some((segment, row)), .. })) =
            self.promise().settled()
        else {
            return None;
        };
        let segment = Segment::parse(segment.clone()).ok()?;
        let codec = Codec::from_byte(segment.codec())?;
        let mut strings = [&[][..]; ARITY_MAX];
        let (tag, arity) = segment.row(*row, &mut strings)?;
        let (_, stand_ins) = allhands_common::segment::split_argument_tag(tag);
        Some(entry::for_promise(self.promise())?.arguments_text(
            codec,
            &strings[..arity],
            stand_ins,
        ))
    }
}

#[cfg(test)]
mod tests {
    use allhands_common::id::{BatchId, ClusterId, TaskId};
    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::payload::encode;
    use allhands_calls::promise::PromiseParams;

    mod before {
        #[derive(serde::Serialize, serde::Deserialize)]
        pub(super) struct Point {
            pub(super) x: u64,
            pub(super) y: u64,
        }
    }

    /// The same struct as `before::Point`, but with its fields in the other order.
    #[derive(Debug, Serialize, Deserialize)]
    struct Point {
        y: u64,
        x: u64,
    }

    #[test]
    fn error_for_a_mismatched_result_type_names_both_types() {
        let name = std::any::type_name::<before::Point>();
        let shape_hash = shape::of::<before::Point>().digest.to_u64();
        let task = TaskId { batch: BatchId([7; 16]), index: 0 };
        let promise = Promise::new(PromiseParams {
            awaited: Awaited { task, follow: true },
            cluster: ClusterId([1; 16]),
            source: delivery::sessionless_source(),
            function: None,
            return_type: Some(ReturnType { name: name.into(), shape_hash }),
            parent: None,
            flattens_parent_result: false,
            is_ref_counted: false,
            is_outcome_expected: true,
        });
        let mut bytes = Vec::new();
        encode(Codec::Bincode, &before::Point { x: 1, y: 2 }, &mut bytes).unwrap();
        let tag = DONE;
        let codec = Codec::Bincode.byte();
        let bytes = bytes.into();
        let arrays = Arc::default();
        promise.settle(Settled::Outcome(Outcome {
            tag,
            codec,
            bytes,
            arguments: None,
            arrays,
            error_text: None,
        }));
        let same =
            Execution::<before::Point>::from_untyped(UntypedExecution::from_promise(&promise))
                .result()
                .unwrap();
        assert_eq!((same.x, same.y), (1, 2));
        let error = Execution::<Point>::from_untyped(UntypedExecution::from_promise(&promise))
            .result()
            .unwrap_err()
            .to_string();
        let both = format!(
            "the task returns `{name}`, but its result is read as `{}`",
            std::any::type_name::<Point>()
        );
        assert!(error.contains(&both) && error.contains("different structure"), "{error}");
    }

    #[test]
    fn result_type_check_accepts_different_names_if_either_type_is_user_defined() {
        let vec = "alloc::vec::Vec<u64>";
        assert!(
            types_certainly_differ("u64", "f64")
                && types_certainly_differ(vec, "alloc::vec::Vec<(u32, i8)>")
        );
        assert!(!types_certainly_differ(vec, vec));
        assert!(
            !types_certainly_differ("theirs::Point", "ours::Point"),
            "types that differ only in their module path should not count as different"
        );
        assert!(
            !types_certainly_differ("u64", "ours::Number")
                && !types_certainly_differ("alloc::vec::Vec<theirs::P>", vec)
        );
    }
}
