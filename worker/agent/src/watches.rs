//! Outcomes that tasks watch or poll for without blocking. The leader responds to a watch when the
//! outcome exists, and to a poll at once. Responses can be lost, so all open requests are resent
//! after a registration, and a few at each heartbeat.

use alloc::vec::Vec;

use allhands_common::execution::Awaited;
use allhands_common::id::ExecutorId;
use allhands_common::limit::WATCHED_OUTCOMES_MAX;
use allhands_common::time::Instant;
use allhands_common::wire::worker::FromWorker;

use super::executors::TaskKey;
use super::{Agent, AgentAction};

/// The most watches that are resent per heartbeat and executor. They take 5 KiB.
const RESENT_WATCHES_MAX: usize = 256;

/// A poll is resent after this many heartbeats without a response. The delay is short, because the
/// polling task waits meanwhile.
const RESEND_HEARTBEATS: u64 = 2;

impl Agent {
    /// Forwards a task's poll for an outcome to the leader.
    pub(crate) fn forward_poll(
        &mut self,
        id: ExecutorId,
        awaited: Awaited,
        out: &mut Vec<AgentAction>,
    ) {
        let Some(executor) = self.executors.get(&id) else { return };
        self.polls.entry(awaited).or_default().insert(id, self.heartbeats.count());
        if self.registration.is_accepted() {
            let owner = executor.kind.owner.clone();
            out.push(AgentAction::SendToLeader(FromWorker::Poll { owner, awaited }));
        }
    }

    /// Repeats overdue polls, or all polls if the leader is new.
    pub(crate) fn resend_polls(&mut self, is_new_leader: bool, out: &mut Vec<AgentAction>) {
        let now = self.heartbeats.count();
        let executors = &self.executors;
        for (of, by) in self.polls.iter_mut() {
            by.retain(|id, _| executors.contains_key(id));
            for (id, sent) in by.iter_mut() {
                let is_late = is_new_leader || *sent + RESEND_HEARTBEATS <= now;
                if let Some(executor) = executors.get(id).filter(|_| is_late) {
                    *sent = now;
                    let owner = executor.kind.owner.clone();
                    let awaited = *of;
                    out.push(AgentAction::SendToLeader(FromWorker::Poll { owner, awaited }));
                }
            }
        }
        self.polls.retain(|_, by| !by.is_empty());
    }

    /// Registers a task's watch on these outcomes.
    pub(crate) fn watch(
        &mut self,
        executor: ExecutorId,
        task: TaskKey,
        awaited: Vec<Awaited>,
        now: Instant,
        out: &mut Vec<AgentAction>,
    ) {
        let Some(executor_state) = self.executors.get_mut(&executor) else { return };
        executor_state.watches.add_awaited(task, &awaited, now);
        if self.registration.is_accepted() {
            let owner = executor_state.kind.owner.clone();
            out.push(AgentAction::SendToLeader(FromWorker::Watch { owner, awaited }));
        }
    }

    /// Repeats the next few watches, or all watches if the leader is new.
    pub(crate) fn resend_watches(&mut self, is_new_leader: bool, out: &mut Vec<AgentAction>) {
        for executor in self.executors.values_mut().filter(|executor| !executor.watches.is_empty())
        {
            let (most, last) = match is_new_leader {
                true => (usize::MAX, None),
                false => (RESENT_WATCHES_MAX, executor.last_resent_watch),
            };
            let of: Vec<Awaited> = executor.watches.awaited_after(last).take(most).collect();
            // After the last watch, start again from the first.
            executor.last_resent_watch = of.last().copied().filter(|_| !is_new_leader);
            let owner = &executor.kind.owner;
            let watch =
                |of: &[Awaited]| FromWorker::Watch { owner: owner.clone(), awaited: of.into() };
            out.extend(of.chunks(WATCHED_OUTCOMES_MAX).map(watch).map(AgentAction::SendToLeader));
        }
    }
}
