//! A deferred call is replaced by a newer, equal call if it has not started yet. Only the leader
//! knows which calls have started, so it proposes to forward each unstarted call to the newer one.
//! The log makes that final.

use alloc::vec::Vec;

use allhands_common::id::{BatchId, TaskId};
use allhands_common::policy::EqualCalls;
use allhands_common::range::TaskRange;
use allhands_common::wire::worker::ALL_TASKS;

use crate::dispatch::attempts::NOT_YET_SENT;
use crate::dispatch::handlers::{AttemptHandler, TaskHandler};
use crate::{Action, Batch, Command, State};

impl TaskHandler<'_> {
    /// Makes a deferred task pending again, because the newer call that should have replaced it was
    /// cancelled.
    pub(in crate::dispatch) fn on_forward_failed(&mut self, task: TaskId) {
        let TaskId { batch, index } = task;
        let one = TaskRange::new(index, index + 1);
        let Some(active) = self.backlog.get_mut(&batch) else { return };
        active.awaiting_commit.remove(one);
        active.pending.insert(one);
        self.register_dependencies(batch, one);
        self.apply_delay(batch, one);
        self.requeue(batch);
    }
}

impl AttemptHandler<'_> {
    /// Replaces `task` with a newer equal call. If the task is already assigned, asks its worker to
    /// return it, which succeeds only if it has not started.
    pub(in crate::dispatch) fn supersede(&mut self, task: TaskId, out: &mut Vec<Action>) {
        let TaskId { batch, index } = task;
        if self.workers.is_resuming() {
            // This leader does not know yet what is running. `supersede_all` catches up later.
            return;
        }
        let Some(active) = self.backlog.activate(self.state, batch) else { return };
        if active.mark_awaiting_commit(index) {
            out.push(Action::Propose(Command::Forward { task }));
            return self.task_handler().requeue(batch);
        }
        let attempts: Vec<_> = active.attempts.iter().copied().collect();
        for id in attempts {
            if let Some(attempt) = self.attempts.get(&id)
                && attempt.open.contains(index)
                && !attempt.blocked.contains(index)
                && attempt.sent_in_message != NOT_YET_SENT
                && attempt.may_retract(self.now)
            {
                self.attempts.retract(self.workers, self.now, id, ALL_TASKS);
            }
        }
    }

    /// After a worker has returned `range`, supersedes each of its tasks for which a newer equal
    /// call exists.
    pub(in crate::dispatch) fn supersede_returned(
        &mut self,
        id: BatchId,
        range: TaskRange,
        out: &mut Vec<Action>,
    ) {
        let links = self.state.batches.get(&id).and_then(Batch::links);
        let keyed = links.map(|links| links.call_keys.range(range.start..range.end));
        let tasks =
            keyed.into_iter().flatten().map(|(index, _)| TaskId { batch: id, index: *index });
        let older: Vec<TaskId> = tasks.filter(|task| is_superseded(self.state, *task)).collect();
        for task in older {
            self.supersede(task, out);
        }
    }

    /// Supersedes all outdated deferred calls, once a new leader knows what is running.
    pub(in crate::dispatch) fn supersede_all(&mut self, out: &mut Vec<Action>) {
        let tasks = self.state.batches.iter().flat_map(|(id, batch)| {
            let keys = batch.links().into_iter().flat_map(|links| links.call_keys.keys());
            keys.map(|index| TaskId { batch: *id, index: *index })
        });
        let older: Vec<TaskId> = tasks.filter(|task| is_superseded(self.state, *task)).collect();
        for task in older {
            self.supersede(task, out);
        }
    }
}

/// Whether a task is a deferred call for which a newer equal call exists.
fn is_superseded(state: &State, task: TaskId) -> bool {
    let batch = state.batches.get(&task.batch);
    let policy = batch.map(|batch| &batch.spec.policy.equal_calls);
    matches!(policy, Some(Some(EqualCalls::Defer { .. })))
        && state.newest_equal_call(task).is_some()
}
