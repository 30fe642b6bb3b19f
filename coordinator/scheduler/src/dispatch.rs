//! The leader's soft state: which worker runs which tasks, which tasks wait, and which messages are
//! due.
//!
//! Nothing here is replicated. A new leader calls [`Dispatcher::resume`] once the first entry of
//! its own term is applied, and rebuilds the rest from the workers' registrations and inventories.
//!
//! Nothing runs before it is committed: batches, cancels and outcomes are learned from applied
//! entries only ([`Event::Applied`]).
//!
//! Each part of the dispatcher is a type with private fields. Operations that involve several parts
//! are methods of the [`handlers`]. The dispatcher itself routes events, runs the operations that
//! involve nearly all parts, and responds to operators.
//!
//! | what is decided | where |
//! |---|---|
//! | which worker gets which tasks, and how many at a time | `place` |
//! | which tasks wait, and which batch is next | `backlog` |
//! | the start of a range on a worker, and what follows from reports about it | `attempts` |
//! | dependencies between tasks, and waits for outcomes | `graph` |
//! | where blobs are, and which workers fetch or keep them | `blobs` |
//! | when the log stores a value that workers keep | `values` |
//! | that a lost value is computed again | `recovery` |
//! | the load of workers, orders to them, and their loss | `workers` |
//! | on which workers a function fails, although it succeeds elsewhere | `health` |
//! | messages to clients, and the delivery of outcomes | `clients` |
//! | cache look-ups, and computing equal cached calls only once | `single_flight` |
//! | that a named run replaces an earlier one | `named_runs` |
//! | what operators see | `view` |

mod attempts;
mod backlog;
mod blobs;
mod clients;
mod effects;
mod graph;
mod handlers;
mod health;
mod invariants;
mod named_runs;
mod place;
mod recovery;
mod single_flight;
mod timers;
mod values;
mod view;
mod workers;

use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::failure::{Cause, Failed};
use allhands_common::id::{BatchId, BlobId, CoordinatorId, TaskId, Term, WorkerId};
use allhands_common::lineage::DataId;
use allhands_common::range::TaskRange;
use allhands_common::time::{ClusterTime, Instant};
use allhands_common::wire::admin::AdminRequest;
use allhands_common::wire::cache_transfer::BlobPresence;
use allhands_common::wire::saves::GRACE_MS;

use self::recovery::Recovery;
use self::values::LargeValues;
use crate::{Action, Command, Event, State, TryCounts};
use attempts::Attempts;
use backlog::Backlog;
use blobs::Blobs;
use clients::Clients;
use graph::Graph;
use graph::failures::RecentFailures;
use health::Health;
use place::affinity::Affinities;
use place::balance::Balancing;
use place::saving::Savings;
use single_flight::{LookupResponse, SingleFlight};
use timers::{Timer, Timers};
use view::messages::TaskMessages;
use view::pool_failures::PoolFailures;
use view::record::Records;
use view::unstarted::UnstartedJobs;
use view::usage::UsageTracker;
use workers::Workers;

pub use view::explain::{Explanation, TaskEnd};

/// The settings of a dispatcher.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// The coordinator that runs this dispatcher.
    pub leader: CoordinatorId,
    pub term: Term,
    /// Number of the first attempt. Must be above those that an earlier dispatcher of the same term
    /// used.
    pub first_attempt: u64,
    /// How long a worker may be silent.
    pub worker_timeout: Duration,
    /// How long a client may be silent.
    pub client_lease: Duration,
    /// How long a new leader waits for the known workers to register before it assigns new work.
    pub resume_wait: Duration,
    /// How long tasks wait when no present worker can run them. A suitable worker may be joining.
    pub unplaceable_grace: Duration,
    /// A batch gets no new attempts while its client has more bytes of unread results than this.
    pub unread_bytes_max: u64,
    /// Approximate limit on the ranges that run at once. If the cluster has n times as many slots,
    /// each range is spread over n slots of a worker.
    pub ranges_max: u32,
    /// The most bytes of blobs that the coordinators store while no worker can keep them.
    pub rescued_bytes_max: u64,
}

impl Config {
    /// The defaults (`common::limit`) for the leader of `term`.
    pub const fn new(leader: CoordinatorId, term: Term) -> Self {
        use allhands_common::limit;
        Self {
            leader,
            term,
            first_attempt: 0,
            worker_timeout: Duration::from_millis(limit::WORKER_LOST_MS),
            client_lease: Duration::from_millis(limit::CLIENT_LEASE_MS),
            resume_wait: Duration::from_millis(limit::WORKER_LOST_MS),
            unplaceable_grace: Duration::from_secs(5),
            unread_bytes_max: limit::UNREAD_BYTES_MAX,
            ranges_max: 500,
            rescued_bytes_max: limit::RESCUED_BYTES_MAX,
        }
    }
}

/// The leader's soft state, and the decisions that are made from it.
#[derive(Debug)]
pub struct Dispatcher {
    config: Config,
    workers: Workers,
    attempts: Attempts,
    backlog: Backlog,
    clients: Clients,
    blobs: Blobs,
    values: LargeValues,
    recovery: Recovery,
    graph: Graph,
    single_flight: SingleFlight,
    records: Records,
    failures: RecentFailures,
    task_messages: TaskMessages,
    timers: Timers,
    balancing: Balancing,
    savings: Savings,
    unstarted_jobs: UnstartedJobs,
    pool_failures: PoolFailures,
    affinities: Affinities,
    usages: UsageTracker,
    health: Health,
}

impl Dispatcher {
    /// Creates the dispatcher of a new leader. The first log entry of its term must already be
    /// applied to `state`.
    pub fn resume(config: Config, now: Instant, state: &State) -> Self {
        let mut timers = Timers::new(now, state.applied_at);
        let wait = if state.workers.is_empty() { Duration::ZERO } else { config.resume_wait };
        timers.set(now + wait, Timer::ResumeDeadline);
        let mut dispatcher = Self {
            workers: Workers::awaiting_roster(state),
            attempts: Attempts::new(&config),
            backlog: Backlog::new(&config),
            clients: Clients::resume(&config, now, state, &mut timers),
            blobs: Blobs::resume(now, state),
            values: LargeValues::resume(state),
            recovery: Recovery::default(),
            graph: Graph::default(),
            single_flight: SingleFlight::default(),
            records: Records::resume(state),
            failures: RecentFailures::default(),
            task_messages: TaskMessages::default(),
            timers,
            balancing: Balancing::default(),
            savings: Savings::new(),
            unstarted_jobs: UnstartedJobs::default(),
            pool_failures: PoolFailures::default(),
            affinities: Affinities::default(),
            usages: UsageTracker::default(),
            health: Health::default(),
            config,
        };
        for worker in state.workers.keys() {
            let lost = now + dispatcher.config.worker_timeout;
            dispatcher.timers.set(lost, Timer::WorkerTimeout(*worker));
        }
        for id in state.batches.keys() {
            dispatcher.inherit_batch(state, *id, place::FULL_RANGE);
        }
        for job in state.jobs.keys() {
            dispatcher.watch_first_start(now, *job, false);
        }
        for job in state.jobs.keys().filter(|_| !crate::planted("new_leader_keeps_jobs")) {
            dispatcher.timers.schedule_job_expiry(state, *job);
        }
        if !crate::planted("new_leader_keeps_nothing") {
            dispatcher.blob_handler().restore_job_claims(state);
            dispatcher.blob_handler().restore_call_claims(state.arrays_of_calls());
        }
        for (task, _) in state.tracked_values() {
            dispatcher.update_copies(state, task);
        }
        dispatcher
    }

    /// Starts tracking a batch that has begun under another leader, or before its session was
    /// parked.
    fn inherit_batch(&mut self, state: &State, id: BatchId, tasks: TaskRange) {
        self.task_handler(state).track_batch(id, tasks);
        // Retries may wait until their function has succeeded somewhere, so track the health of
        // functions that have failed.
        let Some(batch) = state.batches.get(&id) else { return };
        let mut try_counts = batch.progress().into_iter().flat_map(|it| it.try_counts.values());
        if try_counts.any(TryCounts::has_failed) {
            self.health.track(batch);
        }
    }

    /// Handles the events of one step, and appends the resulting actions to `out` in order. Events
    /// come together because work is assigned and messages are built once per step.
    pub fn handle(
        &mut self,
        now: Instant,
        state: &State,
        events: impl IntoIterator<Item = Event>,
        out: &mut Vec<Action>,
    ) {
        self.records.now = self.timers.cluster_time_us(now);
        if state.features().lineage {
            self.blobs.allow_rescues(self.config.rescued_bytes_max);
        }
        let before = out.len();
        for event in events {
            self.handle_event(now, state, event, out);
        }
        self.fire_timers(now, state, out);
        if self.workers.take_slots_changed() {
            self.task_handler(state).requeue_capped();
            self.clients.announce_slots(self.workers.slots(), out);
        }
        self.workers.forget_unused_classes(state);
        self.clients.resume_returned(&self.attempts, state, out);
        // A new leader first waits until it knows what is running.
        if !self.workers.is_resuming() {
            self.single_flight.flush_lookups(&mut self.timers, now, out);
            let undelivered =
                self.values.finish_step(&self.workers, &mut self.timers, now, state, out);
            for task in
                undelivered.into_iter().flat_map(|id| state.producers_of(DataId::Resident(id)))
            {
                self.attempt_handler(now, state).recover_if_missing(task);
            }
            self.assign_work(now, state, out);
            self.finish_recovery_step(now, state, out);
        }
        self.graph.finish_step(
            &mut self.clients,
            &mut self.records,
            &mut self.timers,
            now,
            state,
            out,
        );
        self.records.propose_rejections(state, out);
        self.flush_notices(state, out);
        self.blob_handler().send_placements(out);
        self.workers.flush_orders(&mut self.timers, now, out);
        self.clients.flush_notices(&mut self.timers, now, state, out);
        self.records.note_proposed_failures(state, &out[before..]);
    }

    fn handle_event(&mut self, now: Instant, state: &State, event: Event, out: &mut Vec<Action>) {
        match event {
            Event::Tick => {}
            Event::Applied(effects) => {
                for effect in effects {
                    self.handle_effect(now, state, effect, out);
                }
                if state.has_unpinned_calls() {
                    // Applying any command garbage-collects a few unpinned calls. Propose an empty
                    // command, in case no other comes.
                    out.push(Action::Propose(Command::Acknowledge(Vec::new())));
                }
            }
            Event::Client { session, owner, message } => {
                self.handle_client_message(now, state, session, owner, message, out);
            }
            Event::CacheResponse { batch, range, keys, hits } => {
                self.task_handler(state).on_lookup_response(
                    now,
                    LookupResponse { batch, range, keys: &keys, hits: &hits },
                    out,
                );
            }
            Event::CacheBlobsChanged { blobs, released } => {
                self.blob_handler().update_cache_claims(blobs, &released);
            }
            Event::RescueCopyEnded { blob, is_stored } => {
                self.blob_handler().on_rescue_copy_ended(now, blob, is_stored, out);
            }
            Event::RescueReplicated { blob } => self.blob_handler().on_rescue_replicated(blob, out),
            Event::OutcomeSharingFailed { tasks, is_task_specific } => {
                self.task_handler(state).on_sharing_failed(&tasks, is_task_specific);
            }
            Event::ClientDisconnected { session } => {
                self.clients.mark_disconnected(session);
                self.blobs.on_client_disconnected(now, session);
            }
            Event::Worker { worker, message } => {
                self.handle_worker_message(now, state, worker, message, out);
            }
            Event::WorkerDisconnected { worker } => self.on_worker_disconnected(worker),
            Event::Operator { name, request } => {
                let request = match request {
                    AdminRequest::CancelJob(job) => {
                        AdminRequest::CancelProgram { job, grace_ms: GRACE_MS }
                    }
                    request => request,
                };
                propose_operator_cancel(self, state, &name, &request, out);
                if let AdminRequest::CancelProgram { job, .. } = request
                    && let Some(job) = state.jobs.get(&job)
                {
                    self.clients.note_cancelled(job.session, name);
                }
            }
        }
    }

    /// When [`Event::Tick`] must come at the latest.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.timers.next_deadline()
    }

    /// The cluster's time, for the next entry.
    pub fn cluster_time(&self, now: Instant) -> ClusterTime {
        self.timers.cluster_time(now)
    }

    /// The leader's term.
    pub const fn term(&self) -> Term {
        self.config.term
    }

    /// Number of the next attempt of this term.
    pub const fn next_attempt(&self) -> u64 {
        self.attempts.next_number()
    }

    /// Whether a worker takes tasks, and has no plan to leave.
    pub fn is_staying(&self, worker: WorkerId) -> bool {
        self.workers.is_staying(worker)
    }

    /// Whether tasks of a batch are on workers, so that more outcomes will come.
    pub fn is_running(&self, batch: &BatchId) -> bool {
        self.backlog.get(batch).is_some_and(|active| active.is_running())
    }

    /// Whether tasks of a batch run while others wait for a slot.
    pub fn is_backed_up(&self, batch: &BatchId) -> bool {
        self.backlog.get(batch).is_some_and(|active| active.is_backed_up())
    }

    /// Whether each blob is complete on some present worker, or on the coordinators.
    pub fn has_all_blobs(&self, blobs: &[BlobId]) -> bool {
        self.blobs.are_all_available(&self.workers, blobs)
    }

    /// Whether the cluster has a blob, or whether that is not settled yet.
    pub fn blob_presence(&self, blob: BlobId) -> BlobPresence {
        if self.blobs.is_being_replicated(&self.workers, &blob) {
            return BlobPresence::Pending;
        }
        match self.has_all_blobs(&[blob]) {
            true => BlobPresence::Present,
            false if self.workers.is_resuming() => BlobPresence::Pending,
            false => BlobPresence::Absent,
        }
    }
}

/// Turns an operator's cancel request into a proposal. Ignores all other requests.
fn propose_operator_cancel(
    dispatcher: &Dispatcher,
    state: &State,
    name: &str,
    request: &AdminRequest,
    out: &mut Vec<Action>,
) {
    let remaining_failure = cancellation_error(alloc::format!("by {name}"));
    match request {
        &AdminRequest::CancelProgram { job, grace_ms }
            if dispatcher.has_listening_driver(state, job) =>
        {
            out.push(Action::Propose(Command::StopProgram { job, remaining_failure, grace_ms }));
        }
        AdminRequest::CancelProgram { job, .. } if state.jobs.contains_key(job) => {
            out.push(Action::Propose(Command::StopJob { job: *job, remaining_failure }));
        }
        AdminRequest::CancelBatch(batch) if state.batches.contains_key(batch) => {
            out.push(Action::Propose(Command::Stop { batch: *batch, remaining_failure }));
        }
        AdminRequest::CancelTask(TaskId { batch, index }) if state.batches.contains_key(batch) => {
            let batch = *batch;
            let range = TaskRange::new(*index, *index + 1);
            let failed = remaining_failure;
            out.push(Action::Propose(Command::CancelTasks { batch, range, failed }));
        }
        AdminRequest::CancelTasks(batch, range) if state.batches.contains_key(batch) => {
            let batch = *batch;
            let range = *range;
            let failed = remaining_failure;
            out.push(Action::Propose(Command::CancelTasks { batch, range, failed }));
        }
        AdminRequest::CancelGroup(job, group) => {
            let job = *job;
            let group = group.clone();
            let failed = remaining_failure;
            out.push(Action::Propose(Command::CancelGroup { job, group, failed }));
        }
        AdminRequest::CancelJob(_)
        | AdminRequest::CancelBatch(_)
        | AdminRequest::CancelTask(_)
        | AdminRequest::CancelProgram { .. }
        | AdminRequest::ReadOutput { .. }
        | AdminRequest::ReadProgram { .. }
        | AdminRequest::OfferInput { .. }
        | AdminRequest::MarkCollected { .. }
        | AdminRequest::DiscardJob(_)
        | AdminRequest::ReportDriver(_)
        | AdminRequest::CancelTasks(..)
        | AdminRequest::Batches(_)
        | AdminRequest::Usage
        | AdminRequest::RetiredDemand
        | AdminRequest::RetiredDemandForArch
        | AdminRequest::DismissWorkers
        | AdminRequest::Drain { .. }
        | AdminRequest::RetiredPathModes
        | AdminRequest::Inspect(_)
        | AdminRequest::Tasks { .. }
        | AdminRequest::Status
        | AdminRequest::Jobs
        | AdminRequest::Job(_)
        | AdminRequest::Explain(_)
        | AdminRequest::AttemptRecord { .. }
        | AdminRequest::LogsAndProgress(_)
        | AdminRequest::Cache(_)
        | AdminRequest::CacheOfOwner { .. }
        | AdminRequest::CacheOfMember { .. }
        | AdminRequest::ChangeTeam(_)
        | AdminRequest::TransferCache(_)
        | AdminRequest::ForwardDashboard { .. }
        | AdminRequest::Blobs
        | AdminRequest::NodeStatus
        | AdminRequest::ChangeTrust(_)
        | AdminRequest::Tokens
        | AdminRequest::Identities
        | AdminRequest::Members
        | AdminRequest::RunningJobs
        | AdminRequest::LiveJob(_)
        | AdminRequest::FinishedJobs
        | AdminRequest::History { .. }
        | AdminRequest::Dashboard { .. }
        | AdminRequest::ChangeMembers(_) => {}
    }
}

fn cancellation_error(reason: String) -> Failed {
    Failed { cause: Cause::Cancelled { reason }, worker: None, attempt: None, tries: 0 }
}
