//! Work stealing between the executors of one worker.

use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::id::{AttemptId, ExecutorId};
use allhands_common::time::Instant;

use super::executors::LoadedPiece;
use super::{Agent, AgentAction, TakeBackAmount};

/// A queued piece (an executor's part of a range) is not moved at once if it is expected to take
/// less than this.
const STEAL_NS_MIN: u64 = 1_000_000;

/// How long an executor may report no progress before its tasks are stolen. It is also the pause
/// after a steal that found no tasks.
pub(crate) const STEAL_DELAY: Duration = Duration::from_millis(5);

impl Agent {
    /// Records the measured time per task for the attempt's batch.
    pub(crate) fn record_task_time(&mut self, attempt: AttemptId, tasks: u32, run_us: u64) {
        let Some(batch) = self.attempts.get(&attempt).map(|attempt| attempt.batch) else { return };
        if let Some(batch) = self.batches.get_mut(&batch).filter(|_| tasks > 0) {
            batch.ns_per_task = Some((run_us * 1000 / u64::from(tasks)).max(1));
        }
    }

    /// If a slot is free and no piece waits, takes unstarted tasks back from a busy executor.
    pub(crate) fn steal_work(&mut self, now: Instant, out: &mut Vec<AgentAction>) {
        let is_busy = || self.executors.values().any(|executor| executor.is_busy());
        if !self.waiting_pieces.is_empty()
            || !is_busy()
            || self.free.cpus == 0
            || self.is_saving_for_executor(now)
        {
            return;
        }
        let mut check_again = false;
        let mut best: Option<(u64, ExecutorId, AttemptId, TakeBackAmount)> = None;
        for (id, executor) in self.executors.iter().filter(|(_, executor)| executor.is_ready()) {
            if executor.kind.threads > 1 || !executor.required.fits(&self.free) {
                continue;
            }
            if executor.no_steal_until > now {
                check_again = true;
                continue;
            }
            for (place, LoadedPiece { piece, unfinished, .. }) in
                executor.pieces().iter().enumerate()
            {
                let Some(attempt) = self.attempts.get(&piece.attempt) else { continue };
                let fixed = self.must_move_whole(piece.attempt);
                // A task that has resumed belongs to no piece, and holds up the first one too.
                let is_held_up = !executor.resumed.is_empty() && !fixed;
                let is_queued = place > 0;
                let left = u64::from(unfinished.len());
                if !is_queued && !self.may_use_another_executor(piece.attempt) {
                    continue;
                }
                if left == 0
                    || attempt.cancelled
                    || attempt.tasks_to_return > 0
                    || !is_queued && (fixed || left < 2 && !is_held_up)
                {
                    continue;
                }
                let rest_ns = self.ns_per_task(attempt).map_or(u64::MAX, |task_ns| left * task_ns);
                // A short queued piece starts soon, unless the one before it takes unexpectedly
                // long.
                if executor.work_changed_at + STEAL_DELAY > now
                    && (!is_queued || rest_ns < STEAL_NS_MIN)
                {
                    check_again = true;
                    continue;
                }
                let share =
                    if is_queued || left < 2 { TakeBackAmount::All } else { TakeBackAmount::Half };
                let rank = if is_queued { u64::MAX } else { rest_ns };
                if best.as_ref().is_none_or(|best| best.0 < rank) {
                    best = Some((rank, *id, piece.attempt, share));
                }
            }
        }
        if let Some((_, executor, attempt, amount)) = best {
            // Only one steal is requested at a time. The executor responds at once, which triggers
            // the next steal.
            out.push(AgentAction::TakeBack { executor, attempt, amount });
            if let Some(executor_state) = self.executors.get_mut(&executor) {
                executor_state.work_changed_at = now;
            }
            check_again = true;
        }
        if check_again {
            self.next_steal_at = Some(now + STEAL_DELAY);
        }
    }
}
