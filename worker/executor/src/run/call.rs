//! Runs one task: reads its arguments, calls its function, and builds its outcome.

use std::time::{Duration, Instant};

use allhands_calls::arrays::blob_socket;
use allhands_calls::arrays::handles;
use allhands_calls::arrays::mapping::Mapping;
use allhands_calls::arrays::task;
use allhands_calls::outputs::doubts::Doubts;
use allhands_calls::promise::referenced::{self, ReferencedExecution};
use allhands_calls::questions;
use allhands_common::blob::{BlobRef, Content};
use allhands_common::codec::{self, EncodeError};
use allhands_common::execution::DependencyKind;
use allhands_common::failure::{Cause, Failed};
use allhands_common::id::{AttemptId, TaskId, WorkerId};
use allhands_common::limit::SEGMENT_BYTES_MAX;
use allhands_common::outputs::{append_doubts, append_provenance};
use allhands_common::reads::Reads;
use allhands_common::result_refs::{RESULT_REFS_MAX, ResultRefs};
use allhands_common::segment::{
    ARITY_MAX, DONE, ERROR, ERROR_NO_RETRY, FAILED, FAILED_NO_RETRY, FORWARDED, RUN_AGAIN, STORED,
    Segment, split_argument_tag,
};
use allhands_common::wire::executor::{BatchData, StartedTaskRef};

use super::stand_ins::{InputOutcomes, ResolvedArguments};
use super::tasks;
use crate::full_disk::{self, DiskWatch};
use crate::program::{self, CallFn, CallStatus, Callable, Codec, FutureConstructor};
use crate::workspace::OutcomeFiles;
use crate::{last_error, panics, predicates};

/// The largest encoded result, in bytes, that can go through the replicated log: one task's outcome
/// must fit in one log entry.
const RESULT_BYTES_MAX: usize = SEGMENT_BYTES_MAX - 1024;

/// A result larger than this is stored with the worker as a blob, if the worker accepts it.
const INLINE_RESULT_BYTES_MAX: usize = 1 << 20;

/// How long a result waits for space in its worker's store.
const STORE_SPACE_TIMEOUT: Duration = Duration::from_secs(1);
const STORE_SPACE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The most memory that the result buffer keeps between tasks, in bytes.
const BUFFER_BYTES_MAX: usize = 1 << 20;

/// The functions of a batch, found in this program.
pub(super) struct Functions {
    entry_points: Vec<Result<CallFn, Cause>>,
    /// Each function with its display name.
    callables: Vec<Option<(&'static dyn Callable, String)>>,
    /// Constructors of the futures that may move between threads. Empty if no function has one.
    future_constructors: Vec<Option<FutureConstructor>>,
    /// The predicate that decides which failures are retried.
    retry_predicate: Option<Result<CallFn, Cause>>,
    /// The function that decides whether a result is final or the task runs again.
    repeat_condition: Option<Result<CallFn, Cause>>,
}

impl Functions {
    pub(super) fn first_label(&self) -> &str {
        self.callables.first().and_then(Option::as_ref).map_or("", |(_, label)| label)
    }

    pub(super) fn find(common: &BatchData) -> Self {
        let find = |name, label: &str| {
            program::find(name).map_err(|why| Cause::Program {
                message: format!("cannot find the code of {label}: {why}"),
            })
        };
        let find_call = |name, label| find(name, label).map(Callable::entry_point);
        let found = common.functions.iter().map(|function| find(function.name, &function.label));
        let found: Vec<_> = found.collect();
        let begin: Vec<_> =
            found.iter().map(|found| found.as_ref().ok()?.future_constructor()).collect();
        let any_begins = begin.iter().any(Option::is_some);
        Self {
            callables: (found.iter().zip(&common.functions))
                .map(|(found, function)| Some((*found.as_ref().ok()?, function.label.clone())))
                .collect(),
            entry_points: found.into_iter().map(|found| found.map(Callable::entry_point)).collect(),
            future_constructors: if any_begins { begin } else { Vec::new() },
            retry_predicate: common.retry_when.map(|name| find_call(name, "the retry predicate")),
            repeat_condition: common
                .recurs
                .map(|name| find_call(name, "the recurrent task's repeat condition")),
        }
    }

    fn get(&self, function: u8) -> Result<CallFn, Cause> {
        self.entry_points.get(usize::from(function)).cloned().unwrap_or_else(|| {
            let message = format!(
                "the task calls function number {function}, which was not sent with it; this is a \
                 bug in allhands"
            );
            Err(Cause::Program { message })
        })
    }

    /// Formats the `row`-th call of `segment` for display. Returns `None` if its arguments exceed
    /// `bytes_max`.
    pub(super) fn format_call(
        &self,
        segment: &Segment,
        row: u32,
        bytes_max: usize,
    ) -> Option<String> {
        let mut strings = [&[][..]; ARITY_MAX];
        let (tag, arity) = segment.row(row, &mut strings)?;
        let (function, stand_ins) = split_argument_tag(tag);
        let (callable, label) = self.callables.get(usize::from(function))?.as_ref()?;
        let codec = Codec::from_byte(segment.codec())?;
        let bytes: usize = strings.iter().map(|string| string.len()).sum();
        let text = || {
            panics::catch(|| callable.format_arguments(codec, &strings[..arity], stand_ins)).ok()
        };
        Some(format!("{label}{}", (bytes <= bytes_max).then(text)??))
    }

    /// The strings in the `arguments` of a task with this `tag`, which may be names of files.
    pub(super) fn argument_texts(&self, tag: u16, codec: u8, arguments: &[&[u8]]) -> Vec<Vec<u8>> {
        let (function, stand_ins) = split_argument_tag(tag);
        let callable = self.callables.get(usize::from(function)).and_then(Option::as_ref);
        let Some(((callable, _), codec)) = callable.zip(Codec::from_byte(codec)) else {
            return Vec::new();
        };

        let mut texts = Vec::new();
        for (position, argument) in arguments.iter().enumerate() {
            if u16::from(stand_ins) & 1 << position == 0 {
                callable.collect_texts(codec, argument, &mut texts);
            }
        }
        texts
    }

    /// Applies the batch's repeat condition, if it has one, to a task's result.
    #[inline]
    pub(super) fn apply_recurrence(
        &self,
        codec: Codec,
        status: CallStatus,
        out: &mut Vec<u8>,
    ) -> Result<CallStatus, Cause> {
        match &self.repeat_condition {
            None => Ok(status),
            Some(recurs) => predicates::apply_recurrence(recurs.clone()?, codec, status, out),
        }
    }

    /// Whether the batch's predicate declines to retry a task that ended with `result`.
    #[inline]
    fn declines_retry(&self, codec: u8, result: &Result<CallStatus, Cause>, out: &[u8]) -> bool {
        match (&self.retry_predicate, Codec::from_byte(codec)) {
            (Some(Ok(when)), Some(codec)) => predicates::declines_retry(*when, codec, result, out),
            _ => false,
        }
    }
}

/// The worker and attempt that run a task, for reporting failures.
#[derive(Debug, Clone, Copy)]
pub(super) struct AttemptIdentity {
    pub(super) worker: WorkerId,
    pub(super) attempt: AttemptId,
}

/// How a task ended: the tag of its outcome, and the executions that its result refers to.
pub(super) struct Completion {
    pub(super) tag: u16,
    pub(super) executions: Vec<(TaskId, DependencyKind)>,
}

/// Runs the `row`-th task of `segment`. Writes the outcome to `out`. The arrays that the result
/// refers to are listed in `array_refs`.
#[inline(always)]
pub(super) fn run(
    functions: &Functions,
    segment: &Segment,
    row: u32,
    identity: AttemptIdentity,
    inputs: &InputOutcomes,
    out: &mut Vec<u8>,
    array_refs: &mut Vec<u8>,
) -> Completion {
    out.clear();
    array_refs.clear();
    // Arrays that an earlier task serialized are not part of this result.
    drop(handles::take());
    let mut strings = [&[][..]; ARITY_MAX];
    let mut has_started = false;
    let (result, named) = referenced::collect_executions(|| {
        let damaged = |message: &str| Cause::Program { message: message.to_owned() };
        let (tag, arity) = segment.row(row, &mut strings).ok_or_else(|| {
            damaged("the encoding of the task's arguments is invalid; this is a bug in allhands")
        })?;
        let codec = Codec::from_byte(segment.codec()).ok_or_else(|| {
            damaged("the task's arguments have an unknown encoding; this is a bug in allhands")
        })?;
        let (function, stand_ins) = split_argument_tag(tag);
        let call = functions.get(function)?;
        let mut invoke = |arguments: &[&[u8]]| {
            let result = panics::catch(|| call(codec, arguments, out));
            has_started = !is_bad_argument(&result);
            result
        };
        let status = match stand_ins {
            0 => task::run(Vec::new(), || invoke(&strings[..arity]), is_bad_argument)??,
            _ => run_with_stand_ins(invoke, codec, stand_ins, &strings[..arity], inputs)?,
        };
        functions.apply_recurrence(codec, status, out)
    });
    let completion =
        build_outcome(functions, segment.codec(), identity, result, named, out, array_refs);
    if !has_started {
        mark_unstarted(out);
    }
    completion
}

/// If `failure` is about a lost blob, records in it that the function was not called. The task may
/// then wait for the blob to be recomputed, even if it is not idempotent.
#[cold]
pub(super) fn mark_unstarted(failure: &mut Vec<u8>) {
    if let Ok(failed @ Failed { cause: Cause::BlobLost { .. }, .. }) = codec::decode(failure) {
        failure.clear();
        // Encoding strings and numbers cannot fail.
        _ = codec::encode(&Failed { tries: 0, ..failed }, failure);
    }
}

/// Ends a task that cannot be called.
#[cold]
pub(super) fn fail(
    identity: AttemptIdentity,
    cause: Cause,
    out: &mut Vec<u8>,
    array_refs: &mut Vec<u8>,
) -> Completion {
    array_refs.clear();
    Completion { tag: write_failure(Err(cause), identity, out), executions: Vec::new() }
}

/// Replaces a task's outcome by a failure that is not retried.
#[cold]
pub(super) fn refuse(
    identity: AttemptIdentity,
    message: String,
    out: &mut Vec<u8>,
    array_refs: &mut Vec<u8>,
) -> Completion {
    Completion {
        tag: ERROR_NO_RETRY,
        ..fail(identity, Cause::Program { message }, out, array_refs)
    }
}

/// If a task has run into a full disk, returns the failure that replaces its outcome.
pub(super) fn blame_full_disk(
    task: StartedTaskRef,
    disk: DiskWatch,
    tag: u16,
    outcome: &[u8],
) -> Option<Cause> {
    if matches!(tag, FAILED | FAILED_NO_RETRY | ERROR | ERROR_NO_RETRY) {
        if let Some(refusal) = blob_socket::take_refusal(task) {
            drop(last_error::take());
            return Some(refusal);
        }
        // Not every failed write can be observed.
        full_disk::check(None);
    }
    if !disk.was_full() {
        return None;
    }
    let task_error = match tag {
        FAILED | FAILED_NO_RETRY => last_error::take(),
        ERROR | ERROR_NO_RETRY => {
            let cause = codec::decode::<Failed>(outcome).ok()?.cause;
            // The leader must see a lost blob, to have it computed again.
            if matches!(cause, Cause::BlobLost { .. } | Cause::Cancelled { .. }) {
                return None;
            }
            cause.to_string()
        }
        _ => String::new(),
    };
    Some(full_disk::cause(&task_error))
}

/// Calls a function with arguments that must first be read from blobs or from other tasks'
/// outcomes. It is not inlined, to keep the common path short.
#[inline(never)]
fn run_with_stand_ins(
    invoke: impl FnOnce(&[&[u8]]) -> Result<CallStatus, Cause>,
    codec: Codec,
    stand_ins: u8,
    strings: &[&[u8]],
    inputs: &InputOutcomes,
) -> Result<CallStatus, Cause> {
    let filled = ResolvedArguments::resolve(strings, stand_ins, codec, inputs)?;
    let whole = filled.encoded_args(strings);
    task::run(filled.blobs(), || invoke(&whole[..strings.len()]), is_bad_argument)?
}

/// Returns the `row`-th call of `segment` if it is a future that may move between threads.
#[inline]
pub(super) fn as_future<'a>(
    functions: &'a Functions,
    segment: &'a Segment,
    row: u32,
) -> Option<AsyncCall<'a>> {
    if functions.future_constructors.is_empty() {
        return None;
    }
    let mut encoded_args = [&[][..]; ARITY_MAX];
    let (tag, arity) = segment.row(row, &mut encoded_args)?;
    let codec = Codec::from_byte(segment.codec())?;
    let (function, stand_ins) = split_argument_tag(tag);
    let constructor = functions.future_constructors.get(usize::from(function))?.as_ref()?;
    Some(AsyncCall { constructor, codec, encoded_args, arity, stand_ins })
}

/// An `async` call whose future has not been created yet.
pub(super) struct AsyncCall<'a> {
    pub(super) constructor: &'a FutureConstructor,
    pub(super) codec: Codec,
    pub(super) encoded_args: [&'a [u8]; ARITY_MAX],
    pub(super) arity: usize,
    /// A bit is set for each argument that is only a reference to a blob or to other tasks'
    /// results.
    pub(super) stand_ins: u8,
}

/// Whether a task was not run, because an argument could not be read.
pub(super) const fn is_bad_argument(result: &Result<CallStatus, Cause>) -> bool {
    matches!(result, Ok(CallStatus::BadArgument { .. }))
}

/// Builds a task's outcome from its status, its result in `out`, and the executions that the result
/// refers to.
#[inline(always)]
pub(super) fn build_outcome(
    functions: &Functions,
    codec: u8,
    identity: AttemptIdentity,
    result: Result<CallStatus, Cause>,
    named: Vec<ReferencedExecution>,
    out: &mut Vec<u8>,
    array_refs: &mut Vec<u8>,
) -> Completion {
    let arrays = handles::take();
    // This is the common case. `result` is large, so inspecting it in place is faster than moving
    // it.
    let is_plain = matches!(result, Ok(CallStatus::Done)) && arrays.is_empty() && named.is_empty();
    if is_plain && out.len() <= INLINE_RESULT_BYTES_MAX {
        return Completion { tag: DONE, executions: Vec::new() };
    }
    let result = match arrays.is_empty() {
        true => result,
        false => result.and_then(|status| write_arrays(&arrays, status, identity, array_refs)),
    };
    let is_final = matches!(result, Ok(CallStatus::Refused { .. }))
        || functions.declines_retry(codec, &result, out);
    let tag = match result {
        Ok(CallStatus::Again) => {
            out.clear();
            RUN_AGAIN
        }
        Ok(CallStatus::Done) if out.len() > INLINE_RESULT_BYTES_MAX => {
            store_result(identity, out, array_refs)
        }
        Ok(CallStatus::Done) => DONE,
        Ok(CallStatus::Stored) => stored_tag(identity, array_refs),
        Ok(CallStatus::Failed) if out.len() <= RESULT_BYTES_MAX => FAILED,
        Ok(CallStatus::Forwarded(task)) if out.len() <= RESULT_BYTES_MAX => {
            out.splice(..0, task.to_bytes());
            FORWARDED
        }
        other => write_failure(other, identity, out),
    };
    let tag = match tag {
        FAILED if is_final => FAILED_NO_RETRY,
        ERROR if is_final => ERROR_NO_RETRY,
        tag => tag,
    };
    Completion { tag, executions: result_references(&named) }
}

/// The references of a result: a handle on each execution in it. A further reference of the kind
/// `Completion` tells the coordinators that the task has not used the results of its calls.
fn result_references(named: &[ReferencedExecution]) -> Vec<(TaskId, DependencyKind)> {
    let handles = named.iter().map(|it| (it, DependencyKind::Handle));
    let unread = named.first().filter(|_| tasks::has_only_submitted());
    let references = handles.chain(unread.map(|it| (it, DependencyKind::Completion)));
    references.map(|(it, kind)| (it.promise.awaited().task, kind)).collect()
}

/// Encodes the list of arrays that a result refers to.
#[cold]
fn write_arrays(
    named: &[handles::ReferencedArray],
    status: CallStatus,
    identity: AttemptIdentity,
    array_refs: &mut Vec<u8>,
) -> Result<CallStatus, Cause> {
    use CallStatus::{Done, Failed, Forwarded, Stored};
    if !matches!(status, Done | Stored | Failed | Forwarded(_)) {
        return Ok(status);
    }
    let bad = |message| Cause::BadResult { message };
    if named.len() > RESULT_REFS_MAX {
        return Err(bad(format!(
            "the task's result refers to {} shared arrays, more than the {RESULT_REFS_MAX} allowed in \
             one result: combine them",
            named.len()
        )));
    }

    let mappings = named.iter().map(|named| &named.mapping);
    mappings.clone().for_each(Mapping::note_returned);
    let contents =
        mappings.map(|mapping| (mapping.content(), mapping.is_stored_by_local_task())).collect();
    write_result_refs(identity, contents, array_refs).map_err(|error| bad(error.to_string()))?;
    Ok(status)
}

fn write_result_refs(
    identity: AttemptIdentity,
    referenced_data: Vec<(Content, bool)>,
    array_refs: &mut Vec<u8>,
) -> Result<(), EncodeError> {
    let worker = Some(identity.worker);
    let has_called_tasks = tasks::has_made_calls();
    codec::encode(&ResultRefs { worker, referenced_data, has_called_tasks }, array_refs)
}

/// Adds a task's output files and doubts to the `array_refs` of its outcome.
#[cold]
pub(super) fn add_outputs(
    identity: AttemptIdentity,
    OutcomeFiles { own, provenance }: &OutcomeFiles,
    doubts: &Doubts,
    array_refs: &mut Vec<u8>,
) {
    let mut contents = ResultRefs::decode(array_refs)
        .map(|array_refs| array_refs.referenced_data)
        .unwrap_or_default();
    contents.extend(own.iter().filter_map(|it| it.blob()).map(|blob| (blob.content(), true)));
    // The worker has the inherited archives too, and keeps them for this outcome.
    contents.extend(provenance.iter().flat_map(|it| it.blobs()).map(|blob| (blob.content(), true)));
    contents.extend(doubts.blobs().map(|blob| (blob.content(), true)));

    array_refs.clear();
    // Encoding plain numbers cannot fail.
    _ = write_result_refs(identity, contents, array_refs);
    if !doubts.is_empty() {
        append_doubts(&questions::encode(doubts), array_refs);
    }
    if let Some(provenance) = provenance {
        append_provenance(&provenance.encode(), array_refs);
    }
    if let Some(own) = own {
        own.as_outputs().append_to(array_refs);
    }
}

/// Adds what a task has read to the `array_refs` of its outcome, before any output files.
#[cold]
pub(super) fn add_reads(identity: AttemptIdentity, reads: Reads<'_>, array_refs: &mut Vec<u8>) {
    if array_refs.is_empty() {
        // Encoding plain numbers cannot fail.
        _ = write_result_refs(identity, Vec::new(), array_refs);
    }

    let file_bytes =
        ResultRefs::decode_with_outputs(array_refs).map_or(0, |(_, files)| files.len());
    let at = array_refs.len() - file_bytes;
    array_refs.splice(at..at, reads.encode());
}

/// Stores a large result with the worker and replaces it with a reference.
#[cold]
fn store_result(identity: AttemptIdentity, out: &mut Vec<u8>, array_refs: &mut Vec<u8>) -> u16 {
    match store_as_blob(&[out]) {
        Ok(reference) => {
            *out = reference.to_bytes().to_vec();
            stored_tag(identity, array_refs)
        }
        Err(_) if out.len() <= RESULT_BYTES_MAX => DONE,
        Err(cause) => write_failure(Err(cause), identity, out),
    }
}

/// Writes the result of this thread's task, which consists of `pieces`. A large result goes to the
/// worker without a copy in `out`.
pub fn store_pieces(pieces: &[&[u8]], out: &mut Vec<u8>) -> CallStatus {
    let bytes = pieces.iter().map(|piece| piece.len()).sum();
    if bytes > INLINE_RESULT_BYTES_MAX
        && let Ok(reference) = store_as_blob(pieces)
    {
        out.extend(reference.to_bytes());
        return CallStatus::Stored;
    }
    out.reserve(bytes);
    for piece in pieces {
        out.extend_from_slice(piece);
    }
    CallStatus::Done
}

/// Returns the tag of a stored result, and makes sure that `array_refs` identifies the worker that
/// stores it.
fn stored_tag(identity: AttemptIdentity, array_refs: &mut Vec<u8>) -> u16 {
    if array_refs.is_empty() {
        // Encoding plain numbers cannot fail.
        _ = write_result_refs(identity, Vec::new(), array_refs);
    }
    STORED
}

/// Puts a result in the worker's blob store, and waits a while if the store is full. Meanwhile the
/// program reads other results, which frees space, and this thread starts no task that would need
/// more.
#[expect(clippy::disallowed_methods, reason = "nobody says when there is room")]
fn store_as_blob(result: &[&[u8]]) -> Result<BlobRef, Cause> {
    tasks::stop_timeout();
    let no_task = || Cause::BadResult {
        message: "the executor has lost track of the running task; this is a bug in allhands"
            .into(),
    };
    let task = tasks::current_token().ok_or_else(no_task)?.started_task;
    let begun = Instant::now();
    loop {
        match blob_socket::store_result(task, result) {
            Err(Cause::Unlent { .. }) if begun.elapsed() < STORE_SPACE_TIMEOUT => {
                std::thread::sleep(STORE_SPACE_POLL_INTERVAL);
            }
            deposited => return deposited,
        }
    }
}

/// Writes the failure of a task that has no value.
#[cold]
fn write_failure(
    result: Result<CallStatus, Cause>,
    identity: AttemptIdentity,
    out: &mut Vec<u8>,
) -> u16 {
    let cause = match result {
        Ok(CallStatus::BadArgument { position, message }) => {
            Cause::BadArgument { position, message }
        }
        Ok(CallStatus::BadResult { message }) => Cause::BadResult { message },
        Ok(CallStatus::Refused { message }) => Cause::Program { message },
        Ok(
            CallStatus::Done
            | CallStatus::Stored
            | CallStatus::Failed
            | CallStatus::Forwarded(_)
            | CallStatus::Again,
        ) => Cause::BadResult {
            message: format!(
                "the task's error value has {} bytes, the limit is {RESULT_BYTES_MAX}: shorten it",
                out.len()
            ),
        },
        Err(cause) => cause,
    };
    let AttemptIdentity { worker, attempt } = identity;
    let failed = Failed { cause, worker: Some(worker), attempt: Some(attempt), tries: 1 };
    free_if_oversized(out);
    out.clear();
    if codec::encode(&failed, out).is_err() {
        // No field can fail to encode. If one did, the empty buffer would be read as corrupt data
        // rather than as a value.
        out.clear();
    }
    ERROR
}

/// Frees a buffer that an unusually large result has grown.
#[inline]
pub(super) fn free_if_oversized(out: &mut Vec<u8>) {
    if out.capacity() > BUFFER_BYTES_MAX {
        *out = Vec::new();
    }
}
