//! Outcomes that must be asked for: those of other sessions' or tasks' batches, and forwarded ones. Each leader is asked once.
//! A task of the session's own batch is asked for only after it is committed.

use alloc::vec::Vec;

use allhands_common::execution::{Awaited, Given};
use allhands_common::id::BatchId;
use allhands_common::limit::AWAITED_MAX;
use allhands_common::sorted::SortedSet;
use allhands_common::wire::client::FromClient;

use super::{Action, Client, Peer};

#[derive(Debug, Default)]
pub(crate) struct Awaits {
    /// Outcomes that the leader was asked for.
    asked: SortedSet<Awaited>,
    /// Outcomes that the leader was not asked for yet.
    to_ask: SortedSet<Awaited>,
}

impl Client {
    pub(crate) fn await_outcomes(&mut self, more: Vec<Awaited>, out: &mut Vec<Action>) {
        self.awaits.to_ask.extend(more.into_iter().filter(|one| !self.awaits.asked.contains(one)));
        self.ask_more(out);
    }

    pub(crate) fn unawait(&mut self, mut gone: Vec<Awaited>, out: &mut Vec<Action>) {
        gone.retain(|one| !self.awaits.to_ask.remove(one) && self.awaits.asked.remove(one));
        if let Some(peer) = self.leader.filter(|_| !gone.is_empty()) {
            self.send(peer, FromClient::Unawait(gone), out);
        }
    }

    pub(crate) fn given(&mut self, mut given: Vec<Given>, out: &mut Vec<Action>) {
        given.retain(|one| self.awaits.asked.remove(&one.of));
        if !given.is_empty() {
            out.push(Action::Given(given));
        }
        self.ask_more(out);
    }

    /// Asks for awaited outcomes of a batch, after more of its tasks were committed.
    pub(crate) fn ask_of(&mut self, batch: BatchId, out: &mut Vec<Action>) {
        if self.awaits.to_ask.iter().any(|one| one.task.batch == batch) {
            self.ask_more(out);
        }
    }

    /// Repeats all requests for a new leader.
    pub(crate) fn ask_all(&mut self, peer: Peer, out: &mut Vec<Action>) {
        if !self.awaits.asked.is_empty() {
            let all = self.awaits.asked.iter().copied().collect();
            self.send(peer, FromClient::Await(all), out);
        }
        self.ask_more(out);
    }

    /// Asks for more outcomes, up to `AWAITED_MAX` at a time.
    fn ask_more(&mut self, out: &mut Vec<Action>) {
        let Some(peer) = self.leader.filter(|_| !self.awaits.to_ask.is_empty()) else { return };
        let is_known = |one: &&Awaited| {
            let own = self.batches.get(&one.task.batch);
            // If the batch is over, all its tasks are committed, even if no confirmation came.
            own.is_none_or(|own| own.inbox.over || own.outbox.committed > one.task.index)
        };
        let room = AWAITED_MAX - self.awaits.asked.len();
        let ask: Vec<Awaited> =
            self.awaits.to_ask.iter().filter(is_known).take(room).copied().collect();
        if ask.is_empty() {
            return;
        }
        for one in &ask {
            self.awaits.to_ask.remove(one);
            self.awaits.asked.insert(*one);
        }
        self.send(peer, FromClient::Await(ask), out);
    }
}
