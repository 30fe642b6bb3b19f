//! Handles messages from coordinators, and tracks which of them leads.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use allhands_common::batch_end::BatchEnd;
use allhands_common::failure::Failed;
use allhands_common::id::{BatchId, CoordinatorId, RequestId, SegmentId, SessionId, Term};
use allhands_common::range::TaskRange;
use allhands_common::wire::client::{CommittedTasks, FromClient, ToClient};
use bytes::Bytes;

use super::{Action, AttachedJob, Client, JobState, Peer, SendState};

/// The contents of [`ToClient::Outcomes`], whose fields are described there.
struct OutcomeSegment {
    sequence: u32,
    range: TaskRange,
    bytes: Bytes,
    is_last: bool,
}

impl Client {
    pub(crate) fn receive(&mut self, peer: Peer, message: ToClient, out: &mut Vec<Action>) {
        match message {
            // The session's I/O loop handles these messages, because it owns the connections and
            // the files.
            ToClient::Members(_)
            | ToClient::Tree(..)
            | ToClient::FilterQuestion(..)
            | ToClient::JobOutputs(_)
            | ToClient::Holdup(_) => {}

            // The session and the cluster.
            ToClient::Attached { term, batches, slots } => {
                self.on_session_attached(peer, term, batches, slots, out);
            }
            ToClient::Leader { term, leader } => self.follow_leader(term, leader, out),
            ToClient::SessionExpired => self.on_session_expired(peer, out),
            ToClient::Refused { batch, request, reason } => {
                self.on_refused(batch, request, reason, out);
            }
            ToClient::Slots { slots } => self.update_slots(slots, out),
            ToClient::Workers(names) => out.push(Action::WorkerNames(names)),

            // The job and its program.
            ToClient::JobOpened { request, job } => {
                self.on_job_opened(request, job, out);
            }
            ToClient::JobAttached { request, job, name, batches, has_more } => {
                let attached = AttachedJob { job, name, batches };
                self.on_job_attached(request, attached, has_more, peer, out);
            }
            ToClient::JobProgress(summary) => {
                self.on_summary_received();
                out.push(Action::JobSummary(summary));
            }
            ToClient::WantProgram { program, piece } => {
                out.push(Action::SendProgram { peer, program, piece });
            }
            ToClient::HasProgram(program) => self.on_program_stored(peer, program, out),

            // Batches and their outcomes.
            ToClient::Appended(batches) => {
                for appended in batches {
                    self.on_tasks_committed(appended, out);
                }
            }
            ToClient::Outcomes { batch, sequence, range, segment, is_last } => {
                let segment = OutcomeSegment { sequence, range, bytes: segment.bytes, is_last };
                self.on_outcomes(batch, segment, out);
            }
            ToClient::SegmentUnreadable { batch, segment, reason } => {
                self.on_segment_unreadable(batch, segment, &reason, out);
            }
            ToClient::Ended { batch, segments, remaining_failure } => {
                self.on_batch_ended(batch, segments, remaining_failure, out);
            }
            ToClient::AwaitedOutcomes(replies) => self.on_awaited_outcomes(replies, out),
            ToClient::Notes(notes) => out.push(Action::Notes(notes)),
            ToClient::CacheHits { batch, range, segment } => {
                out.push(Action::CacheHits { batch, range, segment: segment.bytes });
            }
            ToClient::CacheResponse { request, response } => {
                self.on_cache_response(request, response, out);
            }

            // Direct links with workers.
            ToClient::AllowDirect => self.direct_links.stubs_allowed = true,
            ToClient::Dial(worker) => self.dial_worker(worker, out),
            ToClient::DialRelay { relay, worker } => {
                if let JobState::Open(job) = self.job {
                    out.push(Action::DialRelay { job, relay, worker });
                }
            }
            ToClient::WantArguments(worker, wanted) => {
                let arguments = self.direct_links.serve_arguments(wanted);
                self.send(peer, FromClient::Arguments(worker, arguments), out);
            }

            // Values and blobs.
            ToClient::Reader(message) => self.on_reader_message(message, out),
            ToClient::Recovery(message) => self.on_recovery_message(peer, message, out),
            ToClient::BlobWanted { blob, requester } => {
                // The leader may not know yet that the offer is withdrawn, or its file changed.
                if self.offered_blobs.get(&blob).is_some_and(|offer| offer.changed_path.is_none()) {
                    out.push(Action::BlobWanted { blob, by: requester });
                }
            }
            ToClient::Holders { blob, holders } => {
                if self.wanted_blobs.contains_key(&blob) {
                    out.push(Action::BlobHolders { blob, holders });
                }
            }
            ToClient::BlobLost { blob } => self.on_blob_lost(blob, out),
            ToClient::Placements(placements) => self.on_placements(placements, out),
            ToClient::Hold(blobs) => self.set_needed_by_tasks(blobs, true, out),
            ToClient::Release(blobs) => self.set_needed_by_tasks(blobs, false, out),
        }
    }

    /// Makes `peer` the leader. `task_counts` has the batches that it knows.
    fn on_session_attached(
        &mut self,
        peer: Peer,
        term: Term,
        task_counts: Vec<(BatchId, u32)>,
        slots: u32,
        out: &mut Vec<Action>,
    ) {
        // A leader that was replaced may not know it yet, and could commit nothing.
        if term < self.term {
            return;
        }
        self.term = term;
        self.leader = Some(peer);
        self.expiry_reported_by = None;
        self.update_slots(slots, out);

        // Whatever was sent to an earlier leader may have been lost with it.
        if let Some(lease) = self.config.lease {
            let ms = u32::try_from(lease.as_millis()).unwrap_or(u32::MAX);
            self.send(peer, FromClient::Lease(ms), out);
        }
        self.offer_program(peer, out);
        self.resync_with_leader(&task_counts.into_iter().collect(), peer, out);
    }

    /// Handles the refusal of a batch, of a request, or else of the whole session.
    fn on_refused(
        &mut self,
        batch: Option<BatchId>,
        request: Option<RequestId>,
        reason: String,
        out: &mut Vec<Action>,
    ) {
        if let Some(id) = batch {
            return self.on_batch_refused(id, BatchEnd::Refused(reason), out);
        }

        if let Some(request) = request {
            if self.is_pending_job_request(request) {
                self.on_job_refused(request, reason, out);
            }
            return;
        }

        let ids: Vec<BatchId> = self.batches.keys().copied().collect();
        for id in ids {
            self.on_batch_refused(id, BatchEnd::Refused(reason.clone()), out);
        }
    }

    /// Delivers the segments of a batch that are now in order.
    fn on_outcomes(&mut self, id: BatchId, segment: OutcomeSegment, out: &mut Vec<Action>) {
        let Some(batch) = self.batches.get_mut(&id) else {
            return self.on_attached_outcomes(id, segment, out);
        };
        let OutcomeSegment { sequence, range, bytes, is_last } = segment;
        let is_wanted = batch.cancel_reason.is_none();
        let may_be_rerun = batch.keeps_outcomes && self.is_lineage_allowed;

        let outbox = &mut batch.outbox;
        let mut is_missing = false;
        batch.inbox.receive(sequence, range, bytes, |range, segment| {
            // Tasks with an outcome need not be cancelled, neither now nor at the next leader.
            outbox.cancelled_tasks.remove(range);
            outbox.unsent_cancels.remove(range);
            if !is_wanted || is_missing {
                return;
            }

            // This comes first, because resolving the outcomes frees the arguments.
            if may_be_rerun {
                self.direct_links.pass_on_arguments(id, range, &segment, out);
            }
            match self.direct_links.resolve_outcomes(id, range, segment) {
                Some(segment) => out.push(Action::Deliver { batch: id, range, segment }),
                None => is_missing = true,
            }
        });

        if is_missing {
            let why =
                "the tasks have finished, but no worker delivered their results to this program";
            self.fail_unreadable(id, why.into(), out);
        }

        if is_last {
            self.on_batch_ended(id, sequence + 1, None, out);
        } else {
            self.end_if_complete(id, out);
        }
    }

    /// Like [`Self::on_outcomes`], for a batch of a job that this session has attached to.
    fn on_attached_outcomes(
        &mut self,
        id: BatchId,
        segment: OutcomeSegment,
        out: &mut Vec<Action>,
    ) {
        let Some(inbox) = self.attached_inbox(id) else { return };
        let OutcomeSegment { sequence, range, bytes, is_last } = segment;
        inbox.receive(sequence, range, bytes, |range, segment| {
            out.push(Action::Deliver { batch: id, range, segment });
        });

        if is_last {
            inbox.reported_end = Some((sequence + 1, None));
        }
        self.end_attached_if_complete(id, out);
    }

    fn on_segment_unreadable(
        &mut self,
        batch: BatchId,
        segment: SegmentId,
        reason: &str,
        out: &mut Vec<Action>,
    ) {
        let why = format!("segment {segment}: {reason}");
        if self.batches.contains_key(&batch) {
            self.fail_unreadable(batch, why, out);
        } else if self.attached_inbox(batch).is_some() {
            self.end_attached_batch(batch, BatchEnd::Unreadable(why), out);
        }
    }

    fn fail_unreadable(&mut self, batch: BatchId, why: String, out: &mut Vec<Action>) {
        out.push(Action::EndBatch { batch, end: BatchEnd::Unreadable(why) });
        self.cancel_batch(
            batch,
            "the calling program could not fetch or decode the results of this call".into(),
        );
    }

    fn on_tasks_committed(&mut self, appended: CommittedTasks, out: &mut Vec<Action>) {
        let CommittedTasks { batch: id, tasks, sealed } = appended;
        let Some(batch) = self.batches.get_mut(&id) else {
            return;
        };
        self.send_queue.in_flight_bytes -= batch.outbox.commit(tasks);
        batch.outbox.open_state = SendState::Committed;
        if sealed {
            batch.outbox.seal_state = SendState::Committed;
        }
        out.push(Action::Committed { batch: id, tasks });
        self.request_awaited_for_batch(id, out);
    }

    fn on_batch_ended(
        &mut self,
        id: BatchId,
        segments: u32,
        rest: Option<Failed>,
        out: &mut Vec<Action>,
    ) {
        let Some(batch) = self.batches.get_mut(&id) else {
            let Some(inbox) = self.attached_inbox(id) else { return };
            inbox.reported_end = Some((segments, rest));
            return self.end_attached_if_complete(id, out);
        };
        batch.inbox.reported_end = Some((segments, rest));
        if batch.cancel_reason.is_some() {
            batch.inbox.received_segments = segments;
        }
        self.end_if_complete(id, out);
    }

    /// Reports the end of a batch, once all its segments have arrived.
    fn end_if_complete(&mut self, id: BatchId, out: &mut Vec<Action>) {
        let Some(batch) = self.batches.get_mut(&id) else {
            return;
        };
        let received = batch.inbox.received_segments;
        if let Some(remaining_tasks_error) = batch.inbox.take_end() {
            self.direct_links.drop_batch(id);
            self.send_queue.in_flight_bytes -= batch.outbox.sent_bytes();
            self.send_queue.open_batches -=
                usize::from(!batch.keeps_outcomes && batch.outbox.was_sent);
            batch.outbox.uncommitted.clear();
            batch.outbox.sent_segments = 0;
            if batch.cancel_reason.is_none() {
                out.push(Action::EndBatch {
                    batch: id,
                    end: BatchEnd::Complete { remaining_tasks_error },
                });
            }
        }
        let is_over = batch.inbox.has_ended;
        if batch.cancel_reason.is_some() {
            self.mark_consumed(id, received);
        } else if batch.is_done() {
            let consumed = batch.inbox.consumed_segments;
            self.mark_consumed(id, consumed);
        }
        if is_over {
            self.request_awaited_for_batch(id, out);
        }
    }

    /// Handles the refusal of a batch. If part of it is committed, as when an append is refused,
    /// the batch is cancelled. Otherwise the cluster would keep it open and run that part.
    fn on_batch_refused(&mut self, id: BatchId, end: BatchEnd, out: &mut Vec<Action>) {
        let Some(batch) = self.batches.get(&id) else {
            return;
        };
        if batch.outbox.open_state != SendState::Committed {
            return self.end_batch(id, end, out);
        }
        if batch.is_awaited() {
            out.push(Action::EndBatch { batch: id, end });
            self.cancel_batch(
                id,
                "the cluster refused to accept other tasks of the same call".into(),
            );
        }
    }

    /// Ends and removes a batch that the cluster does not have.
    pub(crate) fn end_batch(&mut self, id: BatchId, end: BatchEnd, out: &mut Vec<Action>) {
        let Some(batch) = self.batches.remove(&id) else {
            return;
        };
        self.direct_links.drop_batch(id);
        self.send_queue.in_flight_bytes -= batch.outbox.sent_bytes();
        self.send_queue.open_batches -= usize::from(!batch.keeps_outcomes && batch.is_open());
        if batch.cancel_reason.is_none() && !batch.inbox.has_ended {
            out.push(Action::EndBatch { batch: id, end });
        }
    }

    pub(crate) fn end_all_batches(&mut self, end: &BatchEnd, out: &mut Vec<Action>) {
        let ids: Vec<BatchId> = self.batches.keys().copied().collect();
        for id in ids {
            self.end_batch(id, end.clone(), out);
        }
    }

    /// Handles an expired lease: ends all batches, and starts a new session with a new id.
    fn on_session_expired(&mut self, peer: Peer, out: &mut Vec<Action>) {
        // The leader repeats `SessionExpired` for each message that was already on its way.
        if self.expiry_reported_by.replace(peer) == Some(peer) {
            return;
        }
        self.end_all_batches(&BatchEnd::Expired, out);
        self.acknowledgements.recent_final_acks.clear();
        self.pending_cancels.clear();
        let renewed = blake3::derive_key("allhands 2026 next session", &self.config.session.0);
        self.config.session = SessionId::from_hash(renewed.into());
        out.push(Action::SessionReplaced(self.config.session));
        // Reset the request counter: a leader treats an unknown session that claims completed
        // requests as expired.
        self.first_pending_request = RequestId(0);
        self.on_lease_expired(out);
        self.clear_leader();
        self.send_attach(peer, out);
    }

    /// Attaches to the leader that a coordinator has named.
    fn follow_leader(&mut self, term: Term, leader: CoordinatorId, out: &mut Vec<Action>) {
        if term < self.term {
            return;
        }
        if term > self.term {
            self.term = term;
            self.clear_leader();
        }
        if self.leader.is_some() {
            return;
        }
        let may_be_leader = |id: &Option<CoordinatorId>| id.is_none_or(|id| id == leader);
        let peers: Vec<Peer> =
            self.peers.iter().filter(|(_, id)| may_be_leader(id)).map(|(peer, _)| *peer).collect();
        for peer in peers {
            self.send_attach(peer, out);
        }
    }

    pub(crate) fn clear_leader(&mut self) {
        if self.leader.take().is_some() {
            self.leaderless_since = self.now;
        }
    }
}
