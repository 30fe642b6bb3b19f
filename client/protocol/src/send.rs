//! Sends messages to the leader, within the send credit, and resends them to a new leader.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::batch_end::End;
use allhands_common::execution::Dependency;
use allhands_common::id::{BatchId, JobId};
use allhands_common::limit::{SEGMENT_BYTES_MAX, SUBMIT_BYTES_MAX};
use allhands_common::sorted::SortedMap;
use allhands_common::wire::client::FromClient;
use bytes::Bytes;

use super::batch::PendingSegment;
use super::{Action, Batch, Client, JobState, Peer, Purpose, SendState};

/// How long to keep asking a leader that does not list a committed batch. Its response may predate the batch or be a duplicate, but no response is delayed for this long.
pub(crate) const UNKNOWN_BATCH_GRACE: Duration = Duration::from_secs(10);

/// What waits to be sent, and how much of the leader's credit is used.
#[derive(Debug, Default)]
pub(crate) struct SendQueue {
    /// Batches with something to send, in order.
    pub(crate) turns: VecDeque<Turn>,
    /// Batches held back by `batches_max`, in order.
    waiting: VecDeque<BatchId>,
    /// The number of argument segments received from callers.
    pub(crate) given: u64,
    /// Batches that were sent and are not over, which an attach must list. Kept batches do not count: callers limit those.
    pub(crate) open_batches: usize,
    /// Argument bytes sent to the leader and not known to be committed.
    pub(crate) sent_bytes: usize,
}

/// An entry of the send queue: which part of a batch to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Turn {
    /// Everything of a batch that is not kept.
    All(BatchId),
    /// One segment of a kept batch, by its `order`.
    Segment(BatchId, u64),
    /// Everything of a kept batch except its segments.
    Rest(BatchId),
}

impl Turn {
    const fn batch(self) -> BatchId {
        match self {
            Self::All(batch) | Self::Segment(batch, _) | Self::Rest(batch) => batch,
        }
    }
}

impl Client {
    /// Sends the messages that are due, within the send credit.
    pub(crate) fn send_due(&mut self, out: &mut Vec<Action>) {
        let Some(peer) = self.leader else { return };
        let before = out.len();
        if self.config.purpose != Purpose::Own {
            self.ask_for_job(peer, out);
            self.end_refused(out);
        }
        let mut early = 0;
        while let Some(turn) = self.next_turn() {
            let Some(batch) = self.batches.get(&turn.batch()) else {
                self.queue.turns.pop_front();
                continue;
            };
            let JobState::Open(job) = self.job else {
                self.ask_for_job(peer, out);
                break;
            };
            let is_new = !batch.kept && !batch.outbox.was_sent;
            if is_new && self.queue.open_batches >= self.config.batches_max {
                self.queue.turns.pop_front();
                self.queue.waiting.push_back(turn.batch());
                continue;
            }
            if self.is_early(batch) {
                // The tasks that it depends on may be further back in the queue.
                self.queue.turns.rotate_left(1);
                early += 1;
                if early >= self.queue.turns.len() {
                    break;
                }
                continue;
            }
            if !self.stub_arguments(turn.batch(), peer, out)
                || !self.send_turn(turn, job, peer, out)
            {
                break;
            }
            early = 0;
            self.queue.turns.pop_front();
        }
        self.send_fetched(peer, out);
        let sent = out.len() > before;
        if sent || self.acknowledgements.are_due() {
            self.sent_at = self.now;
            self.acknowledge(peer, out);
        }
    }

    /// The next queue entry. A batch held back by `batches_max` goes before later ones.
    fn next_turn(&mut self) -> Option<Turn> {
        if self.queue.open_batches < self.config.batches_max
            && let Some(id) = self.queue.waiting.pop_front()
        {
            self.queue.turns.push_front(Turn::All(id));
        }
        self.queue.turns.front().copied()
    }

    /// Whether a batch's unsent segments depend on unsent tasks of this session. Never true of kept batches,
    /// which are sent in order.
    fn is_early(&self, batch: &Batch) -> bool {
        let unsent = batch.outbox.held.iter().skip(batch.outbox.sent);
        let is_unsent = |dependency: &Dependency| {
            let named = self.batches.get(&dependency.on.batch);
            named.is_some_and(|named| !named.outbox.has_sent(dependency.on.index))
        };
        !batch.kept && unsent.flat_map(|held| &held.dependencies).any(is_unsent)
    }

    /// Sends one queue entry. Returns `false` if the credit ran out first.
    fn send_turn(&mut self, turn: Turn, job: JobId, peer: Peer, out: &mut Vec<Action>) -> bool {
        let id = turn.batch();
        let Some(batch) = self.batches.get_mut(&id) else {
            return true;
        };
        let Batch { sequence, call, spec, context, outbox, cancelled, kept, .. } = batch;
        // A kept batch opens with its first segment. Opened empty, it could be referred to before it has a task.
        if *kept && cancelled.is_none() && outbox.is_untouched() {
            outbox.queued = false;
            return true;
        }
        // If this entry's segment was committed meanwhile, no other segment takes its turn.
        let has_turn = |held: &PendingSegment| match turn {
            Turn::All(_) => true,
            Turn::Segment(_, order) => held.order == order,
            Turn::Rest(_) => false,
        };
        let mut send = |message| out.push(Action::Send { peer, message });
        // Even a cancelled batch is opened: an earlier message about it may still be on its way to this leader.
        let has_room = |sent: usize, held: &PendingSegment| {
            sent == 0 || sent + held.cost() <= SUBMIT_BYTES_MAX
        };
        if outbox.opening == SendState::Due {
            let first = outbox.held.get(outbox.sent);
            let first = first.filter(|held| cancelled.is_none() && has_turn(held));
            if first.is_some_and(|held| !has_room(self.queue.sent_bytes, held)) {
                return false;
            }
            self.queue.open_batches += usize::from(!*kept && !outbox.was_sent);
            (outbox.opening, outbox.was_sent) = (SendState::Sent, true);
            let first =
                first.filter(|held| context.len() + held.segment.len() <= SEGMENT_BYTES_MAX);
            let (mut tasks, mut segment, mut dependencies) = (0, Bytes::new(), Vec::new());
            if let Some(held) = first {
                (tasks, segment) = (held.tasks, held.segment.clone());
                dependencies = held.dependencies.clone();
                held.needs_of(id).into_iter().for_each(&mut send);
                self.queue.sent_bytes += held.cost();
                outbox.sent += 1;
            }
            let sealed =
                outbox.sealing == SendState::Due && tasks == outbox.given && cancelled.is_none();
            if sealed {
                outbox.sealing = SendState::Sent;
            }
            send(FromClient::OpenBatch {
                batch: id,
                sequence: *sequence,
                call: *call,
                job,
                spec: spec.clone(),
                context: context.clone().into(),
                tasks,
                segment: segment.into(),
                sealed,
                kept: *kept,
                dependencies,
            });
        }
        if let Some(reason) = cancelled {
            if outbox.cancelling == SendState::Due {
                outbox.cancelling = SendState::Sent;
                send(FromClient::Cancel { batch: id, reason: reason.clone() });
            }
            outbox.queued = false;
            return true;
        }
        while let Some(held) = outbox.held.get(outbox.sent).filter(|held| has_turn(held)) {
            if !has_room(self.queue.sent_bytes, held) {
                return false;
            }
            self.queue.sent_bytes += held.cost();
            outbox.sent += 1;
            held.needs_of(id).into_iter().for_each(&mut send);
            send(FromClient::Append {
                batch: id,
                first: held.first,
                tasks: held.tasks,
                segment: held.segment.clone().into(),
                dependencies: held.dependencies.clone(),
            });
        }
        // Task cancels and the seal follow the last segment, whichever queue entry sends that.
        outbox.queued &= matches!(turn, Turn::Segment(..));
        if outbox.sent < outbox.held.len() {
            return true;
        }
        for range in core::mem::take(&mut outbox.unwanted_due).iter() {
            send(FromClient::CancelTasks { batch: id, range });
        }
        if outbox.sealing == SendState::Due {
            outbox.sealing = SendState::Sent;
            send(FromClient::Seal { batch: id, tasks: outbox.given });
        }
        true
    }

    pub(crate) fn send(&mut self, peer: Peer, message: FromClient, out: &mut Vec<Action>) {
        self.sent_at = self.now;
        out.push(Action::Send { peer, message });
    }

    pub(crate) fn attach(&self, peer: Peer, out: &mut Vec<Action>) {
        let open = self.batches.iter().filter(|(_, batch)| batch.is_open());
        let message = FromClient::Attach {
            session: self.config.session,
            low: self.low,
            batches: open.map(|(id, batch)| (*id, batch.inbox.received)).collect(),
        };
        out.push(Action::Send { peer, message });
    }

    /// Resynchronises with a leader that has listed the batches it knows: everything else is resent.
    pub(crate) fn resume(
        &mut self,
        task_counts: &SortedMap<BatchId, u32>,
        peer: Peer,
        out: &mut Vec<Action>,
    ) {
        if self.job == JobState::Asked {
            self.job = JobState::Idle;
        }
        let mut forgotten = Vec::new();
        self.queue.turns.clear();
        self.queue.waiting.clear();
        for (id, batch) in self.batches.iter_mut() {
            batch.outbox.again();
            if let Some(tasks) = task_counts.get(id) {
                batch.outbox.commit(*tasks);
                batch.outbox.opening = SendState::Done;
                batch.unknown_since = None;
                out.push(Action::Committed { batch: *id, tasks: *tasks });
            } else if batch.outbox.opening == SendState::Done && !batch.inbox.over {
                // The response may belong to an attach that predates the batch.
                let since = *batch.unknown_since.get_or_insert(self.now);
                if self.now - since >= UNKNOWN_BATCH_GRACE {
                    forgotten.push(*id);
                }
            }
            batch.outbox.queued = true;
        }
        self.queue.turns = turns(&self.batches);
        self.queue.sent_bytes = 0;
        self.offer_all(peer, out);
        self.persist_all(peer, out);
        self.keep_all(peer, out);
        self.want_all(peer, out);
        self.resume_values();
        self.ask_cache_again(peer, out);
        self.ask_all(peer, out);
        self.resend_cancels(peer, out);
        self.attach_again(peer, out);
        forgotten.into_iter().for_each(|id| self.end(id, End::Forgotten, out));
        self.acknowledgements.resend(self.now, peer, out);
    }
}

/// The send queue for a new leader: first the segments of kept batches, in their original order, then all the rest.
fn turns(batches: &SortedMap<BatchId, Batch>) -> VecDeque<Turn> {
    let kept = batches.iter().filter(|(_, batch)| batch.kept);
    let segments =
        kept.flat_map(|(id, batch)| batch.outbox.held.iter().map(|held| (held.order, *id)));
    let mut segments: Vec<(u64, BatchId)> = segments.collect();
    segments.sort_unstable();
    let segments = segments.into_iter().map(|(order, id)| Turn::Segment(id, order));
    let rest = batches.iter().map(|(id, batch)| match batch.kept {
        true => Turn::Rest(*id),
        false => Turn::All(*id),
    });
    segments.chain(rest).collect()
}
