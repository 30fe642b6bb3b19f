//! Requests the outcomes that the leader does not send by itself: those of batches that other
//! sessions or tasks submitted, and those that one task forwards from another. Each request is sent
//! once to each leader. The outcome of one of this session's own tasks is requested only after the
//! task is committed.

use alloc::vec::Vec;

use allhands_common::execution::{Awaited, OutcomeReply};
use allhands_common::id::{BatchId, TaskId};
use allhands_common::limit::AWAITED_OUTCOMES_MAX;
use allhands_common::sorted::SortedSet;
use allhands_common::wire::client::FromClient;

use super::{Action, Client, Peer};

#[derive(Debug, Default)]
pub(crate) struct AwaitedOutcomes {
    /// Outcomes that the leader was asked for.
    requested: SortedSet<Awaited>,
    /// Outcomes that the leader was not asked for yet.
    to_request: SortedSet<Awaited>,
}

impl Client {
    pub(crate) fn await_outcomes(&mut self, more: Vec<Awaited>, out: &mut Vec<Action>) {
        self.awaited_outcomes
            .to_request
            .extend(more.into_iter().filter(|one| !self.awaited_outcomes.requested.contains(one)));
        self.request_more_awaited(out);
    }

    pub(crate) fn stop_awaiting(&mut self, mut gone: Vec<Awaited>, out: &mut Vec<Action>) {
        gone.retain(|one| {
            !self.awaited_outcomes.to_request.remove(one)
                && self.awaited_outcomes.requested.remove(one)
        });
        if let Some(peer) = self.leader.filter(|_| !gone.is_empty()) {
            self.send(peer, FromClient::Unawait(gone), out);
        }
    }

    pub(crate) fn on_awaited_outcomes(
        &mut self,
        mut given: Vec<OutcomeReply>,
        out: &mut Vec<Action>,
    ) {
        given.retain(|one| self.awaited_outcomes.requested.remove(&one.awaited));
        if !given.is_empty() {
            out.push(Action::AwaitedOutcomes(given));
        }
        self.request_more_awaited(out);
    }

    /// Asks for awaited outcomes of a batch, after more of its tasks were committed.
    pub(crate) fn request_awaited_for_batch(&mut self, batch: BatchId, out: &mut Vec<Action>) {
        let first = Awaited { task: TaskId { batch, index: 0 }, follow: false };
        let next = self.awaited_outcomes.to_request.range(first..).next();
        if next.is_some_and(|one| one.task.batch == batch) {
            self.request_more_awaited(out);
        }
    }

    /// Repeats all requests for a new leader.
    pub(crate) fn resend_awaited(&mut self, peer: Peer, out: &mut Vec<Action>) {
        if !self.awaited_outcomes.requested.is_empty() {
            let all = self.awaited_outcomes.requested.iter().copied().collect();
            self.send(peer, FromClient::Await(all), out);
        }
        self.request_more_awaited(out);
    }

    /// Asks for more outcomes, up to `AWAITED_OUTCOMES_MAX` at a time.
    fn request_more_awaited(&mut self, out: &mut Vec<Action>) {
        let Some(peer) = self.leader.filter(|_| !self.awaited_outcomes.to_request.is_empty())
        else {
            return;
        };
        let is_known = |one: &&Awaited| {
            let own = self.batches.get(&one.task.batch);
            // If the batch is over, all its tasks are committed, even if no confirmation came.
            own.is_none_or(|own| own.inbox.has_ended || own.outbox.committed_tasks > one.task.index)
        };
        let room = AWAITED_OUTCOMES_MAX - self.awaited_outcomes.requested.len();
        let ask: Vec<Awaited> =
            self.awaited_outcomes.to_request.iter().filter(is_known).take(room).copied().collect();
        if ask.is_empty() {
            return;
        }
        for one in &ask {
            self.awaited_outcomes.to_request.remove(one);
            self.awaited_outcomes.requested.insert(*one);
        }
        self.send(peer, FromClient::Await(ask), out);
    }
}
