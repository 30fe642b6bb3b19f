//! The leader's table of clients: what is still to be sent to each, and when its lease expires. The
//! module `messages` handles their requests.

pub(super) mod deliver;
pub(super) mod detached;
pub(super) mod messages;
mod parked;

use alloc::collections::VecDeque;
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use core::time::Duration;

use allhands_common::execution::Awaited;
use allhands_common::id::{BatchId, RequestId, SessionId, Term, WorkerId};
use allhands_common::limit::UNCOMMITTED_SUBMIT_BYTES_MAX;
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_common::time::Instant;
use allhands_common::wire::client::{CommittedTasks, ToClient};

use super::timers::{SilenceCheck, Timers};
use super::view::messages::MessageBudget;
use super::{Config, Timer};
use crate::state::Batch;
use crate::{Action, Command, State};
use deliver::Delivery;

/// The clients, with the outcomes and notices that are still to be sent to each.
#[derive(Debug)]
pub(super) struct Clients {
    term: Term,
    /// How long a client may be silent, unless it has asked for another lease.
    default_lease: Duration,
    by_session: SortedMap<SessionId, ClientEntry>,
    deliveries: SortedMap<BatchId, Delivery>,
    /// Clients with unsent [`CommitNotices`].
    with_unsent_notices: SortedSet<SessionId>,
    /// Clients that are sent a message in this step anyway, so that their notices can be sent along
    /// with it.
    messaged_this_step: SortedSet<SessionId>,
    /// The latest sessions whose job an operator has cancelled, with that operator's name.
    cancelled_sessions: VecDeque<(SessionId, String)>,
    /// Parked sessions whose client has sent a message.
    returned_sessions: SortedSet<SessionId>,
}

/// A client that this leader knows of.
#[derive(Debug)]
struct ClientEntry {
    /// Whether the client is connected to this leader.
    is_attached: bool,
    /// Whether the client has ever attached to this leader. If so, the leader knows which blobs it
    /// offers.
    was_attached: bool,
    last_seen: Instant,
    /// The batches that the client listed in `Attach`, each with the number of outcome segments
    /// that it has received. Cleared when the leader responds.
    resumed_batches: Vec<(BatchId, u32)>,
    /// The client has received the responses to all requests with a lower id.
    lowest_open_request: RequestId,
    notices: CommitNotices,
    /// Rate limit for forwarding messages from tasks to this client.
    message_budget: MessageBudget,
    /// The number of slots that the client was last told.
    told_slots: Option<u32>,
}

/// Pending notices that tell a client how many tasks of its batches are committed. They are sent
/// with the next message to the client, or after a short delay.
#[derive(Debug, Default)]
struct CommitNotices {
    batches: SortedSet<BatchId>,
    /// Bytes of arguments that were committed.
    committed_bytes: u64,
    due_at: Option<Instant>,
}

/// How long a commit notice is held back in the hope of sending it along with another message.
const NOTICE_DELAY: Duration = Duration::from_millis(5);

/// Worker names per message. At up to 64 bytes each they take about 400 KiB, and a message's header
/// may have 6 MiB.
const WORKER_NAMES_PER_MESSAGE: usize = 4096;

/// A notice that covers this many committed bytes is sent at once, because the client may otherwise
/// run out of flow-control credit.
const NOTICE_FLUSH_BYTES: u64 = UNCOMMITTED_SUBMIT_BYTES_MAX as u64 / 16;

/// How many cancelled jobs a leader remembers for disconnected programs. Operators cancel jobs one
/// at a time, so this is ample.
const CANCELLED_JOBS_MAX: usize = 1024;

impl ClientEntry {
    /// A client that has not attached to this leader yet.
    fn unattached(now: Instant) -> Self {
        Self {
            told_slots: None,
            is_attached: false,
            was_attached: false,
            last_seen: now,
            resumed_batches: Vec::new(),
            lowest_open_request: RequestId(0),
            notices: CommitNotices::default(),
            message_budget: MessageBudget::default(),
        }
    }
}

impl Clients {
    /// Creates the table of a new leader, with an unattached client for every session in the
    /// replicated state.
    pub(super) fn resume(
        config: &Config,
        now: Instant,
        state: &State,
        timers: &mut Timers,
    ) -> Self {
        let mut clients = Self {
            term: config.term,
            default_lease: config.client_lease,
            by_session: SortedMap::new(),
            deliveries: SortedMap::new(),
            with_unsent_notices: SortedSet::new(),
            messaged_this_step: SortedSet::new(),
            cancelled_sessions: VecDeque::new(),
            returned_sessions: SortedSet::new(),
        };
        for session in state.sessions.keys() {
            timers.set(now + clients.lease_of(state, session), Timer::SessionLease(*session));
            clients.by_session.insert(*session, ClientEntry::unattached(now));
        }
        clients
    }

    pub(super) fn contains(&self, session: &SessionId) -> bool {
        self.by_session.contains_key(session)
    }

    pub(super) fn is_attached(&self, session: &SessionId) -> bool {
        self.by_session.get(session).is_some_and(|client| client.is_attached)
    }

    /// The clients without a connection, each with whether it has ever attached to this leader.
    pub(super) fn disconnected(&self) -> impl Iterator<Item = (&SessionId, bool)> {
        let away = self.by_session.iter().filter(|(_, client)| !client.is_attached);
        away.map(|(session, client)| (session, client.was_attached))
    }

    /// Notes that a client has lost its connection.
    pub(super) fn mark_disconnected(&mut self, session: SessionId) {
        if let Some(client) = self.by_session.get_mut(&session) {
            client.is_attached = false;
        }
    }

    /// Forgets a client, and tells it if its session cannot be resumed.
    pub(super) fn close(&mut self, state: &State, session: SessionId, out: &mut Vec<Action>) {
        if state.parked_job(session).is_none() {
            self.send(session, ToClient::SessionExpired, out);
        }
        self.by_session.remove(&session);
    }

    /// Notes that an operator has cancelled the job of a session.
    pub(super) fn note_cancelled(&mut self, session: SessionId, operator: String) {
        self.cancelled_sessions.truncate(CANCELLED_JOBS_MAX - 1);
        self.cancelled_sessions.push_front((session, operator));
    }

    /// Tells a client that its session was closed while it was disconnected. The client then
    /// submits its calls again, unless it has received a refusal first.
    fn send_session_expired(&self, session: SessionId, out: &mut Vec<Action>) {
        if let Some((_, operator)) = self.cancelled_sessions.iter().find(|(id, _)| *id == session) {
            let reason = format!(
                "{operator} cancelled this program's job while the program was disconnected"
            );
            let message = ToClient::Refused { batch: None, request: None, reason };
            out.push(Action::SendToClient { session, message });
        }
        out.push(Action::SendToClient { session, message: ToClient::SessionExpired });
    }

    pub(super) fn message_budget(&mut self, session: SessionId) -> Option<&mut MessageBudget> {
        Some(&mut self.by_session.get_mut(&session)?.message_budget)
    }

    /// Sends a client outcomes that it awaits.
    pub(super) fn send_outcomes(
        &mut self,
        session: SessionId,
        awaited: Vec<Awaited>,
        out: &mut Vec<Action>,
    ) {
        self.messaged_this_step.insert(session);
        out.push(Action::SendAwaited { session, awaited });
    }

    /// Tells clients the number of slots if it is news to them. They need it for their progress
    /// displays, for `n_jobs`, and to check that the cluster is ready.
    pub(super) fn announce_slots(&mut self, slots: u32, out: &mut Vec<Action>) {
        for (session, client) in self.by_session.iter_mut() {
            if client.is_attached && client.told_slots.replace(slots) != Some(slots) {
                let message = ToClient::Slots { slots };
                out.push(Action::SendToClient { session: *session, message });
            }
        }
    }

    /// Sends a message to a client if it is attached.
    pub(super) fn send(&mut self, session: SessionId, message: ToClient, out: &mut Vec<Action>) {
        if self.is_attached(&session) {
            self.messaged_this_step.insert(session);
            out.push(Action::SendToClient { session, message });
        }
    }

    /// How long a client may be silent before its session is closed.
    fn lease_of(&self, state: &State, session: &SessionId) -> Duration {
        let own = state.leases.get(session).map(|ms| Duration::from_millis((*ms).into()));
        own.unwrap_or(self.default_lease)
    }

    /// Closes a session whose lease has expired. `at` is when this check was due.
    pub(super) fn check_lease(
        &mut self,
        timers: &mut Timers,
        at: Instant,
        now: Instant,
        state: &State,
        session: SessionId,
        out: &mut Vec<Action>,
    ) {
        let Some(client) = self.by_session.get(&session) else { return };
        let lease = self.lease_of(state, &session);
        let next = match SilenceCheck::evaluate(client.last_seen + lease, at, now, lease) {
            SilenceCheck::RecheckAt(then) => then,
            SilenceCheck::TimedOut => {
                out.push(Action::Propose(match state.job_to_park(session) {
                    Some(_) => Command::ParkSession { session },
                    None => Command::CloseSession { session },
                }));
                now + lease
            }
        };
        timers.set(next, Timer::SessionLease(session));
    }

    /// Welcomes the client of a session that is now in the state.
    pub(super) fn on_session_opened(
        &mut self,
        slots: u32,
        state: &State,
        session: SessionId,
        out: &mut Vec<Action>,
    ) {
        if let Some(client) = self.by_session.get_mut(&session) {
            client.told_slots = Some(slots);
        }

        let message = ToClient::Attached { term: self.term, batches: Vec::new(), slots };
        self.send(session, message, out);
        self.send_worker_names(state, session, out);
    }

    /// Sends a client the names of all workers.
    fn send_worker_names(&mut self, state: &State, session: SessionId, out: &mut Vec<Action>) {
        let mut roster = state.workers.iter().map(|(id, record)| (*id, record.short_name()));
        loop {
            let names: Vec<_> = roster.by_ref().take(WORKER_NAMES_PER_MESSAGE).collect();
            if names.is_empty() {
                return;
            }
            self.send(session, ToClient::Workers(names), out);
        }
    }

    /// Sends all clients the name of a worker that has joined.
    pub(super) fn announce_worker(
        &mut self,
        state: &State,
        worker: WorkerId,
        out: &mut Vec<Action>,
    ) {
        let Some(record) = state.workers.get(&worker) else { return };
        let sessions: Vec<SessionId> = self.by_session.keys().copied().collect();
        for session in sessions {
            let names = vec![(worker, record.short_name())];
            self.send(session, ToClient::Workers(names), out);
        }
    }

    fn welcome_client(
        &mut self,
        slots: u32,
        state: &State,
        session: SessionId,
        out: &mut Vec<Action>,
    ) {
        let Some(client) = self.by_session.get_mut(&session) else { return };
        client.told_slots = Some(slots);
        let named: SortedMap<BatchId, u32> = client.resumed_batches.drain(..).collect();
        let owned_batch = |id: &BatchId| {
            let batch = state.batches.get(id)?;
            state.job_of(batch).filter(|job| job.session == session).map(|_| batch)
        };
        let batches: Vec<(BatchId, u32)> =
            named.keys().filter_map(|id| Some((*id, owned_batch(id)?.task_count))).collect();
        let message = ToClient::Attached { term: self.term, batches, slots };
        self.send(session, message, out);
        self.send_worker_names(state, session, out);
        // Ignore batches that the client did not list, because this may be a late `Attach` from an
        // old connection. A client that is done with a batch says so explicitly, on each
        // connection.
        for (id, received) in named.iter().filter(|(id, _)| owned_batch(id).is_some()) {
            self.redeliver(state, *id, *received, out);
            self.queue_commit_notice(state, *id, 0);
        }
    }

    /// Queues a notice of a batch's commit progress. `bytes` of arguments were newly committed.
    pub(super) fn queue_commit_notice(&mut self, state: &State, batch: BatchId, bytes: u64) {
        let batch_state = state.batches.get(&batch).filter(|batch| batch.depth() == 0);
        let Some(job) = batch_state.and_then(|batch| state.job_of(batch)) else {
            return;
        };
        if let Some(client) = self.by_session.get_mut(&job.session) {
            client.notices.batches.insert(batch);
            client.notices.committed_bytes += bytes;
            self.with_unsent_notices.insert(job.session);
        }
    }

    /// Sends the commit notices that are due, or whose client gets another message anyway. Skips a
    /// batch if the client already knows that it has ended.
    pub(super) fn flush_notices(
        &mut self,
        timers: &mut Timers,
        now: Instant,
        state: &State,
        out: &mut Vec<Action>,
    ) {
        let mut waiting = SortedSet::new();
        let messaged = core::mem::take(&mut self.messaged_this_step);
        for session in core::mem::take(&mut self.with_unsent_notices) {
            let Some(client) = self.by_session.get_mut(&session) else { continue };
            let notices = &mut client.notices;
            let due = *notices.due_at.get_or_insert(now + NOTICE_DELAY);
            if !messaged.contains(&session)
                && notices.committed_bytes < NOTICE_FLUSH_BYTES
                && now < due
            {
                timers.set(due, Timer::Wake);
                waiting.insert(session);
                continue;
            }
            let batches = core::mem::take(notices).batches.into_iter();
            let told = |id: &BatchId| self.deliveries.get(id).is_some_and(|d| d.is_end_sent());
            let appended: Vec<CommittedTasks> = batches
                .filter(|id| !told(id))
                .filter_map(|id| state.batches.get(&id).map(|batch| commit_progress(id, batch)))
                .collect();
            if !appended.is_empty() && client.is_attached {
                out.push(Action::SendToClient { session, message: ToClient::Appended(appended) });
            }
        }
        self.with_unsent_notices = waiting;
    }
}

/// How many tasks of a batch are committed. A stopped batch is reported as fully committed, so that
/// its client discards the tasks that it has not sent yet.
fn commit_progress(batch: BatchId, batch_state: &Batch) -> CommittedTasks {
    let stopped = batch_state.stop_reason().is_some();
    let tasks = if stopped { u32::MAX } else { batch_state.task_count };
    CommittedTasks { batch, tasks, sealed: batch_state.sealed || stopped }
}
