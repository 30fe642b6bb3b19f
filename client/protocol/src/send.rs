//! Sends messages to the leader, and resends them to a new leader. The send credit limits how many
//! bytes may be sent but not yet committed.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::batch_end::BatchEnd;
use allhands_common::execution::Dependency;
use allhands_common::id::{BatchId, JobId};
use allhands_common::limit::{SEGMENT_BYTES_MAX, UNCOMMITTED_SUBMIT_BYTES_MAX};
use allhands_common::sorted::SortedMap;
use allhands_common::wire::client::FromClient;
use bytes::Bytes;

use super::batch::{Outbox, PendingSegment};
use super::{Action, Batch, Client, JobKind, JobState, Peer, SendState};

/// How long a leader may omit a committed batch from its list before the batch counts as lost. A
/// single list may be stale or a duplicate, but no response is delayed for this long.
pub(crate) const UNKNOWN_BATCH_GRACE: Duration = Duration::from_secs(10);

/// The batches that wait to be sent, and counters for the limits on what may be in flight.
#[derive(Debug, Default)]
pub(crate) struct SendQueue {
    /// Batches with something to send, in order.
    pub(crate) entries: VecDeque<QueueEntry>,
    /// Batches held back by `batches_max`, in order.
    held_back: VecDeque<BatchId>,
    /// The number of argument segments received from callers.
    pub(crate) appended_segments: u64,
    /// The number of batches that were sent and have not ended. Batches of executions are not
    /// counted, because callers limit those separately.
    pub(crate) open_batches: usize,
    /// Argument bytes sent to the leader and not known to be committed.
    pub(crate) in_flight_bytes: usize,
}

/// An entry of the send queue: which part of a batch to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum QueueEntry {
    /// Sends all pending messages of an ordinary batch.
    WholeBatch(BatchId),
    /// Sends one segment, identified by its `order`, of a kept batch (a batch of executions).
    Segment(BatchId, u64),
    /// Sends a kept batch's control messages (open, cancel and seal), but no segments.
    Control(BatchId),
}

impl QueueEntry {
    const fn batch(self) -> BatchId {
        match self {
            Self::WholeBatch(batch) | Self::Segment(batch, _) | Self::Control(batch) => batch,
        }
    }

    /// Whether this entry sends `pending`. If the segment of a `Segment` entry was committed
    /// meanwhile, the entry sends none, so later segments keep their order.
    const fn includes(self, pending: &PendingSegment) -> bool {
        match self {
            Self::WholeBatch(_) => true,
            Self::Segment(_, order) => pending.order == order,
            Self::Control(_) => false,
        }
    }
}

impl SendQueue {
    /// Whether `pending` may be sent now. A segment that exceeds the whole credit goes alone, since
    /// it could otherwise never be sent.
    fn has_credit_for(&self, pending: &PendingSegment) -> bool {
        self.in_flight_bytes == 0
            || self.in_flight_bytes + pending.credit_bytes() <= UNCOMMITTED_SUBMIT_BYTES_MAX
    }

    /// Opens a batch, if possible with its first segment and its seal. Returns `false` if the
    /// credit has run out.
    fn send_opening(
        &mut self,
        entry: QueueEntry,
        job: JobId,
        batch: &mut Batch,
        send: &mut impl FnMut(FromClient),
    ) -> bool {
        let id = entry.batch();
        let is_cancelled = batch.cancel_reason.is_some();
        let outbox = &mut batch.outbox;

        let first = outbox.uncommitted.get(outbox.sent_segments);
        let first = first.filter(|pending| !is_cancelled && entry.includes(pending));
        if first.is_some_and(|pending| !self.has_credit_for(pending)) {
            return false;
        }

        // A batch that is resent to a new leader is counted already.
        self.open_batches += usize::from(!batch.keeps_outcomes && !outbox.was_sent);
        outbox.open_state = SendState::Sent;
        outbox.was_sent = true;

        // A first segment that does not fit into the same log entry follows as an append.
        let first = first.filter(|pending| {
            let dependencies = pending.dependencies.len() * Dependency::ENCODED_BYTES_MAX;
            let shared = batch.spec.encoded_bytes_max() + batch.context.len();
            shared + pending.segment.len() + dependencies <= SEGMENT_BYTES_MAX
        });
        if let Some(pending) = first {
            self.in_flight_bytes += pending.credit_bytes();
            outbox.sent_segments += 1;
            if let Some(needs) = pending.needs_message(id) {
                send(needs);
            }
        }

        let tasks = first.map_or(0, |pending| pending.task_count);
        let sealed =
            outbox.seal_state == SendState::Due && tasks == outbox.appended_tasks && !is_cancelled;
        if sealed {
            outbox.seal_state = SendState::Sent;
        }

        send(FromClient::OpenBatch {
            batch: id,
            sequence: batch.sequence,
            call_sequence: batch.first_sequence,
            job,
            spec: batch.spec.clone(),
            context: batch.context.clone().into(),
            tasks,
            segment: first.map_or_else(Bytes::new, |pending| pending.segment.clone()).into(),
            sealed,
            keeps_outcomes: batch.keeps_outcomes,
            dependencies: first.map_or_else(Vec::new, |pending| pending.dependencies.clone()),
        });
        true
    }

    /// Sends the unsent segments that `entry` includes. Returns `false` if the credit ran out
    /// first.
    fn send_appends(
        &mut self,
        entry: QueueEntry,
        outbox: &mut Outbox,
        send: &mut impl FnMut(FromClient),
    ) -> bool {
        let id = entry.batch();
        while let Some(pending) = outbox.uncommitted.get(outbox.sent_segments)
            && entry.includes(pending)
        {
            if !self.has_credit_for(pending) {
                return false;
            }
            self.in_flight_bytes += pending.credit_bytes();
            outbox.sent_segments += 1;

            if let Some(needs) = pending.needs_message(id) {
                send(needs);
            }
            send(FromClient::Append {
                batch: id,
                first_task: pending.first_task,
                tasks: pending.task_count,
                segment: pending.segment.clone().into(),
                dependencies: pending.dependencies.clone(),
            });
        }
        true
    }
}

impl Client {
    /// Sends the messages that are due, within the send credit.
    pub(crate) fn send_due(&mut self, out: &mut Vec<Action>) {
        let Some(peer) = self.leader else { return };
        let before = out.len();
        if self.config.job_kind != JobKind::Ordinary {
            self.request_job(peer, out);
            self.end_batches_if_refused(out);
        }
        let mut deferred = 0;
        while let Some(entry) = self.next_entry() {
            let Some(batch) = self.batches.get(&entry.batch()) else {
                self.send_queue.entries.pop_front();
                continue;
            };
            let JobState::Open(job) = self.job else {
                self.request_job(peer, out);
                break;
            };
            let is_new = !batch.keeps_outcomes && !batch.outbox.was_sent;
            if is_new && self.send_queue.open_batches >= self.config.batches_max {
                self.send_queue.entries.pop_front();
                self.send_queue.held_back.push_back(entry.batch());
                continue;
            }
            if self.has_unsent_dependencies(batch) {
                // Move the batch to the back, because the tasks that it depends on may be later in
                // the queue.
                self.send_queue.entries.rotate_left(1);
                deferred += 1;
                if deferred >= self.send_queue.entries.len() {
                    break;
                }
                continue;
            }
            if !self.stub_arguments(entry.batch(), peer, out)
                || !self.send_entry(entry, job, peer, out)
            {
                break;
            }
            deferred = 0;
            self.send_queue.entries.pop_front();
        }
        self.send_fetched(peer, out);
        let sent = out.len() > before;
        if sent || self.acknowledgements.are_due() {
            self.last_sent_at = self.now;
            self.send_acknowledgements(peer, out);
        }
    }

    /// The next queue entry. A batch held back by `batches_max` goes before later ones.
    fn next_entry(&mut self) -> Option<QueueEntry> {
        if self.send_queue.open_batches < self.config.batches_max
            && let Some(id) = self.send_queue.held_back.pop_front()
        {
            self.send_queue.entries.push_front(QueueEntry::WholeBatch(id));
        }
        self.send_queue.entries.front().copied()
    }

    /// Whether a batch's unsent segments depend on unsent tasks of this session. This is never true
    /// for batches of executions, which are sent in the order of submission.
    fn has_unsent_dependencies(&self, batch: &Batch) -> bool {
        let unsent = batch.outbox.uncommitted.iter().skip(batch.outbox.sent_segments);
        let is_unsent = |dependency: &Dependency| {
            let named = self.batches.get(&dependency.target.batch);
            named.is_some_and(|named| !named.outbox.has_sent(dependency.target.index))
        };
        !batch.keeps_outcomes && unsent.flat_map(|pending| &pending.dependencies).any(is_unsent)
    }

    /// Sends one queue entry. Returns `false` if the credit ran out first.
    fn send_entry(
        &mut self,
        entry: QueueEntry,
        job: JobId,
        peer: Peer,
        out: &mut Vec<Action>,
    ) -> bool {
        let id = entry.batch();
        let Some(batch) = self.batches.get_mut(&id) else { return true };
        let mut send = |message| out.push(Action::Send { peer, message });

        // A batch of executions is opened together with its first segment. If it were opened empty,
        // another call could refer to a task that the batch does not have yet.
        if batch.keeps_outcomes && batch.cancel_reason.is_none() && batch.outbox.is_untouched() {
            batch.outbox.is_queued = false;
            return true;
        }

        // Even a cancelled batch is opened: an earlier message about it may still be on its way to
        // this leader.
        if batch.outbox.open_state == SendState::Due
            && !self.send_queue.send_opening(entry, job, batch, &mut send)
        {
            return false;
        }

        let outbox = &mut batch.outbox;
        if let Some(reason) = &batch.cancel_reason {
            if outbox.cancel_state == SendState::Due {
                outbox.cancel_state = SendState::Sent;
                send(FromClient::Cancel { batch: id, reason: reason.clone() });
            }
            outbox.is_queued = false;
            return true;
        }

        if !self.send_queue.send_appends(entry, outbox, &mut send) {
            return false;
        }
        // The flag stands for the batch's own entry, which may still be behind a `Segment` entry.
        if !matches!(entry, QueueEntry::Segment(..)) {
            outbox.is_queued = false;
        }

        // Task cancellations and the seal are sent after the batch's last segment, by whichever
        // queue entry sends that segment.
        if outbox.sent_segments < outbox.uncommitted.len() {
            return true;
        }
        for range in core::mem::take(&mut outbox.unsent_cancels).iter() {
            send(FromClient::CancelTasks { batch: id, range });
        }
        if outbox.seal_state == SendState::Due {
            outbox.seal_state = SendState::Sent;
            send(FromClient::Seal { batch: id, tasks: outbox.appended_tasks });
        }
        true
    }

    pub(crate) fn send(&mut self, peer: Peer, message: FromClient, out: &mut Vec<Action>) {
        self.last_sent_at = self.now;
        out.push(Action::Send { peer, message });
    }

    pub(crate) fn send_attach(&self, peer: Peer, out: &mut Vec<Action>) {
        let open = self.batches.iter().filter(|(_, batch)| batch.is_open());
        let message = FromClient::Attach {
            session: self.config.session,
            low_water_mark: self.first_pending_request,
            batches: open.map(|(id, batch)| (*id, batch.inbox.received_segments)).collect(),
        };
        out.push(Action::Send { peer, message });
    }

    /// Resynchronises with a leader. `task_counts` lists the batches that the leader knows, with
    /// their committed task counts. Everything that the leader lacks is resent.
    pub(crate) fn resync_with_leader(
        &mut self,
        task_counts: &SortedMap<BatchId, u32>,
        peer: Peer,
        out: &mut Vec<Action>,
    ) {
        if self.job == JobState::Requested {
            self.job = JobState::Idle;
        }
        let mut forgotten = Vec::new();
        self.send_queue.entries.clear();
        self.send_queue.held_back.clear();
        for (id, batch) in self.batches.iter_mut() {
            batch.outbox.reset_for_resend();
            if let Some(tasks) = task_counts.get(id) {
                batch.outbox.commit(*tasks);
                batch.outbox.open_state = SendState::Committed;
                self.unknown_to_leader.remove(id);
                out.push(Action::Committed { batch: *id, tasks: *tasks });
            } else if batch.outbox.open_state == SendState::Committed && !batch.inbox.has_ended {
                // The leader may be responding to an `Attach` that was sent before the batch
                // existed, so allow a grace period.
                let since = *self.unknown_to_leader.entry(*id).or_insert(self.now);
                if self.now - since >= UNKNOWN_BATCH_GRACE {
                    forgotten.push(*id);
                }
            }
            batch.outbox.is_queued = true;
        }
        self.send_queue.entries = build_resend_queue(&self.batches);
        self.send_queue.in_flight_bytes = 0;
        self.resend_offers(peer, out);
        self.request_lineage(out);
        self.resend_persist_requests(peer, out);
        self.resend_pins(peer, out);
        self.resend_blob_requests(peer, out);
        self.requeue_value_messages();
        self.resend_cache_requests(peer, out);
        self.resend_awaited(peer, out);
        self.resend_cancels(peer, out);
        self.resume_attachment(peer, out);
        for id in forgotten {
            self.end_batch(id, BatchEnd::Forgotten, out);
        }
        self.acknowledgements.resend(self.now, peer, out);
    }
}

/// Builds the send queue for a new leader. The segments of executions come first, in their original
/// order, followed by all other messages.
fn build_resend_queue(batches: &SortedMap<BatchId, Batch>) -> VecDeque<QueueEntry> {
    let kept = batches.iter().filter(|(_, batch)| batch.keeps_outcomes);
    let segments = kept.flat_map(|(id, batch)| {
        batch.outbox.uncommitted.iter().map(|pending| (pending.order, *id))
    });
    let mut segments: Vec<(u64, BatchId)> = segments.collect();
    segments.sort_unstable();
    let segments = segments.into_iter().map(|(order, id)| QueueEntry::Segment(id, order));
    let rest = batches.iter().map(|(id, batch)| match batch.keeps_outcomes {
        true => QueueEntry::Control(*id),
        false => QueueEntry::WholeBatch(*id),
    });
    segments.chain(rest).collect()
}
