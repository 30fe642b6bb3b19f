//! Turns each message from a client into a proposal, or routes it to the part of the dispatcher
//! that handles it.

use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;

use allhands_common::blob::BlobRef;
use allhands_common::id::{BatchId, RequestId, SessionId};
use allhands_common::policy::BatchSpec;
use allhands_common::range::TaskRange;
use allhands_common::time::Instant;
use allhands_common::wire::client::{FromClient, ToClient};
use allhands_common::wire::driver;
use allhands_common::wire::resident::FromReader;

use super::ClientEntry;
use crate::dispatch::{Dispatcher, Timer, cancellation_error};
use crate::{Action, Command, Requester, State};

/// The attached client that has sent a message.
struct Sender {
    session: SessionId,
    /// The name in the client's certificate.
    owner: String,
    /// See [`ClientEntry::lowest_open_request`].
    lowest_open_request: RequestId,
}

impl Dispatcher {
    pub(in crate::dispatch) fn handle_client_message(
        &mut self,
        now: Instant,
        state: &State,
        session: SessionId,
        owner: String,
        message: FromClient,
        out: &mut Vec<Action>,
    ) {
        if let Some((_, parked_owner)) = state.parked_job(session) {
            // Nobody but its owner may resume or close a parked session.
            if parked_owner != owner {
                return self.clients.send_session_expired(session, out);
            }
            return self.clients.on_parked_message(session, &message, out);
        }

        if let FromClient::Attach { low_water_mark, batches: resumed_batches, .. } = message {
            let client = ClientEntry {
                is_attached: true,
                was_attached: true,
                resumed_batches,
                lowest_open_request: low_water_mark,
                ..ClientEntry::unattached(now)
            };
            return self.attach(state, session, owner, client, out);
        }

        let Some(client) = self.clients.by_session.get_mut(&session) else {
            // The state has the session if this very step resumes it.
            if !state.sessions.contains_key(&session) {
                self.clients.send_session_expired(session, out);
            }
            return;
        };
        // Nothing is lost: once it has attached, the client resends what the leader lacks.
        if !client.is_attached {
            return;
        }

        client.last_seen = now;
        let sender = Sender { session, owner, lowest_open_request: client.lowest_open_request };
        self.route_client_message(now, state, sender, message, out);
    }

    fn route_client_message(
        &mut self,
        now: Instant,
        state: &State,
        sender: Sender,
        message: FromClient,
        out: &mut Vec<Action>,
    ) {
        let Sender { session, owner, lowest_open_request } = sender;
        let is_own = |batch| is_own_batch(state, session, batch);

        match message {
            // `handle_client_message` has done all that these need.
            FromClient::Attach { .. } | FromClient::Heartbeat => {}
            // The shell handles these messages.
            FromClient::Program(_)
            | FromClient::WantWorker
            | FromClient::Reader(FromReader::WantAddress(_))
            | FromClient::Tree(..)
            | FromClient::FilterAnswer(..)
            | FromClient::Arguments(..)
            | FromClient::WantRelay { .. }
            | FromClient::ExpectedTasks(_)
            | FromClient::Exit(_)
            | FromClient::OfferCompression { .. }
            | FromClient::ProgramPiece { .. }
            | FromClient::QueryCache { .. } => {}

            // The session and its jobs.
            FromClient::Lease(ms) => {
                // The client repeats its lease after each attach, which need not cost a log entry.
                if state.leases.get(&session) != Some(&ms) {
                    out.push(Action::Propose(Command::Lease { session, ms }));
                }
            }
            FromClient::Detach => out.push(Action::Propose(Command::CloseSession { session })),
            FromClient::OpenJob { request, program, name, detached_retention_ms } => {
                out.push(Action::Propose(Command::OpenJob {
                    session,
                    request,
                    low_water_mark: lowest_open_request,
                    program,
                    name,
                    detached_retention_ms,
                }));
            }
            FromClient::AttachJob { request, job } => {
                out.push(Action::Propose(Command::AttachJob { session, request, job }));
            }
            FromClient::PollJob(job) => self.send_job_summary(state, session, job, out),
            FromClient::Collected { job, arrived } => {
                let is_own = state.jobs.get(&job).is_some_and(|it| it.session == session);
                if is_own && state.features().collections {
                    out.push(Action::Propose(Command::CollectJob { job, arrived }));
                }
            }
            FromClient::Rejected { task, cause } => {
                self.records.note_rejection(state, session, task, &cause);
            }
            FromClient::CancelJob { job, reason } => {
                if state.jobs.get(&job).is_some_and(|job_state| job_state.session == session) {
                    let remaining_failure = cancellation_error(reason);
                    out.push(Action::Propose(Command::StopJob { job, remaining_failure }));
                }
            }
            FromClient::CancelGroup { group } => cancel_group(state, session, &group, out),

            // Batches.
            FromClient::OpenBatch {
                batch,
                sequence,
                call_sequence,
                job,
                spec,
                context,
                tasks,
                segment,
                sealed,
                keeps_outcomes,
                dependencies,
            } => {
                let Some(spec) = self.admit_batch(state, session, batch, spec, out) else { return };
                out.push(Action::Propose(Command::OpenBatch {
                    session,
                    batch,
                    sequence,
                    call_number: call_sequence,
                    job,
                    spec,
                    context,
                    tasks,
                    segment,
                    sealed,
                    keeps_outcomes,
                    dependencies,
                }));
            }
            FromClient::Needs { batch, first_task, needs } if is_own(batch) => {
                self.blobs.set_needs(state, session, batch, first_task, needs);
            }
            FromClient::Append { batch, first_task: first, tasks, segment, dependencies }
                if is_own(batch) =>
            {
                let append = Command::Append { batch, first, tasks, segment, dependencies };
                out.push(Action::Propose(append));
            }
            FromClient::Seal { batch, tasks } if is_own(batch) => {
                out.push(Action::Propose(Command::Seal { batch, tasks }));
            }
            FromClient::Cancel { batch, reason } if is_own(batch) => {
                let remaining_failure = cancellation_error(reason);
                out.push(Action::Propose(Command::Stop { batch, remaining_failure }));
            }
            FromClient::CancelTasks { batch, range } if is_own(batch) => {
                let failed = cancellation_error("the caller no longer needs the result".into());
                out.push(Action::Propose(Command::CancelTasks { batch, range, failed }));
            }
            FromClient::Fetched { batch, tasks } if is_own(batch) => {
                self.on_results_fetched(state, batch, tasks);
            }
            FromClient::Dropped { batch, tasks }
                if is_own(batch) && state.features().resident_values =>
            {
                out.push(Action::Propose(Command::DropValues { batch, tasks }));
            }
            // No client may change a batch of another session.
            FromClient::Needs { .. }
            | FromClient::Append { .. }
            | FromClient::Seal { .. }
            | FromClient::Cancel { .. }
            | FromClient::CancelTasks { .. }
            | FromClient::Fetched { .. }
            | FromClient::Dropped { .. } => {}

            // Outcomes.
            FromClient::Read(batches) => self.clients.start_delivery(state, session, batches, out),
            FromClient::Acknowledge(batches) => self.on_acknowledged(state, session, batches, out),
            FromClient::Await(awaited) => {
                self.attempt_handler(now, state).recover_awaited(&awaited);
                self.graph.add_client_waits(state, session, awaited);
            }
            FromClient::Unawait(awaited) => {
                self.graph.remove_client_waits(state, session, &awaited);
            }
            FromClient::Reader(FromReader::Want(ids)) => {
                let requester = Requester::Session(session);
                self.values.on_values_requested(state, (requester, Some(&owner)), ids, out);
            }
            FromClient::Recovery(message) => {
                self.handle_recovery_message(now, state, session, message, out);
            }

            // Blobs.
            FromClient::Offer { blobs } => {
                let name = state.driver_of(session).map_or(owner, driver::holder_name);
                self.blob_handler().on_offers(session, &name, &blobs, out);
            }
            FromClient::Withdraw { blobs } => {
                self.blob_handler().on_offers_withdrawn(session, &blobs);
            }
            FromClient::WantBlob { blob, use_relay } => {
                self.find_blob_for_client(now, state, session, blob, use_relay, out);
            }
            FromClient::UnwantBlob { blob } => self.blobs.remove_session_want(session, blob),
            FromClient::Keep { blobs, is_complete } => {
                self.blob_handler().add_session_claims(session, blobs, is_complete);
            }
            FromClient::Release { blobs } => {
                self.blob_handler().release_session_claims(session, &blobs);
                self.blob_handler().discard_released(session, &blobs);
            }
            FromClient::Persist { job, blobs } => {
                out.push(Action::Propose(Command::Persist { session, job, blobs }));
            }
        }
    }

    fn attach(
        &mut self,
        state: &State,
        session: SessionId,
        owner: String,
        client: ClientEntry,
        out: &mut Vec<Action>,
    ) {
        let session_state = state.sessions.get(&session);
        if session_state.is_none()
            && (!client.resumed_batches.is_empty() || client.lowest_open_request > RequestId(0))
        {
            return self.clients.send_session_expired(session, out);
        }
        if session_state.is_some_and(|session_state| session_state.owner != owner) {
            let reason = "this session belongs to another identity".to_string();
            let message = ToClient::Refused { batch: None, request: None, reason };
            out.push(Action::SendToClient { session, message });
            return;
        }

        let lease = self.clients.lease_of(state, &session);
        self.timers.set(client.last_seen + lease, Timer::SessionLease(session));
        self.clients.by_session.insert(session, client);

        // After attaching, the client resends its blob offers, blob requests, waits for outcomes
        // and claims.
        self.blobs.remove_session(session);
        self.graph.clear_client_waits(session);
        self.blobs.unconfirm_claims(session);

        if session_state.is_none() {
            out.push(Action::Propose(Command::OpenSession { session, owner }));
            return;
        }
        self.resend_findings(state, session, out);
        self.clients.welcome_client(self.workers.slots(), state, session, out);
    }

    /// Returns the specification with which a batch is opened, or tells the client that the batch
    /// is refused.
    fn admit_batch(
        &mut self,
        state: &State,
        session: SessionId,
        batch: BatchId,
        mut spec: Arc<BatchSpec>,
        out: &mut Vec<Action>,
    ) -> Option<Arc<BatchSpec>> {
        if let Some(reason) = refusal_reason(&spec) {
            // The batch's needs have come ahead of it, and no log entry will remove them.
            self.blobs.chunk_needs.forget(batch);
            let refused = ToClient::Refused { batch: Some(batch), request: None, reason };
            self.clients.send(session, refused, out);
            return None;
        }

        // A driver holds no slot, since its calls may need all of them.
        if spec.options.is_driver && state.features().drivers {
            Arc::make_mut(&mut spec).policy.resources.cpus = 0;
        }
        Some(spec)
    }

    /// Handles a client's report of how many outcome segments it has consumed of each batch.
    fn on_acknowledged(
        &mut self,
        state: &State,
        session: SessionId,
        mut batches: Vec<(BatchId, u32)>,
        out: &mut Vec<Action>,
    ) {
        // Acknowledged outcomes are deleted, so another session must not acknowledge them.
        batches.retain(|(batch, _)| is_own_batch(state, session, *batch));
        if batches.is_empty() {
            return;
        }

        // The next outcomes are sent at once. Only the deletion has to wait for the log.
        for (batch, segments) in &batches {
            self.clients.on_consumed(state, *batch, *segments, out);
        }
        out.push(Action::Propose(Command::Acknowledge(batches)));
    }

    /// Handles a client's report that it has fetched the results of `tasks`.
    fn on_results_fetched(&mut self, state: &State, batch: BatchId, tasks: Vec<TaskRange>) {
        if !state.batches.contains_key(&batch) {
            // The batch is gone, and its workers were already told to forget it.
            return;
        }
        if let Some(active) = self.backlog.get_mut(&batch) {
            active.unfetched_results.remove_fetched(&tasks);
        }
        self.workers.notify_fetched(batch, &tasks);
        self.task_handler(state).requeue(batch);
    }

    /// Tells a client where it can get a blob, or that the blob is lost.
    fn find_blob_for_client(
        &mut self,
        now: Instant,
        state: &State,
        session: SessionId,
        blob: BlobRef,
        use_relay: bool,
        out: &mut Vec<Action>,
    ) {
        let requester = Requester::Session(session);
        let is_answered = self.refuse_lost_blob(now, state, requester, blob.id, out)
            || self.blob_handler().try_relay(now, requester, blob, use_relay, out);
        if !is_answered {
            self.blob_handler().on_session_wants_blob(session, blob, out);
        }
    }
}

/// Whether `session` may change `batch`. An unknown batch counts as its own, because a client does
/// not wait until the opening of a batch is committed.
fn is_own_batch(state: &State, session: SessionId, batch: BatchId) -> bool {
    let job = state.batches.get(&batch).and_then(|batch| state.job_of(batch));
    job.is_none_or(|job| job.session == session)
}

/// Proposes to cancel the tasks of `group` in each job of a session.
fn cancel_group(state: &State, session: SessionId, group: &str, out: &mut Vec<Action>) {
    for (job, _) in state.jobs.iter().filter(|(_, job_state)| job_state.session == session) {
        let failed = cancellation_error("the task's group was cancelled".into());
        out.push(Action::Propose(Command::CancelGroup { job: *job, group: group.into(), failed }));
    }
}

/// The reason why a batch with this specification is refused, if it is.
pub(in crate::dispatch) fn refusal_reason(spec: &BatchSpec) -> Option<String> {
    let policy = &spec.policy;
    if policy.n_jobs == 0 {
        return Some(
            "n_jobs is 0: give the number of tasks that may run at once, or -1 for all slots"
                .into(),
        );
    }
    if policy.batch_size == Some(0) {
        return Some(
            "batch_size is 0: set it to 1 or more, or leave it unset so that allhands chooses"
                .into(),
        );
    }
    if policy.resources.cpus == 0 {
        return Some("the tasks ask for 0 cpus: ask for at least 1".into());
    }
    if spec.functions.is_empty() {
        return Some("the call names no function; this is a bug in allhands".into());
    }
    None
}
