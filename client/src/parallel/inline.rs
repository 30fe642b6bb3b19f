//! Implements `n_jobs(1)`, which runs tasks on the caller's thread, for debugging. Arguments and
//! results are still encoded and decoded, so serialisation bugs show up here too. A call goes to
//! the cluster if one of its options cannot be enforced on the caller's thread.

use std::sync::Arc;
use std::time::Duration;

use allhands_calls::arrays::mapping::{self, Mapping};
use allhands_calls::context;
use allhands_calls::inbox::WaitCondition;
use allhands_calls::outcomes::Outcomes;
use allhands_calls::promise::referenced::ReferencedExecution;
use allhands_calls::running::attempt::{self, Output, Predicates, Verdict};
use allhands_calls::running::panics;
use allhands_common::failure::Cause;
use allhands_common::id::BatchId;
use allhands_common::limit::SEGMENT_BYTES_TARGET;
use allhands_common::segment::{DONE, ERROR, FAILED, Segment, SegmentBuilder};
use bytes::Bytes;

use super::Options;
use super::run::{BatchContext, Run, RunConfig, check_in_parallel};
use crate::error::{PartialOutcomes, RunFailure, TaskError, TaskErrorKind};
use crate::execution::fill;
use crate::function::call::Call;
use crate::function::entry::{CallStatus, Entry};
use crate::indices::IndexSpan;
use crate::payload::{Codec, DecodeFn};
use crate::shared::put::with_inline_cluster;

/// Runs tasks one after the other.
pub(super) struct InlineRunner {
    options: Options,
    batch_context: BatchContext,
    /// Whether a function's own `Err` counts as a failure.
    err_is_failure: bool,
    /// A synthetic batch id. The decoded batch context is cached by batch id, so it is decoded
    /// only once.
    batch: BatchId,
    /// The number of tasks that were started so far.
    pub(super) started_count: usize,
    last_output: Output,
}

/// How a task ended. `Ok` means that its value was decoded.
type TaskResult = Result<(), TaskError>;

impl InlineRunner {
    pub(super) fn new(
        RunConfig { options, err_is_failure, batch_context, .. }: RunConfig<'_>,
    ) -> Self {
        panics::install();
        let batch = context::inline_batch_id();
        Self {
            options: options.clone(),
            batch_context,
            err_is_failure,
            batch,
            started_count: 0,
            last_output: Output::default(),
        }
    }

    /// Runs a task, with the retries that its policy allows. `decode` receives the task's result,
    /// even an `Err` that counts as a failure.
    pub(super) fn run(
        &mut self,
        mut call: Call,
        decode: DecodeFn<'_>,
    ) -> Result<TaskResult, RunFailure> {
        let index = self.started_count;
        self.started_count += 1;
        if let Some(source) = call.take_error() {
            return Err(RunFailure::Argument { index, source });
        }
        check_in_parallel(&call)?;
        let policy = call.policy(&self.options.call_options);
        if policy.needs_cluster() {
            return self.run_on_cluster(call, index, decode);
        }
        let find = |name| Entry::resolve(name).ok().map(Entry::call);
        let predicates = Predicates::of(&policy, find);
        if let Some(delay_ms) = policy.delay_ms {
            back_off(Duration::from_millis(delay_ms));
        }

        let (mut tries, mut failures) = (0, 0);
        loop {
            tries += 1;
            let status = self.run_once(&call, predicates);
            let output = (call.codec(), &self.last_output.bytes[..]);

            let ended = match attempt::judge((&policy, predicates), status, output, &mut failures) {
                Verdict::Repeat(pause) => {
                    back_off(pause);
                    continue;
                }
                // If an inline task returns an execution, the handle itself is the value. Only a
                // cluster resolves such a handle to its result.
                Verdict::Value { is_err } => {
                    self.decode_last_result(call.codec(), is_err && self.err_is_failure, decode)
                }
                Verdict::Failed(cause) => Err(TaskErrorKind::Ended(cause)),
            };
            let error = |kind| self.task_error(&call, index, kind).with_attempt(None, None, tries);
            return Ok(ended.map_err(error));
        }
    }

    /// Like [`run`](Self::run), on the cluster.
    #[cold]
    fn run_on_cluster(
        &mut self,
        mut call: Call,
        index: usize,
        decode: DecodeFn<'_>,
    ) -> Result<TaskResult, RunFailure> {
        let Self { options, batch_context, err_is_failure, last_output, .. } = self;
        call.validate_cached_result(options.cluster.as_ref());
        let plan = RunConfig {
            options,
            failure_limit: None,
            err_is_failure: *err_is_failure,
            batch_context: batch_context.clone(),
        };
        let mut run = Run::open(plan, true).map_err(|error| RunFailure::Cluster(error.into()))?;
        // Set the counter to `index` only while appending, so that errors show the call's original
        // index. Afterwards the run must count just one task.
        run.appended_count = index;
        let append_result = run.append(&mut call, true);
        run.appended_count = 1;
        append_result?;
        run.seal();
        while !run
            .wait(WaitCondition::End, None)
            .can_stop_waiting(WaitCondition::End, run.inbox.rules())
        {}
        run.cluster_error().map_or(Ok(()), |error| Err(RunFailure::Cluster(error)))?;
        let arrived = std::mem::take(&mut run.inbox.lock_state().unread_segments);
        let Some(arrived) = arrived.front() else {
            return Ok(Err(run.missing_outcome_error(0, 0)));
        };
        last_output.arrays.clear();
        run.recompute_stale(0, arrived.range, &arrived.outcomes);
        let read = run.read_value(arrived, 0, index, &mut |codec, bytes| {
            bytes.clone_into(&mut last_output.bytes);
            decode(codec, bytes)
        });
        let is_failure =
            *err_is_failure && matches!(arrived.outcomes.tag_and_value(0), Some((FAILED, _)));
        Ok(if is_failure { Err(run.decode_failure(arrived, 0, index)) } else { read })
    }

    fn run_once(&mut self, call: &Call, predicates: Predicates) -> Result<CallStatus, Cause> {
        let filled = match call.dependencies() {
            [] => None,
            _ => Some(fill::resolve_arguments(call)?),
        };

        // The caller may itself be a task, so save its batch context, and restore it below.
        let outer = context::swap(Some((self.batch_context.context.clone(), self.batch)));
        let function = (call.entry.call(), predicates);
        let output = &mut self.last_output;
        let mut run = |arguments: &[&[u8]]| {
            attempt::run(function, (call.codec(), arguments), Vec::new(), output)
        };

        let status = with_inline_cluster(self.options.cluster.as_ref(), || match &filled {
            None => call.arguments.with_slices(run),
            Some(filled) => run(&filled.iter().map(|string| &**string).collect::<Vec<_>>()),
        });
        context::swap(outer);
        status
    }

    /// Reads the result of the last task.
    fn decode_last_result(
        &self,
        codec: Codec,
        failed: bool,
        decode: DecodeFn<'_>,
    ) -> Result<(), TaskErrorKind> {
        match mapping::with_preferred(&self.last_output.arrays, || {
            decode(codec, &self.last_output.bytes)
        }) {
            Ok(()) if failed => {
                Err(TaskErrorKind::failed(Bytes::copy_from_slice(&self.last_output.bytes), codec))
            }
            Ok(()) => Ok(()),
            Err(error) => Err(TaskErrorKind::Undecodable { message: error.to_string() }),
        }
    }

    fn task_error(&self, call: &Call, index: usize, kind: TaskErrorKind) -> TaskError {
        TaskError::new(index, self.batch_context.label(call.entry), call.arguments_text(), kind)
    }
}

#[expect(clippy::disallowed_methods, reason = "a back-off waits for time itself")]
fn back_off(pause: Duration) {
    std::thread::sleep(pause);
}

/// The encoded outcomes so far. They become the partial results of a `RunError` if the run fails
/// later.
pub(super) struct PartialOutcomesBuilder {
    open_segment: SegmentBuilder,
    /// The index, in the whole run, of the first task in `open_segment`.
    first_index: usize,
    task_count: usize,
    /// Arrays that the open segment refers to.
    arrays: Vec<Arc<Mapping>>,
    executions: Vec<ReferencedExecution>,
    segments: Vec<(Vec<IndexSpan>, Outcomes)>,
}

impl PartialOutcomesBuilder {
    pub(super) fn new() -> Self {
        let open_segment = SegmentBuilder::new(Codec::Described.byte());
        Self {
            open_segment,
            first_index: 0,
            task_count: 0,
            arrays: Vec::new(),
            executions: Vec::new(),
            segments: Vec::new(),
        }
    }

    /// Appends the value of the task that `runner` has just run.
    pub(super) fn push(&mut self, codec: Codec, runner: &InlineRunner) {
        if self.open_segment.codec() != codec.byte()
            || self.open_segment.estimated_bytes() >= SEGMENT_BYTES_TARGET
        {
            self.close_segment();
            self.open_segment = SegmentBuilder::new(codec.byte());
        }
        self.open_segment.push(DONE, std::iter::once(&runner.last_output.bytes[..]));
        self.arrays.extend_from_slice(&runner.last_output.arrays);
        self.executions.extend_from_slice(&runner.last_output.executions);
        self.task_count += 1;
    }

    /// Appends a task without a value.
    pub(super) fn push_failure(&mut self) {
        self.open_segment.push(ERROR, std::iter::once(&[][..]));
        self.task_count += 1;
    }

    fn close_segment(&mut self) {
        let task_count = self.open_segment.task_count();
        if let Ok(segment) = Segment::parse(self.open_segment.finish()) {
            let rows =
                vec![IndexSpan { first_row: 0, task_count, first_call_index: self.first_index }];
            let named = std::mem::take(&mut self.arrays);
            self.segments.push((rows, Outcomes::from_segment(segment).with_arrays(named)));
        }
        self.first_index = self.task_count;
    }

    /// Returns the outcomes for a `RunError`.
    pub(super) fn finish(mut self) -> PartialOutcomes {
        self.close_segment();
        let Self { task_count, segments, executions, .. } = self;
        PartialOutcomes { task_count, segments, _executions: executions }
    }
}
