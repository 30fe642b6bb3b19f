//! Submits the calls that a task makes. A call's id derives from its content, so a retried task
//! finds its earlier calls.
//!
//! A task with too many unfinished calls waits for some to end before it makes another.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use allhands_calls::promise::Promise;
use allhands_calls::running::CALLS_MAX;
use allhands_calls::writer::CallSegment;
use allhands_common::batch_end::BatchEnd;
use allhands_common::hash_map::HashMap;
use allhands_common::id::{BatchId, TaskId};
use allhands_common::limit::BLOCKED_ON_OUTCOMES_MAX;
use allhands_common::wire::executor::{FromExecutor, SubmittedBatch};

use super::{TaskCallError, watch_all, with_task};
use crate::call_batch::CallBatch;
use crate::run::seats::TaskGuard;
use crate::{initializer, workspace};

/// Roughly how many calls may be unfinished. Each costs a kilobyte.
const UNFINISHED_CALLS_MAX: usize = 1 << 16;

/// Whether a thread that belongs to no known task has asked for an outcome.
static HAS_ANONYMOUS_REQUEST: AtomicBool = AtomicBool::new(false);

/// The calls that a task has made.
#[derive(Debug, Default)]
pub(in crate::run) struct TaskCalls {
    /// How often each call was made, by hash.
    count_by_hash: HashMap<[u8; 32], u32>,
    total: u32,
    /// Single calls that may be unfinished, oldest first.
    unchecked: VecDeque<BatchId>,
    /// Single calls that were unfinished when last checked. They are checked again after those in
    /// `unchecked`.
    to_recheck: VecDeque<BatchId>,
    /// Whether the task has asked for any outcome.
    has_requested_outcome: bool,
    /// If the task is recorded: its single calls that may return an execution.
    forwarders: Vec<Arc<Promise>>,
}

impl TaskCalls {
    pub(super) fn is_empty(&self) -> bool {
        self.total == 0
    }

    /// Records a call. Returns how often the task has now made a call with this hash.
    fn add(&mut self, hash: [u8; 32]) -> Result<u32, TaskCallError> {
        if self.total == CALLS_MAX {
            return Err(TaskCallError::TooManyCalls);
        }
        self.total += 1;
        let number = self.count_by_hash.entry(hash).or_insert(0);
        *number += 1;
        Ok(*number)
    }

    /// If too many calls may be unfinished, takes some to check. The caller puts the unfinished
    /// ones into `to_recheck`.
    fn take_to_check(&mut self) -> Vec<BatchId> {
        if self.unchecked.len() + self.to_recheck.len() < UNFINISHED_CALLS_MAX {
            return Vec::new();
        }
        if self.unchecked.is_empty() {
            std::mem::swap(&mut self.unchecked, &mut self.to_recheck);
        }
        self.unchecked.drain(..self.unchecked.len().min(BLOCKED_ON_OUTCOMES_MAX)).collect()
    }
}

/// Records that this thread's task asks for an outcome.
pub(crate) fn record_request() {
    if with_task(|guard| guard.state.calls.has_requested_outcome = true).is_err() {
        HAS_ANONYMOUS_REQUEST.store(true, Ordering::Relaxed);
    }
}

/// Whether this thread's task has made calls, and cannot have seen any of their outcomes.
pub(in crate::run) fn has_only_submitted() -> bool {
    let is_unread = |calls: &TaskCalls| !calls.is_empty() && !calls.has_requested_outcome;
    !HAS_ANONYMOUS_REQUEST.load(Ordering::Relaxed)
        && with_task(|guard| is_unread(&guard.state.calls)).unwrap_or(false)
}

/// Asks for the outcome of a call that may return an execution. Only that has the record of what
/// the call has read, and whoever follows the execution passes over it.
pub(crate) fn watch_forwarder(promise: &Arc<Promise>) -> Result<(), TaskCallError> {
    promise.request();
    with_task(|guard| guard.state.calls.forwarders.push(Arc::clone(promise)))?;
    watch_all(vec![promise.awaited()])
}

/// Whether this thread's task lacks the record of a [forwarder](watch_forwarder).
pub(in crate::run) fn has_unseen_forwarder() -> bool {
    let forwarders = with_task(|guard| std::mem::take(&mut guard.state.calls.forwarders));
    forwarders.is_ok_and(|all| all.iter().any(|promise| promise.settled().is_none()))
}

/// Submits calls from this thread's task. Returns the batch's id, and the call number that later
/// batches use to share its `n_jobs` limit.
///
/// # Errors
/// No task runs on this thread, it was cancelled, or its calls are too many or too large.
pub fn submit(called: CallBatch) -> Result<(BatchId, u32), BatchEnd> {
    if called.spec.policy.repeat_until.is_some() {
        super::report_abandoned_call();
    }
    with_task(|guard| submit_for(guard, called))?
}

fn submit_for(
    guard: &mut TaskGuard<'_>,
    mut called: CallBatch,
) -> Result<(BatchId, u32), BatchEnd> {
    let executor = guard.executor;
    let load = &guard.seat.active_load.load;
    let parent = guard.task;
    if executor.waiters.was_cancelled(parent) {
        return Err(TaskCallError::Cancelled.into());
    }
    // Each round of a recurring task gives its calls different ids.
    let earlier = load.earlier_tries(parent.position);
    let task = load.task(parent.position);
    let own = called.content_hash(executor.is_native);
    let mut hash = match earlier.map(|earlier| earlier.round).filter(|round| *round > 0) {
        Some(round) => *blake3::keyed_hash(&own, &round.to_le_bytes()).as_bytes(),
        None => own,
    };

    let options = &mut called.spec.options;
    let has_own_initializer = options.surroundings.initializer.is_some();
    let has_own_variables = !options.surroundings.variables.is_empty();
    options.inherit(load.options());
    options.is_nested = true;
    if has_own_variables || options.surroundings.python.process.initializer_digest.is_some() {
        options.inputs.variables_digest = None;
    }
    if let Some(caching) = &mut called.spec.policy.caching {
        caching.refresh |= options.inputs.are_uncheckable && options.cache_step.is_none();
    }
    if initializer::is_running() && !has_own_initializer {
        options.surroundings.initializer = None;
    }

    let workspace = workspace::current();
    let written = workspace.map_or(Ok(None), |it| {
        it.hand_over(load.workspace_task(parent.position), &mut called, executor.is_native)
    });
    let refuse = |error| BatchEnd::Refused(format!("cannot give it the task's files: {error}"));
    // A retry that has written other files must not find the calls that have read the old ones.
    if let Some(files) = written.map_err(refuse)? {
        hash = *blake3::keyed_hash(&hash, &files.to_bytes()).as_bytes();
    }
    called.check_size()?;
    let number = guard.state.calls.add(hash)?;
    let mut batch = BatchId::of_task(task, &hash, number);
    while earlier.is_some_and(|earlier| earlier.failed_calls.binary_search(&batch).is_ok()) {
        hash = *blake3::keyed_hash(&hash, &batch.0).as_bytes();
        batch = BatchId::of_task(task, &hash, number);
    }
    let bytes = called.arguments.segment.len() + called.context.len();
    if !executor.waiters.try_reserve(bytes) {
        executor.start_reader().map_err(|_| TaskCallError::NoThread)?;
        executor.waiters.wait_for_room(bytes);
    }
    if let Some(workspace) = workspace {
        workspace.record_calls(
            load.workspace_task(parent.position),
            batch,
            &called,
            executor.is_native,
        );
    }
    if called.arguments.task_count == 1 {
        guard.state.calls.unchecked.push_back(batch);
    }
    let CallBatch { call_number: call, mut spec, context, arguments, arrays } = called;
    let CallSegment { task_count, segment, dependencies, .. } = arguments;
    let call = call.unwrap_or_else(|| call_number(batch));
    let first_run = load.first_run(parent.position);
    spec.options.first_run = (first_run != task)
        .then(|| TaskId { batch: BatchId::of_task(first_run, &hash, number), index: 0 });
    spec.isolate_tasks_if_outputs();
    let context = context.into();
    let segment = segment.into();
    let submitted = SubmittedBatch {
        parent,
        batch,
        call_number: call,
        spec,
        context,
        tasks: task_count,
        segment,
        dependencies,
        arrays,
    };
    // If a subprocess was killed, this call could pass its truncated output to other tasks or into
    // the cache.
    load.exit_if_subprocess_killed(executor);
    executor.notes.flush_lines(executor);
    executor.outcomes.send_message(FromExecutor::Submit(Box::new(submitted)));
    Ok((batch, call))
}

/// Returns calls to check if this thread's task may have too many unfinished ones. The task must
/// see one of them end before it makes another. Pass the unfinished ones to [`requeue_unfinished`].
pub fn take_calls_to_check() -> Vec<BatchId> {
    with_task(|guard| guard.state.calls.take_to_check()).unwrap_or_default()
}

/// Hands back calls from [`take_calls_to_check`] that have not ended. They are checked again last.
pub fn requeue_unfinished(calls: impl Iterator<Item = BatchId>) {
    _ = with_task(|guard| guard.state.calls.to_recheck.extend(calls));
}

/// Derives the call number for a group of batches from its first batch. The top bit is set, so that
/// the number differs from those that programs assign.
fn call_number(batch: BatchId) -> u32 {
    let [a, b, c, d, ..] = batch.0;
    u32::from_le_bytes([a, b, c, d]) | 1 << 31
}

#[cfg(test)]
mod tests {
    use allhands_common::sorted::SortedMap;

    use super::*;

    #[test]
    fn identical_nested_calls_are_numbered_in_sequence_and_the_call_limit_is_enforced() {
        let mut calls = TaskCalls { total: CALLS_MAX - 3, ..TaskCalls::default() };
        let numbers = [[1; 32], [2; 32], [1; 32]].map(|hash| calls.add(hash));
        assert_eq!(numbers, [Ok(1), Ok(1), Ok(2)]);
        let error = calls.add([3; 32]).unwrap_err().to_string();
        assert!(
            error.contains("2097152 calls one by one") && error.contains("Parallel"),
            "{error}"
        );
    }

    #[test]
    fn scanning_pending_child_calls_for_finished_ones_takes_linear_time() {
        let task = TaskId { batch: BatchId::default(), index: 0 };
        let id = |number: u32| BatchId::of_task(task, &[0; 32], number);
        let mut ids = SortedMap::new();
        let mut calls = TaskCalls::default();
        // The first `stays` calls never end, and nearly fill the limit on unfinished calls. All
        // later calls end at once.
        let stays = UNFINISHED_CALLS_MAX as u32 - 10;
        let mut checked = 0;
        for number in 0..2 * UNFINISHED_CALLS_MAX as u32 {
            loop {
                let some = calls.take_to_check();
                checked += some.len();
                let is_room = some.is_empty();
                let stays = |call: &BatchId| ids.get(call).is_some_and(|number| *number < stays);
                let (late, ended): (Vec<BatchId>, Vec<BatchId>) = some.into_iter().partition(stays);
                calls.to_recheck.extend(late);
                if is_room || !ended.is_empty() {
                    break;
                }
            }
            ids.insert(id(number), number);
            calls.unchecked.push_back(id(number));
            assert!(calls.unchecked.len() + calls.to_recheck.len() <= UNFINISHED_CALLS_MAX);
        }
        assert!(
            checked < 8 * UNFINISHED_CALLS_MAX,
            "{checked} checks: calls that never end should not be rechecked for each new call"
        );
    }
}
