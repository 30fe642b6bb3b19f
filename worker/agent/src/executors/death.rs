//! The death of an executor: which task is to blame, and what becomes of the others.

use alloc::vec::Vec;

use allhands_common::failure::Cause;
use allhands_common::id::{AttemptId, ExecutorId};
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::wire::worker::RangeEnd;

use super::{LoadedPiece, TaskKey};
use crate::holdings::Piece;
use crate::samples::SampledTasks;
use crate::{Agent, AgentAction};

/// Whose fault an executor's death is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Blame {
    Task(TaskKey),
    /// One of the executor's tasks is at fault, but it is not known which.
    Unknown,
    /// The executor was evicted to free memory, or needed a new workspace.
    Nobody,
}

/// How an executor has died.
#[derive(Debug, Clone, Copy)]
struct Death<'a> {
    running: &'a [TaskKey],
    blame: Blame,
    cause: &'a Cause,
    task_samples: &'a SampledTasks,
}

impl Agent {
    /// Handles an executor's death. If exactly one task ran, that task is charged; if several ran,
    /// the culprit is unknown. Unstarted tasks go to another executor of this worker.
    pub(super) fn handle_executor_death(
        &mut self,
        id: ExecutorId,
        running: &[(AttemptId, u32)],
        culprit: Option<(AttemptId, u32)>,
        cause: &Cause,
        out: &mut Vec<AgentAction>,
    ) {
        let Some(executor) = self.executors.remove(&id) else { return };
        self.free.add(&executor.allocated);
        // If the executor has no tasks of its first job, that job may have ended before sending its
        // files. The failed start then does not count against other jobs.
        let mut batches = executor.pieces.iter().filter_map(|one| self.batch_of(one.piece.attempt));
        let has_first_job = batches.any(|batch| batch.data.job == executor.first_job);
        if !executor.phase.has_started() && !executor.is_stopping && has_first_job {
            // Only the files of these calls are missing. The program's other calls may need
            // different files, so the program has not failed.
            if matches!(cause, Cause::Unlent { .. }) {
                for LoadedPiece { piece, .. } in &executor.pieces {
                    self.end_without_outcome(
                        piece.attempt,
                        piece.range,
                        RangeEnd::Refused { cause: cause.clone() },
                    );
                }
                return;
            }
            if self.programs.record_failed_start(executor.kind.program) {
                self.waiting_pieces.extend(executor.pieces.iter().map(|loaded| loaded.piece));
                let message = match cause {
                    Cause::Program { message } => message.clone(),
                    _ => alloc::format!("the program does not start on this worker: {cause}"),
                };
                return self
                    .handle_program_failure(executor.kind.program, &Cause::Program { message });
            }
        }
        // If the executor was killed to stop a cancelled task, no other task is to blame.
        let cancelled = |id: &AttemptId| self.attempts.get(id).is_some_and(|a| a.cancelled);
        let begun = executor.suspended.tasks().chain(&executor.resumed);
        let stopped = running.iter().chain(begun).find(|(id, _)| cancelled(id)).copied();
        // The task that timed out may have ended at the last moment, and another may have started.
        let is_late = matches!(cause, Cause::TimedOut { .. });
        let is_for_memory =
            executor.footprint.kill_reason.is_some() && !is_late && stopped.is_none();
        let verdict =
            is_for_memory.then(|| self.classify_memory_kill(&executor, running, cause, out));
        let blame = match (culprit.or(stopped), running) {
            (Some(task), _) => Blame::Task(task),
            _ if verdict == Some(None) || executor.is_outdated => Blame::Nobody,
            (None, [only]) if !is_late => Blame::Task(*only),
            (None, _) => Blame::Unknown,
        };
        let cause = verdict.as_ref().and_then(Option::as_ref).unwrap_or(cause);
        let death = Death { running, blame, cause, task_samples: &executor.task_samples };
        for LoadedPiece { piece, unfinished, .. } in &executor.pieces {
            self.recover_unfinished_tasks(piece.attempt, unfinished, death, false);
        }
        // Resumed and blocked tasks belong to no piece, so they are recovered separately.
        let begun = executor.resumed.iter().chain(executor.suspended.tasks());
        for (attempt, index) in begun {
            let open = RangeSet::from_range(TaskRange::new(*index, *index + 1));
            self.recover_unfinished_tasks(*attempt, &open, death, true);
        }
        self.return_pieces_if_draining();
    }

    /// Reports or requeues the tasks of a dead executor's piece that have no outcome.
    fn recover_unfinished_tasks(
        &mut self,
        id: AttemptId,
        open: &RangeSet,
        death: Death<'_>,
        waited: bool,
    ) {
        let Death { running, blame, cause, task_samples } = death;
        let Some(attempt) = self.attempts.get(&id) else { return };
        let cancelled = attempt.cancelled;
        let batch = self.batches.get(&attempt.batch);
        let idempotent = batch.is_none_or(|batch| batch.data.spec.policy.idempotent);
        let mut rest = open.clone();
        let begun = running.iter().filter(|(of, _)| *of == id).map(|(_, index)| *index + 1).max();
        for (_, index) in running.iter().filter(|(of, index)| *of == id && open.contains(*index)) {
            let one = TaskRange::new(*index, *index + 1);
            let is_culprit = blame == Blame::Task((id, *index));
            let innocent = !is_culprit && blame != Blame::Unknown;
            if innocent && idempotent && !cancelled {
                continue;
            }
            rest.remove(one);
            if let Cause::TimedOut { limit_ms } = cause
                && is_culprit
                && !cancelled
                && let Some(outcome) =
                    self.timeout_outcome_with_stack(task_samples, (id, *index), cause)
            {
                self.complete_or_defer(id, one, outcome, limit_ms.saturating_mul(1000), Vec::new());
                continue;
            }
            let how = match is_culprit {
                _ if cancelled => RangeEnd::Cancelled,
                true => RangeEnd::Killed { cause: cause.clone() },
                false => RangeEnd::Bystander,
            };
            self.end_without_outcome(id, one, how);
        }
        for range in rest.iter() {
            if cancelled {
                self.end_without_outcome(id, range, RangeEnd::Cancelled);
                continue;
            }
            let begun = if waited { range.end } else { begun.unwrap_or(0) };
            let cut = begun.clamp(range.start, range.end);
            let begun = TaskRange::new(range.start, cut);
            let unbegun = TaskRange::new(cut, range.end);
            if !unbegun.is_empty() {
                self.waiting_pieces.push_front(Piece { attempt: id, range: unbegun });
            }
            // The next try is a new attempt, which the leader must number.
            if !begun.is_empty() {
                self.end_without_outcome(
                    id,
                    begun,
                    if idempotent { RangeEnd::Interrupted } else { RangeEnd::Bystander },
                );
            }
        }
    }
}
