//! The program's half of the protocol. The shell around it, in the crate `allhands-session`, owns
//! links and clocks.
//!
//! Everything not known to be committed is kept and resent to each new leader. Resending is
//! idempotent, because a batch is identified by its id and an append by its position. Each batch's
//! outcome segments are numbered: duplicates are dropped, and early ones wait.
//!
//! `receive` handles messages from coordinators, and `send` produces messages to them. Nothing here
//! survives the process: the calls of a program that dies are cancelled when its lease runs out.
//!
//! Events go in, actions come out, and time is an argument. `no_std` keeps clocks, sockets and
//! threads out, so that the simulator drives the same code as the session.
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

mod acknowledge;
mod attachment;
mod awaits;
mod batch;
mod batch_ids;
mod blob_requests;
mod cache;
mod cancels;
mod direct;
mod event;
mod no_workers;
mod offers;
mod persist;
mod pins;
mod receive;
mod resident;
mod resubmission;
mod send;

pub use attachment::{AttachedJob, JobKind};
pub use batch_ids::BatchIdGenerator;
pub use direct::{WorkerEvent, WorkerLink};
pub use event::{Action, Event, Peer};
pub use resubmission::Resubmission;

use self::resident::ResidentValues;

use alloc::collections::VecDeque;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec;
use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::batch_end::BatchEnd;
use allhands_common::caching::CacheRequest;
use allhands_common::failure::{Cause, Failed};
use allhands_common::id::{
    BatchId, BlobId, ClusterId, CoordinatorId, JobId, RequestId, SessionId, Term,
};
use allhands_common::limit::HEARTBEAT_MS;
use allhands_common::planted::planted;
use allhands_common::policy::BatchSpec;
use allhands_common::program::Program;
use allhands_common::range::RangeSet;
use allhands_common::time::Instant;
use allhands_common::wire::client::{FromClient, Offer, PersistRequest};
use bytes::Bytes;

use acknowledge::Acknowledgements;
use attachment::Attachment;
use awaits::AwaitedOutcomes;
use batch::{Batch, Inbox, Outbox, PendingSegment, SendState};
use cancels::PendingCancel;
use direct::DirectLinks;
use no_workers::NoWorkersWarning;
use pins::Pins;
use send::{QueueEntry, SendQueue};

use allhands_common::sorted::SortedMap;

/// The client sends the leader a message at least this often.
const HEARTBEAT: Duration = Duration::from_millis(HEARTBEAT_MS);

/// A leader is assumed to have committed final acknowledgements and cancels after this long. Until
/// then, a new leader gets them again.
const RESEND_WINDOW: Duration = Duration::from_secs(10);

/// The most batches open at a leader at a time, besides [`KEPT_BATCHES_MAX`] kept ones. An attach
/// lists them all, with at most 21 bytes each, and must fit a frame's head of 6 MiB.
pub const BATCHES_MAX: usize = (1 << 18) - KEPT_BATCHES_MAX;
pub const KEPT_BATCHES_MAX: usize = 1 << 16;

/// The identity and settings of a session.
#[derive(Debug, Clone)]
pub struct Config {
    pub cluster: ClusterId,
    pub session: SessionId,
    pub program: Program,
    /// The job's name, shown to users.
    pub name: String,
    pub job_kind: JobKind,
    /// How long a call waits for a leader.
    pub leader_timeout: Duration,
    /// How long the cluster keeps the calls of a disconnected session. `None` for the cluster's
    /// default.
    pub lease: Option<Duration>,
    /// The most batches open at a leader at a time: [`BATCHES_MAX`], except in tests.
    pub batches_max: usize,
}

/// The state of a session.
#[derive(Debug)]
pub struct Client {
    config: Config,
    now: Instant,
    /// Connected links.
    peers: SortedMap<Peer, Option<CoordinatorId>>,
    /// The highest term heard of.
    term: Term,
    /// The leader of that term, once it has accepted the session.
    leader: Option<Peer>,
    leaderless_since: Instant,
    /// The peer that reported the previous session as expired, until a leader accepts the new one.
    expired_by: Option<Peer>,
    job: JobState,
    /// The reason, if the caller has cancelled the job. Sent to each leader.
    job_cancel_reason: Option<String>,
    attachment: Attachment,
    /// Number of the request that opens the job, or attaches to it.
    job_request: RequestId,
    /// All requests of this session below this number are answered.
    first_pending_request: RequestId,
    batches: SortedMap<BatchId, Batch>,
    queue: SendQueue,
    acknowledgements: Acknowledgements,
    /// Recent cancels of groups and of batches that the session does not track.
    cancels: VecDeque<PendingCancel>,
    /// Blobs that this process serves to others.
    offered: SortedMap<BlobId, Offer>,
    /// Blobs that workers must keep for a detached job, and do not keep yet.
    persisted: SortedMap<BlobId, PersistRequest>,
    /// Results whose holders this process has asked for, with their lengths.
    wanted_blobs: SortedMap<BlobId, u64>,
    /// Unanswered requests to the result cache.
    cache_requests: SortedMap<u64, CacheRequest>,
    awaited: AwaitedOutcomes,
    pins: Pins,
    direct: DirectLinks,
    residents: ResidentValues,
    last_sent_at: Instant,
    no_workers: NoWorkersWarning,
}

/// The state of the session's one job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum JobState {
    Idle,
    Requested,
    Open(JobId),
    /// The job was refused or is lost.
    Refused,
}

impl Client {
    pub fn new(config: Config, now: Instant) -> Self {
        Self {
            config,
            now,
            peers: SortedMap::new(),
            term: Term(0),
            leader: None,
            leaderless_since: now,
            expired_by: None,
            job: JobState::Idle,
            job_cancel_reason: None,
            attachment: Attachment::default(),
            job_request: RequestId(0),
            first_pending_request: RequestId(0),
            batches: SortedMap::new(),
            queue: SendQueue::default(),
            acknowledgements: Acknowledgements::default(),
            cancels: VecDeque::new(),
            offered: SortedMap::new(),
            persisted: SortedMap::new(),
            wanted_blobs: SortedMap::new(),
            cache_requests: SortedMap::new(),
            awaited: AwaitedOutcomes::default(),
            pins: Pins::default(),
            direct: DirectLinks::default(),
            residents: ResidentValues::default(),
            last_sent_at: now,
            no_workers: NoWorkersWarning::default(),
        }
    }

    /// Whether the session is attached to a leader.
    pub const fn has_leader(&self) -> bool {
        self.leader.is_some()
    }

    /// The leader that has accepted the session, and its term.
    pub fn leader(&self) -> Option<(Peer, Term)> {
        Some((self.leader?, self.term))
    }

    /// A batch's specification and context.
    pub fn spec_and_context(&self, batch: &BatchId) -> Option<(Arc<BatchSpec>, Bytes)> {
        let batch = self.batches.get(batch)?;
        Some((Arc::clone(&batch.spec), batch.context.clone()))
    }

    /// When a [`Event::Tick`] is due.
    pub fn next_deadline(&self) -> Option<Instant> {
        let own = match self.leader {
            Some(_) => {
                self.direct.next_deadline().into_iter().chain([self.last_sent_at + HEARTBEAT]).min()
            }
            None => {
                let waiting = self.batches.values().filter(|batch| batch.is_wanted());
                let deadlines = waiting.map(|batch| self.leader_deadline(batch));
                deadlines.chain(self.attachment_deadline()).chain(self.value_fetch_deadline()).min()
            }
        };
        own.into_iter().chain(self.residents.fetcher.next_deadline()).min()
    }

    /// When fetches of resident values stop waiting for a leader.
    fn value_fetch_deadline(&self) -> Option<Instant> {
        (!self.residents.fetcher.is_idle())
            .then(|| self.leaderless_since + self.config.leader_timeout)
    }

    /// When a batch stops waiting for a leader. Without a leader, the client also enforces the
    /// batch's deadline.
    fn leader_deadline(&self, batch: &Batch) -> Instant {
        let timeout_at = batch.opened_at.max(self.leaderless_since) + self.config.leader_timeout;
        batch.deadline().map_or(timeout_at, |deadline| deadline.min(timeout_at))
    }

    /// One step: handles the events, then sends the messages that are due.
    pub fn handle(
        &mut self,
        now: Instant,
        events: impl IntoIterator<Item = Event>,
        out: &mut Vec<Action>,
    ) {
        self.now = now;
        for event in events {
            if matches!(event, Event::Detach) {
                return self.detach(out);
            }
            self.handle_event(event, out);
        }
        self.expire_probe();
        self.send_due(out);
        self.fetch_values(out);
        self.direct.drop_ended(&self.batches);
    }

    fn detach(&self, out: &mut Vec<Action>) {
        let all = || self.peers.keys().copied().collect();
        let peers: Vec<Peer> = self.leader.map_or_else(all, |leader| vec![leader]);
        let detach = |peer| Action::Send { peer, message: FromClient::Detach };
        out.extend(peers.into_iter().map(detach));
    }

    fn handle_event(&mut self, event: Event, out: &mut Vec<Action>) {
        match event {
            Event::LinkUp { peer, coordinator } => {
                self.peers.insert(peer, coordinator);
                self.attach(peer, out);
                self.offer_program(peer, out);
            }
            Event::LinkDown { peer } => {
                self.peers.remove(&peer);
                self.expired_by.take_if(|on| *on == peer);
                if self.leader == Some(peer) {
                    self.lose_leader();
                }
            }
            Event::Received { peer, message } => self.receive(peer, message, out),
            Event::Unreachable { worker } => self.request_relay(worker, out),
            Event::Worker(link, event) => self.handle_worker_event(link, event, out),
            Event::Open { batch, sequence, call, spec, context, kept } => {
                self.open(batch, sequence, call, spec, context, kept);
            }
            Event::Append { batch, tasks, segment, dependencies, needs } => {
                let order = self.queue.appended_segments;
                self.append(
                    batch,
                    PendingSegment { first: 0, tasks, segment, dependencies, needs, order },
                );
            }
            Event::Release { batch } => self.release(batch),
            Event::FetchValue { value, is_urgent } => self.residents.fetcher.want(value, is_urgent),
            Event::CancelValueFetch(id) => self.residents.fetcher.remove_queued(&id),
            Event::DropValue { task, bytes } => self.drop_value(task, bytes),
            Event::Await(outcomes) => self.await_outcomes(outcomes, out),
            Event::StopAwaiting(outcomes) => self.stop_awaiting(outcomes, out),
            Event::Seal { batch } => {
                self.change(batch, |outbox| outbox.seal_state = SendState::Due);
            }
            Event::Consumed { batch, segments } => match self.batches.contains_key(&batch) {
                true => self.consume(batch, segments),
                false => self.consume_attached(batch, segments, out),
            },
            Event::Cancel { batch, reason } => self.cancel(batch, reason),
            Event::CancelTasks { batch, range } => match self.batches.get(&batch) {
                Some(own) if !own.inbox.has_ended => self.change(batch, |outbox| {
                    outbox.cancelled_tasks.insert(range);
                    outbox.unsent_cancels.insert(range);
                }),
                // The batch was called by a task, or has ended and forwarded to another execution.
                Some(_) | None => self.send_cancel(FromClient::CancelTasks { batch, range }, out),
            },
            // The session's own batches are also cancelled one by one.
            Event::CancelGroup { group } => {
                self.send_cancel(FromClient::CancelGroup { group }, out);
            }
            Event::Offer { blobs } => self.offer(blobs, out),
            Event::Withdraw { blobs } => self.withdraw(blobs, out),
            Event::Persist { blobs } => self.persist(blobs, out),
            Event::Pin { blobs } => self.pin(blobs, out),
            Event::Recomputed { blob, by } => self.on_recomputed(blob, by, out),
            Event::Unpin { blobs } => self.unpin(blobs, out),
            Event::Fetched { batch, tasks } => self.note_fetched(batch, tasks),
            Event::WantBlob { blob, via_relay } => self.request_blob(blob, via_relay, out),
            Event::CacheRequest { request_id, request: query } => {
                self.send_cache_request(request_id, query, out);
            }
            Event::UnwantBlob { blob } => self.cancel_blob_request(blob, out),
            Event::Read { batches } => self.read(batches, out),
            Event::StopReading => self.stop_reading(),
            Event::RequestJobSummary => self.request_summary(out),
            Event::CancelJob { reason } => {
                self.job_cancel_reason.get_or_insert(reason);
                self.send_job_cancel(out);
            }
            Event::Tick => self.tick(out),
            Event::Detach => self.detach(out),
        }
    }

    fn open(
        &mut self,
        batch: BatchId,
        sequence: u32,
        call: u32,
        spec: Arc<BatchSpec>,
        context: Bytes,
        is_kept: bool,
    ) {
        let outbox = Outbox { open_state: SendState::Due, queued: !is_kept, ..Outbox::default() };
        let opened = Batch {
            sequence,
            call,
            spec,
            context,
            opened_at: self.now,
            outbox,
            inbox: Inbox::default(),
            is_kept,
            has_handles: is_kept,
            dropped: RangeSet::new(),
            cancel_reason: None,
            unknown_since: None,
        };
        self.batches.insert(batch, opened);
        // A kept batch is opened with its first segment.
        if !is_kept {
            self.queue.entries.push_back(QueueEntry::All(batch));
        }
    }

    fn append(&mut self, id: BatchId, segment: PendingSegment) {
        let order = segment.order;
        self.queue.appended_segments += 1;
        match self.batches.get_mut(&id) {
            Some(batch) if batch.is_kept && !batch.inbox.has_ended => {
                batch.outbox.append(segment);
                self.queue.entries.push_back(QueueEntry::Segment(id, order));
            }
            _ => self.change(id, |outbox| outbox.append(segment)),
        }
    }

    fn release(&mut self, id: BatchId) {
        if let Some(batch) = self.batches.get_mut(&id) {
            batch.has_handles = false;
            let consumed = batch.inbox.consumed;
            self.consume(id, consumed);
        }
    }

    /// Changes a batch's outbox and queues the batch, unless it is over.
    fn change(&mut self, id: BatchId, change: impl FnOnce(&mut Outbox)) {
        let Some(batch) = self.batches.get_mut(&id).filter(|batch| !batch.inbox.has_ended) else {
            return;
        };
        change(&mut batch.outbox);
        if !batch.outbox.queued {
            batch.outbox.queued = true;
            self.queue.entries.push_back(match batch.is_kept {
                true => QueueEntry::Control(id),
                false => QueueEntry::All(id),
            });
        }
    }

    fn cancel(&mut self, id: BatchId, reason: String) {
        let Some(batch) = self.batches.get_mut(&id) else {
            return;
        };
        if !batch.outbox.was_sent {
            self.batches.remove(&id);
            return;
        }
        if batch.cancel_reason.is_some() {
            return;
        }
        self.queue.sent_bytes -= batch.outbox.sent_bytes();
        batch.outbox.uncommitted.clear();
        batch.outbox.sent = 0;
        batch.cancel_reason = Some(reason);
        let segments = batch.inbox.received;
        self.change(id, |outbox| outbox.cancel_state = SendState::Due);
        self.consume(id, segments);
    }

    fn consume(&mut self, id: BatchId, segments: u32) {
        let Some(batch) = self.batches.get_mut(&id) else {
            return;
        };
        let taken = batch.inbox.consume(segments);
        if taken.is_none() && !batch.is_done() {
            return;
        }
        self.acknowledgements.bytes += taken.unwrap_or(0);
        if !batch.inbox.is_ack_queued {
            batch.inbox.is_ack_queued = true;
            self.acknowledgements.waiting.push(id);
        }
    }

    fn tick(&mut self, out: &mut Vec<Action>) {
        let now = self.now;
        if let Some(peer) = self.leader {
            self.acknowledgements.forget_old(now);
            if now - self.last_sent_at >= HEARTBEAT && !self.acknowledge(peer, out) {
                self.send(peer, FromClient::Heartbeat, out);
            }
            if self.batches.values().any(|batch| batch.unknown_since.is_some()) {
                self.attach(peer, out);
            }
            self.report_no_workers(out);
            self.forget_cancels();
            return;
        }
        self.give_up_attachment(out);
        if self.value_fetch_deadline().is_some_and(|at| at <= now) {
            self.give_up_values(out);
        }
        let has_timed_out = |batch: &Batch| batch.is_wanted() && self.leader_deadline(batch) <= now;
        let lost: Vec<(BatchId, BatchEnd)> = self
            .batches
            .iter()
            .filter(|(_, batch)| has_timed_out(batch))
            .map(|(id, batch)| (*id, self.timeout_end(batch)))
            .collect();
        for (batch, end) in lost {
            out.push(Action::End { batch, end });
            self.cancel(batch, "the calling program lost contact with all coordinators".into());
        }
    }

    /// The end of a batch that has waited too long for a leader.
    fn timeout_end(&self, batch: &Batch) -> BatchEnd {
        let limit_ms = batch.spec.policy.deadline_ms;
        match limit_ms.filter(|_| batch.deadline().is_some_and(|deadline| deadline <= self.now)) {
            // The same failure that a leader would report.
            Some(limit_ms) => {
                let cause = Cause::DeadlinePassed { limit_ms };
                let rest = Some(Failed { cause, worker: None, attempt: None, tries: 0 });
                BatchEnd::Complete { rest }
            }
            None => BatchEnd::Leaderless {
                waited: self.now - batch.opened_at.max(self.leaderless_since),
                reached: !self.peers.is_empty(),
                fatal_error: None,
            },
        }
    }
}

#[cfg(test)]
mod tests;
