//! `n_jobs(1)`: tasks run in the caller's thread, for debugging. Arguments and results are encoded and
//! decoded as they are on a cluster, so that a fault of a serde type shows here as well. A call with an
//! option that a thread cannot honour goes to the cluster.

use std::sync::Arc;
use std::time::Duration;

use allhands_calls::arrays::handles;
use allhands_calls::arrays::mapping::{self, Mapping};
use allhands_calls::arrays::task;
use allhands_calls::context;
use allhands_calls::inbox::Wanted;
use allhands_calls::outcomes::Outcomes;
use allhands_calls::promise::referenced;
use allhands_common::failure::Cause;
use allhands_common::id::BatchId;
use allhands_common::limit::SEGMENT_BYTES_TARGET;
use allhands_common::policy::Policy;
use allhands_common::segment::{DONE, ERROR, FAILED, Segment, SegmentBuilder};
use allhands_executor::{predicates, panics};
use bytes::Bytes;

use super::Options;
use super::run::{MapContext, Plan, Run, check_in_parallel};
use crate::error::{Finished, Reason, TaskError, TaskErrorKind};
use crate::execution::fill;
use crate::function::call::Call;
use crate::function::entry::{CallStatus, Entry};
use crate::indices::IndexRun;
use crate::payload::{Codec, Decode};
use crate::shared::put::inline_on;

/// Runs tasks one after the other.
pub(super) struct Inline {
    options: Options,
    shared: MapContext,
    /// Whether a function's own `Err` counts as a failure.
    errors_count: bool,
    /// A made-up batch id for the context, so that it is decoded only once.
    batch: BatchId,
    /// Tasks so far.
    pub(super) given: usize,
    /// Encoded result of the last task.
    out: Vec<u8>,
    /// Arrays that the last result refers to.
    named: Vec<Arc<Mapping>>,
}

/// A task's error, unless its value was decoded.
type Ran = Result<(), TaskError>;

impl Inline {
    pub(super) fn new(Plan { options, errors_count, shared, .. }: Plan<'_>) -> Self {
        panics::install();
        let batch = context::name_batch();
        Self {
            options: options.clone(),
            shared,
            errors_count,
            batch,
            given: 0,
            out: Vec::new(),
            named: Vec::new(),
        }
    }

    /// Runs a task, with the retries that its policy allows. `decode` gets its result, also an `Err` that counts as a failure.
    pub(super) fn run(&mut self, mut call: Call, decode: Decode<'_>) -> Result<Ran, Reason> {
        let index = self.given;
        self.given += 1;
        if let Some(source) = call.take_error() {
            return Err(Reason::Argument { index, source });
        }
        check_in_parallel(&call)?;
        let policy = call.policy(&self.options.call_options);
        if policy.needs_cluster() {
            return self.on_cluster(call, index, decode);
        }
        let (mut tries, mut failures) = (0, 0);
        if let Some(delay_ms) = policy.delay_ms {
            back_off(Duration::from_millis(delay_ms));
        }
        loop {
            tries += 1;
            let status = self.call(&call, &policy);
            let again = policy.idempotent && failures < policy.retries;
            match status {
                Ok(CallStatus::Failed) | Err(Cause::Panicked { .. })
                    if again && self.may_be_tried_again(&call, &policy, &status) =>
                {
                    failures += 1;
                    back_off(Duration::from_millis(policy.backoff.after(failures)));
                }
                Ok(CallStatus::Again) => {
                    failures = 0;
                    back_off(Duration::from_millis(policy.round_wait_ms()));
                }
                // Inline calls are not forwarded: a returned execution is the value.
                Ok(status @ (CallStatus::Done | CallStatus::Failed | CallStatus::Forwarded(_))) => {
                    let failed = self.errors_count && status == CallStatus::Failed;
                    return Ok(self
                        .read(call.codec(), failed, decode)
                        .map_err(|kind| self.error(&call, index, kind).at(None, None, tries)));
                }
                Ok(CallStatus::Stored) => unreachable!("an interpreter runs no call inline"),
                Ok(CallStatus::BadArgument { position, message }) => {
                    return Ok(self.ended(
                        &call,
                        index,
                        Cause::BadArgument { position, message },
                        tries,
                    ));
                }
                Ok(CallStatus::BadResult { message }) => {
                    return Ok(self.ended(&call, index, Cause::BadResult { message }, tries));
                }
                Err(cause) => return Ok(self.ended(&call, index, cause, tries)),
            }
        }
    }

    /// Like [`run`](Self::run), on the cluster.
    #[cold]
    fn on_cluster(
        &mut self,
        mut call: Call,
        index: usize,
        decode: Decode<'_>,
    ) -> Result<Ran, Reason> {
        let Self { options, shared, errors_count, out, named, .. } = self;
        call.validate(options.cluster.as_ref());
        let plan =
            Plan { options, stop_after: None, errors_count: *errors_count, shared: shared.clone() };
        let mut run = Run::open(plan, true).map_err(|error| Reason::Cluster(error.into()))?;
        // Errors show the call's index, but the job expects only one task.
        run.given = index;
        let given = run.give(&mut call, true);
        run.given = 1;
        given?;
        run.seal();
        while !run.wait(Wanted::End, None).has(Wanted::End, run.inbox.rules()) {}
        run.cluster_error().map_or(Ok(()), |error| Err(Reason::Cluster(error)))?;
        let arrived = std::mem::take(&mut run.inbox.mail().arrived);
        let Some(arrived) = arrived.front() else { return Ok(Err(run.missing(0, 0))) };
        named.clear();
        run.recheck(0, arrived.range, &arrived.outcomes);
        let read = run.read(arrived, 0, index, &mut |codec, bytes| {
            bytes.clone_into(out);
            decode(codec, bytes)
        });
        let is_failure = *errors_count && matches!(arrived.outcomes.value(0), Some((FAILED, _)));
        Ok(if is_failure { Err(run.failure(arrived, 0, index)) } else { read })
    }

    /// Whether the call's `retry_when` predicate, if any, allows another try.
    fn may_be_tried_again(
        &self,
        call: &Call,
        policy: &Policy,
        status: &Result<CallStatus, Cause>,
    ) -> bool {
        let when = policy.retry_when.and_then(|name| Entry::resolve(name).ok());
        when.is_none_or(|when| !predicates::is_for_good(when.call(), call.codec(), status, &self.out))
    }

    fn call(&mut self, call: &Call, policy: &Policy) -> Result<CallStatus, Cause> {
        self.out.clear();
        let filled = match call.needs() {
            [] => None,
            _ => Some(fill::here(call)?),
        };
        // This may itself run inside a task, whose context is restored below.
        let outer = context::swap(Some((self.shared.context.clone(), self.batch)));
        let run = call.entry.call();
        drop(handles::take());
        // Ignore the executions that the result names: the result does not leave this process.
        let (status, _) = referenced::gather(|| {
            task::run(
                Vec::new(),
                || {
                    let out = &mut self.out;
                    let mut run = |args: &[&[u8]]| panics::catch(|| run(call.codec(), args, out));
                    inline_on(self.options.cluster.as_ref(), || match &filled {
                        None => call.arguments.with_slices(run),
                        Some(filled) => {
                            let args: Vec<&[u8]> = filled.iter().map(|string| &**string).collect();
                            run(&args)
                        }
                    })
                },
                |status| matches!(status, Ok(CallStatus::BadArgument { .. })),
            )
        });
        // Keep the arrays until the result is decoded. These may be the only references.
        self.named = handles::take().into_iter().map(|named| named.mapping).collect();
        context::swap(outer);
        match policy.recurs.and_then(|name| Entry::resolve(name).ok()) {
            Some(recurs) => predicates::value_of(recurs.call(), call.codec(), status??, &mut self.out),
            None => status?,
        }
    }

    /// The encoded result of the last task, and the arrays that it refers to.
    pub(super) fn encoded(&self) -> (&[u8], &[Arc<Mapping>]) {
        (&self.out, &self.named)
    }

    /// Reads the result of the last task.
    fn read(&self, codec: Codec, failed: bool, decode: Decode<'_>) -> Result<(), TaskErrorKind> {
        match mapping::near(&self.named, || decode(codec, &self.out)) {
            Ok(()) if failed => {
                Err(TaskErrorKind::failed(Bytes::copy_from_slice(&self.out), codec))
            }
            Ok(()) => Ok(()),
            Err(error) => Err(TaskErrorKind::Undecodable { message: error.to_string() }),
        }
    }

    fn ended(&self, call: &Call, index: usize, cause: Cause, tries: u32) -> Ran {
        Err(self.error(call, index, TaskErrorKind::Ended(cause)).at(None, None, tries))
    }

    fn error(&self, call: &Call, index: usize, kind: TaskErrorKind) -> TaskError {
        TaskError::new(index, self.shared.label(call.entry), call.debug_text(), kind)
    }
}

#[expect(clippy::disallowed_methods, reason = "a back-off waits for time itself")]
fn back_off(pause: Duration) {
    std::thread::sleep(pause);
}

/// The encoded outcomes so far, for the error if the call fails later.
pub(super) struct DoneSegments {
    open: SegmentBuilder,
    /// The index in the call of the open segment's first task.
    first: usize,
    tasks: usize,
    /// Arrays that the open segment refers to.
    named: Vec<Arc<Mapping>>,
    segments: Vec<(Vec<IndexRun>, Outcomes)>,
}

impl DoneSegments {
    pub(super) fn new() -> Self {
        let open = SegmentBuilder::new(Codec::Described.byte());
        Self { open, first: 0, tasks: 0, named: Vec::new(), segments: Vec::new() }
    }

    /// Appends a task's value.
    pub(super) fn push(&mut self, codec: Codec, value: &[u8], named: &[Arc<Mapping>]) {
        if self.open.codec() != codec.byte() || self.open.bytes() >= SEGMENT_BYTES_TARGET {
            self.cut();
            self.open = SegmentBuilder::new(codec.byte());
        }
        self.open.push(DONE, std::iter::once(value));
        self.named.extend_from_slice(named);
        self.tasks += 1;
    }

    /// Appends a task without a value.
    pub(super) fn skip(&mut self) {
        self.open.push(ERROR, std::iter::once(&[][..]));
        self.tasks += 1;
    }

    fn cut(&mut self) {
        let tasks = self.open.tasks();
        if let Ok(segment) = Segment::parse(self.open.finish()) {
            let rows = vec![IndexRun { first: 0, tasks, index: self.first }];
            let named = std::mem::take(&mut self.named);
            self.segments.push((rows, Outcomes::plain(segment).naming(named)));
        }
        self.first = self.tasks;
    }

    /// Returns the outcomes for a `RunError`.
    pub(super) fn finish(mut self) -> Finished {
        self.cut();
        Finished { tasks: self.tasks, segments: self.segments }
    }
}
