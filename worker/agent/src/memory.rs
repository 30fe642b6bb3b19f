//! Manages undeclared memory use: estimates what tasks need, decides which may start, and evicts
//! some when memory runs out.
//!
//! How much memory a function needs is learned from samples. An *evicted* task is killed and runs
//! again, which does not count as a failed try, with twice the memory set aside for it. So a large
//! task soon has the worker to itself, and only then can it fail for lack of memory.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::cmp::Reverse;

use allhands_common::failure::Cause;
use allhands_common::id::{AttemptId, BatchId, ExecutorId, JobId, TaskId};
use allhands_common::resources::MemorySize;
use allhands_common::sorted::SortedMap;
use allhands_common::time::Instant;

use super::executors::{Executor, TaskKey};
use super::holdings::{Batch, Piece};
use super::samples::Sample;
use super::{Agent, AgentAction};

/// The worker keeps `1 / RESERVE_DIVISOR` of the total memory free, for what tasks allocate between
/// two samples.
const RESERVE_DIVISOR: u64 = 32;
const RESERVE_BYTES_MAX: u64 = 2 << 30;

/// A task is not blamed for running out of memory if earlier tasks have leaked more than
/// `1 / LEAK_DIVISOR` of the total memory in its process.
const LEAK_DIVISOR: u64 = 16;

/// The most functions whose memory need is remembered.
const TRACKED_FUNCTIONS_MAX: usize = 256;

/// The worker's memory limits, and its estimates of what each function needs.
#[derive(Debug, Default)]
pub(crate) struct MemoryTracker {
    /// The limit of the machine or control group; 0 before the first sample.
    total_bytes: u64,
    /// The most memory that all executors together may use.
    budget_bytes: u64,
    /// For each job and function, the recent peak of the memory that one task adds to its executor.
    function_needs: Vec<(JobId, String, u64)>,
    /// Whether the warning that tasks wait for memory was logged since the worker was last idle.
    has_warned: bool,
}

/// The memory of one executor.
#[derive(Debug, Default)]
pub(crate) struct Footprint {
    /// The executor's memory use at the last sample.
    pub(crate) current_bytes: u64,
    /// The executor's highest memory use since its last outcome.
    pub(crate) peak_bytes: u64,
    /// The least memory that the executor has held since it began `batch`. This is attributed to
    /// earlier batches.
    base_bytes: u64,
    /// The least memory that the executor has held since its last outcome. This is attributed to
    /// earlier tasks.
    leftover_bytes: u64,
    batch: Option<BatchId>,
    /// The largest estimated memory need among the executor's pieces.
    need_bytes: u64,
    /// Whether the other executors held significant memory at the last sample.
    pub(crate) others_hold_memory: bool,
    pub(crate) kill_reason: Option<KillReason>,
}

/// Why an executor is killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KillReason {
    /// The executor is killed to free memory for other executors.
    Evicted,
    /// Memory ran out: the kernel has killed the executor, or was about to.
    OutOfMemory,
}

/// For each evicted task of a batch, the memory that it gets at its next start.
pub(crate) type MemoryGrants = SortedMap<u32, u64>;

impl MemoryTracker {
    pub(crate) fn reserve_bytes(&self) -> u64 {
        (self.total_bytes / RESERVE_DIVISOR).min(RESERVE_BYTES_MAX)
    }

    fn need_index(&self, batch: &Batch) -> Option<usize> {
        let shared = &batch.data;
        self.function_needs
            .iter()
            .position(|(job, of, _)| *job == shared.job && of == shared.spec.label())
    }

    pub(crate) fn need_of(&self, batch: &Batch) -> u64 {
        self.need_index(batch).map_or(0, |at| self.function_needs[at].2)
    }

    pub(crate) fn largest_need(&self) -> u64 {
        self.function_needs.iter().map(|(.., bytes)| *bytes).max().unwrap_or(0)
    }

    fn raise_need(&mut self, batch: &Batch, bytes: u64) {
        if let Some(at) = self.need_index(batch) {
            self.function_needs[at].2 = self.function_needs[at].2.max(bytes);
            return;
        }
        if self.function_needs.len() == TRACKED_FUNCTIONS_MAX {
            self.function_needs.remove(0);
        }
        self.function_needs.push((batch.data.job, batch.data.spec.label().into(), bytes));
    }

    pub(crate) fn retain_jobs(&mut self, jobs: &[JobId]) {
        self.function_needs.retain(|(job, ..)| jobs.contains(job));
    }
}

impl Footprint {
    /// Records that the executor gets a piece that needs `need_bytes`. `is_first` means that the
    /// executor has no other work.
    pub(crate) fn add_piece(&mut self, need_bytes: u64, is_first: bool) {
        self.need_bytes = if is_first { need_bytes } else { self.need_bytes.max(need_bytes) };
    }

    fn growth_bytes(&self) -> u64 {
        self.peak_bytes.saturating_sub(self.base_bytes)
    }
}

impl Executor {
    /// The memory that the executor holds, or will hold soon. An idle executor counts as 0 if it
    /// can be stopped at any time.
    fn projected_bytes(&self) -> u64 {
        let Footprint { current_bytes, base_bytes, need_bytes, .. } = self.footprint;
        match self.is_busy() {
            true => current_bytes.max(base_bytes.saturating_add(need_bytes)),
            false if self.can_be_stopped() && !self.keeps_state() => 0,
            false => current_bytes,
        }
    }

    /// The attempts of its queued, running and blocked tasks.
    fn attempts(&self) -> impl Iterator<Item = AttemptId> + '_ {
        let waited = self.resumed.iter().chain(self.suspended.tasks()).map(|(id, _)| *id);
        self.pieces().iter().map(|loaded| loaded.piece.attempt).chain(waited)
    }
}

impl Agent {
    pub(crate) fn batch_of(&self, attempt: AttemptId) -> Option<&Batch> {
        self.batches.get(&self.attempts.get(&attempt)?.batch)
    }

    fn may_run_again(&self, attempt: AttemptId) -> bool {
        self.batch_of(attempt).is_none_or(|batch| batch.data.spec.policy.idempotent)
    }

    /// The most memory that was promised to any evicted task in `piece`.
    pub(crate) fn memory_grant_of(&self, piece: Piece) -> Option<u64> {
        let grants =
            self.batch_of(piece.attempt)?.memory_grants.range(piece.range.start..piece.range.end);
        grants.map(|(_, bytes)| *bytes).max()
    }

    pub(crate) fn memory_need(&self, piece: Piece) -> u64 {
        let learned = self.batch_of(piece.attempt).map_or(0, |batch| self.memory.need_of(batch));
        learned.max(self.memory_grant_of(piece).unwrap_or(0))
    }

    /// Whether there is memory for `piece`. There always is if nothing runs, so that every task
    /// gets its turn.
    pub(crate) fn has_memory_for(&mut self, piece: Piece, out: &mut Vec<AgentAction>) -> bool {
        if self.memory.total_bytes == 0 || !self.executors.values().any(Executor::is_busy) {
            return true;
        }
        let claimed =
            self.executors.values().map(Executor::projected_bytes).fold(0, u64::saturating_add);
        let need = self.memory_need(piece);
        let room = self.memory.budget_bytes;
        // If other programs have filled the memory, holding back small tasks does not help.
        let reserve = self.memory.reserve_bytes();
        let is_small = claimed.saturating_add(need) < reserve.min(self.configured_memory_bytes());
        let margin = reserve.min(self.configured_memory_bytes() / RESERVE_DIVISOR);
        let fits = is_small || claimed.saturating_add(need.max(margin)) <= room;
        // Do not warn if the piece would have to wait for a slot anyway.
        if !fits && self.free.cpus > 0 && !core::mem::replace(&mut self.memory.has_warned, true) {
            let function = self.batch_of(piece.attempt).map_or("", |it| it.data.spec.label());
            out.push(AgentAction::Warn(format!(
                "memory is short, so fewer tasks run at once: {} is available in total, and a \
                 task of {function} needs {} or more",
                MemorySize(room),
                MemorySize(need)
            )));
        }
        fits
    }

    fn configured_memory_bytes(&self) -> u64 {
        Some(self.config.resources.memory_bytes).filter(|bytes| *bytes > 0).unwrap_or(u64::MAX)
    }

    /// Decays a function's need towards the peak of the task that has ended, so that one large task
    /// is soon forgotten.
    pub(crate) fn decay_memory_need(&mut self, id: ExecutorId, attempt: AttemptId) {
        let Some(executor) = self.executors.get_mut(&id) else { return };
        let growth = executor.footprint.growth_bytes();
        executor.footprint.peak_bytes = 0;
        executor.footprint.leftover_bytes = executor.footprint.current_bytes;
        if let Some(at) = self.batch_of(attempt).and_then(|batch| self.memory.need_index(batch)) {
            let need = &mut self.memory.function_needs[at].2;
            *need = growth.max(*need - *need / 4);
        }
    }

    /// Updates the estimates of memory needs from a sample, and kills executors if they exceed the
    /// budget.
    pub(crate) fn enforce_memory_limit(
        &mut self,
        now: Instant,
        sample: &Sample,
        out: &mut Vec<AgentAction>,
    ) {
        let held: u64 = sample.executors.iter().map(|one| one.memory_bytes).sum();
        self.memory.total_bytes = sample.total_bytes;
        self.memory.has_warned &= !self.attempts.is_empty();
        let reserve = self.memory.reserve_bytes();
        for one in &sample.executors {
            self.update_footprint(
                one.executor,
                one.memory_bytes,
                held - one.memory_bytes >= reserve,
            );
        }
        // Skip this sample if an executor is dying: its memory shows neither as used by it nor as
        // free yet.
        let is_dying =
            |id| self.executors.get(id).is_none_or(|it| it.footprint.kill_reason.is_some());
        if sample.executors.iter().any(|one| is_dying(&one.executor)) {
            return;
        }
        let physical = (held + sample.free_bytes).saturating_sub(reserve);
        self.memory.budget_bytes = physical.min(self.configured_memory_bytes());
        if held < reserve.min(self.configured_memory_bytes()) {
            return;
        }
        let mut excess = held.saturating_sub(self.memory.budget_bytes);
        excess = excess.saturating_sub(self.evict_idle(excess, |it| !it.keeps_state(), out));
        while excess > 0
            && let Some(victim) = self.eviction_victim(now)
        {
            excess = excess.saturating_sub(self.kill_for_memory(victim, KillReason::Evicted, out));
        }
        self.evict_idle(excess, |it| it.footprint.current_bytes >= reserve, out);
        // Kill the executor before the kernel does, because the kernel may kill the whole control
        // group. With swap the task may still finish, so it is spared.
        if sample.free_bytes < reserve / 2 && !sample.may_swap {
            let fills = |(_, it): &(&ExecutorId, &Executor)| {
                !it.is_stopping
                    && self.uses_most_memory(it)
                    && it.attempts().all(|id| self.may_run_again(id))
            };
            let filler = self.executors.iter().find(fills).map(|(id, _)| *id);
            if let Some(id) = filler {
                _ = self.kill_for_memory(id, KillReason::OutOfMemory, out);
            }
        }
    }

    fn update_footprint(&mut self, id: ExecutorId, bytes: u64, others_hold_memory: bool) {
        let Some(executor) = self.executors.get(&id) else { return };
        let attempt = executor.attempts().next().filter(|_| executor.is_busy());
        let batch = attempt.and_then(|id| self.batches.get(&self.attempts.get(&id)?.batch));
        let pieces = executor.pieces().iter().map(|loaded| self.memory_need(loaded.piece));
        let need_bytes = pieces.max().unwrap_or(0);
        let Some(executor) = self.executors.get_mut(&id) else { return };
        let footprint = &mut executor.footprint;
        if let Some(batch) = batch.filter(|batch| footprint.batch != Some(batch.data.batch)) {
            footprint.batch = Some(batch.data.batch);
            footprint.base_bytes = footprint.current_bytes;
        }
        footprint.current_bytes = bytes;
        footprint.need_bytes = need_bytes;
        if footprint.kill_reason.is_none() {
            footprint.others_hold_memory = others_hold_memory;
            footprint.base_bytes = footprint.base_bytes.min(bytes);
            footprint.leftover_bytes = footprint.leftover_bytes.min(bytes);
        }
        if let Some(batch) = batch {
            footprint.peak_bytes = footprint.peak_bytes.max(bytes);
            self.memory.raise_need(batch, footprint.growth_bytes());
        }
    }

    /// Kills spare executors for which `may_evict` holds, the largest first, until `excess` bytes
    /// are free. Returns the bytes that they held.
    fn evict_idle(
        &mut self,
        excess: u64,
        may_evict: impl Fn(&Executor) -> bool,
        out: &mut Vec<AgentAction>,
    ) -> u64 {
        let mut freed = 0;
        let mut ended = 0;
        while freed < excess {
            let spare =
                self.executors.iter().filter(|(_, it)| it.can_be_stopped() && may_evict(it));
            let Some((&id, _)) = spare.max_by_key(|(_, it)| it.footprint.current_bytes) else {
                break;
            };
            freed += self.kill_for_memory(id, KillReason::Evicted, out);
            ended += 1;
        }
        if ended > 0 {
            let text = format!(
                "memory is short: stopped {ended} idle executor processes to free {}",
                MemorySize(freed)
            );
            out.push(AgentAction::Warn(text));
        }
        freed
    }

    /// Picks the executor whose tasks started last, among those whose tasks may run again. The only
    /// busy executor is never picked, so that work goes on.
    fn eviction_victim(&self, now: Instant) -> Option<ExecutorId> {
        let staying =
            || self.executors.iter().filter(|(_, it)| !it.is_stopping && !it.can_be_stopped());
        let busy = || staying().filter(|(_, it)| it.is_busy()).map(|(_, it)| it);
        let are_several = busy().count() > 1;
        let is_crowded = busy().any(|it| it.footprint.others_hold_memory);
        let candidates = staying().filter(|(_, it)| {
            let is_of_use = if it.is_busy() { are_several } else { is_crowded };
            is_of_use && it.attempts().all(|id| self.may_run_again(id))
        });
        let youngest = candidates.max_by_key(|(_, it)| {
            let began = it.task_samples.oldest_start().unwrap_or(now);
            (!it.keeps_state(), it.is_busy(), began, Reverse(it.footprint.current_bytes))
        });
        youngest.map(|(id, _)| *id)
    }

    /// Kills an executor, and returns the bytes that it held.
    fn kill_for_memory(
        &mut self,
        id: ExecutorId,
        reason: KillReason,
        out: &mut Vec<AgentAction>,
    ) -> u64 {
        let Some(executor) = self.executors.get_mut(&id) else { return 0 };
        executor.is_stopping = true;
        executor.footprint.kill_reason = Some(reason);
        out.push(AgentAction::Kill { executor: id });
        executor.footprint.current_bytes
    }

    /// Whether an executor has most of the worker's memory, and the others have almost none.
    fn uses_most_memory(&self, executor: &Executor) -> bool {
        let Footprint { others_hold_memory, peak_bytes, .. } = executor.footprint;
        !others_hold_memory && peak_bytes >= self.memory.total_bytes / 4 * 3
    }

    /// Decides what happens to the `running` tasks of an executor that was killed for memory.
    /// Returns the cause of their failure, or `None` if they only count as evicted and run again.
    pub(crate) fn classify_memory_kill(
        &mut self,
        executor: &Executor,
        running: &[TaskKey],
        cause: &Cause,
        out: &mut Vec<AgentAction>,
    ) -> Option<Cause> {
        let took = MemorySize(executor.footprint.peak_bytes);
        let total = MemorySize(self.memory.total_bytes);
        let grant = |&(id, index): &TaskKey| self.batch_of(id)?.memory_grants.get(&index).copied();
        let granted = running.iter().filter_map(grant).max();
        // The task may fit in a new process, without what earlier tasks have leaked.
        let is_clean = executor.footprint.leftover_bytes <= self.memory.total_bytes / LEAK_DIVISOR;
        let has_run_out =
            executor.footprint.kill_reason == Some(KillReason::OutOfMemory) && is_clean;
        let fills = has_run_out && self.uses_most_memory(executor) && executor.suspended.is_empty();
        let had_all = has_run_out && granted.is_some_and(|bytes| bytes >= self.memory.budget_bytes);
        let failure = if fills && running.len() == 1 && executor.task_samples.contains(running[0]) {
            let name = &self.config.name;
            Some(Cause::Unplaceable {
                message: format!(
                    "the task took {took} of memory and needed more, although it ran alone on \
                     worker {name}, which has {total}: make the task smaller, or add a larger \
                     worker"
                ),
            })
        } else if fills || had_all || running.iter().any(|(id, _)| !self.may_run_again(*id)) {
            Some(out_of_memory_cause(cause, took, total))
        } else {
            None
        };
        let had = granted.unwrap_or(0).max(executor.footprint.growth_bytes());
        let next = had.max(self.memory.total_bytes / RESERVE_DIVISOR).max(1).saturating_mul(2);
        for &(attempt, index) in running {
            let batch_id = self.attempts.get(&attempt).map(|attempt_state| attempt_state.batch);
            let Some(batch) = batch_id.and_then(|id| self.batches.get_mut(&id)) else { continue };
            batch.memory_grants.insert(index, next);
            let task = TaskId { batch: batch.data.batch, index };
            let task = format!("task {task} of {}", batch.data.spec.label());
            out.push(AgentAction::Warn(match failure {
                Some(_) => {
                    format!("memory ran out: {task} was killed while using {took} of {total}")
                }
                None => format!(
                    "memory is short: {task} was stopped while using {took}, and runs again"
                ),
            }));
        }
        failure
    }
}

/// Builds the failure cause for a task that was killed for memory, when other processes left it too
/// little or it must not run again.
fn out_of_memory_cause(cause: &Cause, took: MemorySize, total: MemorySize) -> Cause {
    let output = match cause {
        Cause::ExecutorDied { stderr_tail, .. } => stderr_tail,
        _ => "",
    };
    let why = format!(
        "memory ran out when the task had taken {took}; its worker has {total} for all processes. \
         Declare how much memory the task needs, with the option `resources` or the flag \
         `--memory`\n{output}"
    );
    Cause::ExecutorDied { signal: Some(9), exit: None, stderr_tail: why.trim().into(), deaths: 1 }
}
