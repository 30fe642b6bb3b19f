//! The core loop: it waits for an event, steps the dispatcher, and runs the actions. Nothing else
//! changes the loop's state.
//!
//! The loop owns the replicated state, so entries are applied here and nowhere else, whether they
//! come from raft or, in the embedded cluster, straight from the proposals.

mod actions;
mod admin;
mod cache_requests;
mod cache_transfer;
pub(crate) mod catch_up;
mod direct_links;
mod driver_details;
mod drivers;
pub(crate) mod history;
mod input;
mod link_events;
pub(crate) mod links;
mod log_filter;
pub(crate) mod programs;
mod proposals;
pub(crate) mod relay;
mod reports;
mod resident;
mod snapshot;
mod storage;
mod trees;
pub(crate) mod trust;

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant as Clock};

use allhands_common::chain::chain;
use allhands_common::id::{CoordinatorId, LogIndex, SegmentId, Term, WorkerId};
use allhands_common::limit::ENTRIES_IN_FLIGHT_MAX;
use allhands_common::net::join::{JoinReply, JoinRequest};
use allhands_common::time::Instant;
use allhands_common::trust::TrustChange;
use allhands_common::wire::admin::{AdminRequest, AdminResponse};
use allhands_common::wire::client::{FromClient, ToClient};
use allhands_common::wire::driver::{DriverReport, Scope};
use allhands_common::wire::members::Members;
use allhands_common::wire::worker::{FromWorker, ToWorker};
use allhands_scheduler::{Action, Config as CoreConfig, Dispatcher, Effect, Event, State};
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::{mpsc, oneshot, watch};

use crate::cache::{Cache, Request, Table};
use crate::extent::Extent;
use crate::log::{
    AppliedEntry, CommitFuture, CoreRequest, Leader, Leadership, ProposalError, ReplicatedLog,
};
use crate::requester::Requester;
use crate::segments::{AppendError, SegmentHead, Segments};

use cache_requests::FinishedTasks;
use catch_up::CatchUp;
use history::Recording;
use links::{LinkId, LinkTable};
use programs::Programs;
use proposals::Proposals;
use relay::Relay;
use trust::{Credentials, TrustWaiter};

/// Capacity of the channel that carries link events to the loop. When it is full, the links' reader
/// tasks wait.
pub(crate) const LINK_EVENTS_MAX: usize = 1024;

/// The most link events that one step handles. The events of a step share one log entry, and one
/// outgoing message to each worker.
const LINK_EVENTS_PER_STEP_MAX: usize = 256;

/// After working this long, the loop yields to Raft. Links on another thread could otherwise keep
/// it busy indefinitely.
const BUSY_TIME_MAX: Duration = Duration::from_millis(2);

/// Capacity of the action buffer that is kept between steps.
const ACTIONS_CAPACITY: usize = 1024;

/// A message from a link to the loop.
#[derive(Debug)]
pub(crate) enum LinkEvent {
    /// A client has connected.
    ClientUp {
        link: LinkId,
        owner: String,
        scope: Option<Scope>,
        out: mpsc::UnboundedSender<ToClient>,
    },
    /// A client has sent a message.
    Client { link: LinkId, message: FromClient },
    /// A worker has connected.
    WorkerUp { link: LinkId, node: String, version: u16, out: mpsc::UnboundedSender<ToWorker> },
    /// A worker has sent a message.
    Worker { link: LinkId, message: FromWorker },
    /// A link is gone.
    Down { link: LinkId },
    /// An administrative request from the command line or the dashboard.
    Admin { requester: Requester, request: AdminRequest, response: oneshot::Sender<AdminResponse> },
    /// A driver's report.
    Driver { scope: Scope, report: DriverReport, response: oneshot::Sender<AdminResponse> },
    /// A request to trade a token for a certificate.
    Join { request: JoinRequest, response: oneshot::Sender<JoinReply> },
    /// All coordinators support this protocol version.
    RaiseProtocol { protocol: u16 },
    /// Another coordinator wants to copy the cached results.
    ExportCache { to: oneshot::Sender<(LogIndex, Arc<Table>)> },
}

/// How proposals become applied entries.
#[derive(Debug)]
pub(crate) enum Log {
    /// Proposals are applied once a majority of the coordinators has committed them.
    Replicated(Arc<dyn ReplicatedLog>),
    /// Proposals are applied at once. This is for the embedded cluster, which ends with its
    /// process.
    Direct,
}

/// The state of the core loop.
#[derive(Debug)]
pub(crate) struct Shell {
    pub(crate) id: CoordinatorId,
    pub(crate) state: State,
    /// Present while this node leads.
    pub(crate) dispatcher: Option<Dispatcher>,
    pub(crate) segments: Segments,
    pub(crate) programs: Programs,
    pub(crate) cache: Cache,
    pub(crate) recording: Recording,
    /// Forwards data between peers that cannot reach each other. `None` in an embedded cluster.
    pub(crate) relay: Option<Relay>,
    /// Copies missed cached results from other coordinators. `None` in an embedded cluster.
    pub(crate) catch_up: Option<CatchUp>,
    /// What this coordinator needs to issue and revoke certificates. `None` in an embedded cluster.
    pub(crate) credentials: Option<Credentials>,
    /// Proposed changes to tokens, identities or revocations, each with the requester that waits
    /// for its commit.
    pub(crate) trust_waiters: Vec<(TrustChange, TrustWaiter)>,
    driver_requests: drivers::DriverRequests,
    pub(crate) links: LinkTable,
    pub(crate) proposals: Proposals,
    pub(crate) log: Log,
    /// The current leader, as far as this node knows.
    pub(crate) leadership: Leadership,
    /// The coordinators. Empty in an embedded cluster.
    pub(crate) members: Members,
    /// The leader whose entries were last applied.
    applied_leader: Option<Leader>,
    entries_in_flight: FuturesUnordered<InFlight>,
    /// The last term in which this node led, and its next attempt number, so that no number is used
    /// twice.
    next_attempt: (Term, u64),
    /// Events collected for the current step.
    pub(crate) events: Vec<Event>,
    actions: Vec<Action>,
    started_at: Clock,
}

/// A future that resolves when a proposed entry is committed or rejected.
struct InFlight(CommitFuture);

impl std::fmt::Debug for InFlight {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("InFlight")
    }
}

impl Future for InFlight {
    type Output = Result<(), ProposalError>;

    fn poll(
        mut self: std::pin::Pin<&mut Self>,
        context: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Self::Output> {
        self.0.as_mut().poll(context)
    }
}

/// The channels that the loop receives from.
#[derive(Debug)]
pub(crate) struct Channels {
    pub(crate) link_events: mpsc::Receiver<LinkEvent>,
    pub(crate) log_requests: mpsc::Receiver<CoreRequest>,
    pub(crate) leadership: watch::Receiver<Leadership>,
    pub(crate) members: watch::Receiver<Members>,
}

impl Shell {
    pub(crate) fn new(
        id: CoordinatorId,
        segments: Segments,
        programs: Programs,
        cache: Cache,
        log: Log,
    ) -> Self {
        Self {
            id,
            state: State::default(),
            dispatcher: None,
            segments,
            programs,
            cache,
            relay: None,
            recording: Recording::default(),
            catch_up: None,
            credentials: None,
            trust_waiters: Vec::new(),
            driver_requests: drivers::DriverRequests::default(),
            links: LinkTable::default(),
            proposals: Proposals::default(),
            log,
            leadership: Leadership::NONE,
            members: Members::default(),
            applied_leader: None,
            entries_in_flight: FuturesUnordered::new(),
            next_attempt: (Term(0), 0),
            events: Vec::new(),
            actions: Vec::new(),
            started_at: Clock::now(),
        }
    }

    /// Makes this node the leader without an election. Unread results may take up to
    /// `unread_bytes_max`.
    pub(crate) fn lead_alone(&mut self, unread_bytes_max: u64) {
        let now = self.now();
        let mut config = CoreConfig::new(self.id, Term(1));
        config.unread_bytes_max = config.unread_bytes_max.min(unread_bytes_max);
        config.rescued_bytes_max = 0;
        let dispatcher = self.dispatcher.insert(Dispatcher::resume(config, now, &self.state));
        if self.recording.recorder.is_some() {
            dispatcher.enable_history();
        }
    }

    pub(crate) fn now(&self) -> Instant {
        Instant(u64::try_from(self.started_at.elapsed().as_micros()).unwrap_or(u64::MAX))
    }

    /// Runs until all senders of incoming messages are dropped, or a request of the log fails.
    ///
    /// # Errors
    /// An embedded cluster failed to store a segment. With a replicated log, the log stops instead.
    pub(crate) async fn run(mut self, mut channels: Channels) -> Result<(), AppendError> {
        let mut busy = Duration::ZERO;
        loop {
            let deadline = self.dispatcher.as_ref().and_then(Dispatcher::next_deadline);
            // While too many entries are in flight, ignore the proposals' deadline, because nothing
            // can be proposed before a commit. An expired deadline would make this loop spin.
            let due = self.proposals.deadline().filter(|_| self.can_propose());
            let deadline =
                deadline.into_iter().chain(due).chain(self.recording.next_flush_at).min();
            let wait = deadline.map(|at| at.since(self.now()));
            // When the loop woke up. Only the branches that may do much work set it.
            let mut woken = None;
            tokio::select! {
                biased;
                Some(request) = channels.log_requests.recv() => {
                    woken = Some(Clock::now());
                    if self.handle_log_request(request).await.is_break() {
                        return Ok(());
                    }
                }
                Ok(()) = channels.leadership.changed() => {
                    self.leadership = *channels.leadership.borrow_and_update();
                    self.on_leadership_changed();
                }
                Ok(()) = channels.members.changed() => {
                    let members = channels.members.borrow_and_update().clone();
                    self.on_members_changed(members);
                }
                Some(outcome) = self.entries_in_flight.next() => self.on_proposal_result(outcome),
                Some(done) = self.programs.next_completed() => self.handle_program_work_done(done),
                Some(response) = self.cache.next_event() => self.handle_cache_response(response),
                Some(copied) = catch_up::next_page(&mut self.catch_up) => self.on_cache_page(copied),
                event = channels.link_events.recv() => {
                    let Some(event) = event else { return Ok(()) };
                    woken = Some(Clock::now());
                    self.handle_link_event(event);
                    for _ in 1..LINK_EVENTS_PER_STEP_MAX {
                        match channels.link_events.try_recv() {
                            Ok(event) => self.handle_link_event(event),
                            Err(_) => break,
                        }
                    }
                }
                // The step below handles expired deadlines.
                () = sleep_or_forever(wait) => {}
            }
            let woken = woken.unwrap_or_else(Clock::now);
            self.try_start_leading();
            loop {
                self.step();
                self.propose_queued_commands().await?;
                // Proposing may have made room for more cache lookups.
                if !self.start_queued_lookups() {
                    break;
                }
            }
            self.flush_history_if_due();
            busy += woken.elapsed();
            if busy >= BUSY_TIME_MAX && matches!(self.log, Log::Replicated(_)) {
                busy = Duration::ZERO;
                tokio::task::yield_now().await;
            }
        }
    }

    /// Runs a coordinator's loop. Until `log_ready` delivers the started log, it serves only the
    /// log's requests, which restore the state.
    pub(crate) async fn run_in_cluster(
        mut self,
        mut log_requests: mpsc::Receiver<CoreRequest>,
        link_events: mpsc::Receiver<LinkEvent>,
        mut log_ready: oneshot::Receiver<Arc<dyn ReplicatedLog>>,
    ) {
        let log = loop {
            tokio::select! {
                biased;
                request = log_requests.recv() => match request {
                    Some(request) => {
                        if self.handle_log_request(request).await.is_break() {
                            return;
                        }
                    }
                    None => return,
                },
                log = &mut log_ready => match log {
                    Ok(log) => break log,
                    Err(_) => return,
                },
            }
        };
        let leadership = log.leadership();
        let mut members = log.members();
        self.leadership = *leadership.borrow();
        let current = members.borrow_and_update().clone();
        self.on_members_changed(current);
        self.log = Log::Replicated(log);
        self.on_leadership_changed();
        self.start_cache_catch_up(false);
        if let Err(error) =
            self.run(Channels { link_events, log_requests, leadership, members }).await
        {
            tracing::error!(error = chain(&error), "coordinator stopping after an error");
        }
    }

    /// Feeds the collected events to the dispatcher, and runs its actions. Returns early if there
    /// is no event and no expired deadline. This happens in half of all iterations, because the log
    /// wakes the loop twice for each entry.
    pub(crate) fn step(&mut self) {
        loop {
            let now = self.now();
            let Some(dispatcher) = &mut self.dispatcher else { return self.events.clear() };
            // Actions may have produced new events.
            if self.events.is_empty() && dispatcher.next_deadline().is_none_or(|at| at > now) {
                return;
            }
            dispatcher.handle(now, &self.state, self.events.drain(..), &mut self.actions);
            let mut actions = std::mem::take(&mut self.actions);
            for action in actions.drain(..) {
                self.run_action(action);
            }
            actions.shrink_to(ACTIONS_CAPACITY);
            self.cache.expected_hits.clear();
            self.actions = actions;
        }
    }

    /// Tells the dispatcher what an entry has changed, before the state changes again.
    fn dispatch_effects(&mut self, effects: Vec<Effect>) {
        self.events.push(Event::Applied(effects));
        self.step();
    }

    /// Whether another entry may be in flight.
    fn can_propose(&self) -> bool {
        self.entries_in_flight.len() < ENTRIES_IN_FLIGHT_MAX
    }

    /// Turns waiting commands into entries, and proposes them or applies them directly.
    async fn propose_queued_commands(&mut self) -> Result<(), AppendError> {
        loop {
            if !self.can_propose() || !self.proposals.should_propose(self.now()) {
                return Ok(());
            }
            let Some(dispatcher) = &self.dispatcher else {
                self.proposals.clear();
                return Ok(());
            };
            let Some(entry) = self.proposals.take_entry(dispatcher.cluster_time(self.now())) else {
                return Ok(());
            };
            match &self.log {
                Log::Direct => {
                    let index = LogIndex(self.state.last_applied.0 + 1);
                    let effects = self.apply(index, entry, &|_| None)?;
                    self.dispatch_effects(effects);
                }
                Log::Replicated(log) => {
                    let Some(fence) = self.leadership.leader else {
                        self.proposals.clear();
                        return Ok(());
                    };
                    let encoded = match proposals::encode(entry) {
                        Ok(encoded) => encoded,
                        Err(error) => {
                            tracing::error!(%error, "cannot encode a Raft log entry (this is a bug in allhands); dropping it");
                            continue;
                        }
                    };
                    self.proposals.last_proposed_at = Some(self.now());
                    match log.propose(encoded, fence).await {
                        Ok(decision) => self.entries_in_flight.push(InFlight(decision)),
                        Err(error) => self.on_proposal_result(Err(error)),
                    }
                }
            }
        }
    }

    /// Handles a proposal's outcome. An accepted entry has already come through the log. A failure
    /// means that this node no longer leads, and peers repeat their requests to the next leader.
    fn on_proposal_result(&mut self, outcome: Result<(), ProposalError>) {
        if let Err(error) = outcome {
            tracing::debug!(%error, "cannot append to the Raft log; stepping down as leader");
            self.step_down();
        } else if self.entries_in_flight.is_empty() {
            self.proposals.record_commit(self.now());
        }
    }

    const fn is_leader(&self) -> bool {
        self.dispatcher.is_some()
    }

    /// The term in which this node leads.
    fn term(&self) -> Option<Term> {
        self.dispatcher.as_ref().map(Dispatcher::term)
    }

    fn announce_leader(&self, send: impl FnOnce(Term, CoordinatorId)) {
        match (&self.log, self.leadership.leader) {
            (Log::Direct, _) => send(Term(1), self.id),
            (Log::Replicated(_), Some(leader)) => send(dispatcher_term(leader), leader.id),
            (Log::Replicated(_), None) => {}
        }
    }

    /// Tells all peers who the coordinators are. An empty list is ignored, so the coordinators
    /// configured at startup stay in use until the log has a membership.
    fn on_members_changed(&mut self, members: Members) {
        if members.coordinators.is_empty() {
            return;
        }
        let ids =
            members.coordinators.iter().map(|one| one.coordinator).filter(|id| *id != self.id);
        let ids: Vec<CoordinatorId> = ids.collect();
        if let Some(catch_up) = &mut self.catch_up {
            catch_up.others.ids.clone_from(&ids);
        }
        if let Some(others) = &mut self.programs.other_coordinators {
            Arc::make_mut(others).ids = ids;
        }
        for link in self.links.clients.values() {
            let _ = link.outgoing.send(ToClient::Members(members.clone()));
        }
        for link in self.links.workers.values() {
            let _ = link.outgoing.send(ToWorker::Members(members.clone()));
        }
        self.members = members;
    }

    /// Tells all peers who leads, and takes the lead or steps down.
    fn on_leadership_changed(&mut self) {
        if let Some(leader) = self.leadership.leader {
            let term = dispatcher_term(leader);
            let leader = leader.id;
            for link in self.links.clients.values() {
                let _ = link.outgoing.send(ToClient::Leader { term, leader });
            }
            for link in self.links.workers.values() {
                let _ = link.outgoing.send(ToWorker::Leader { term, leader });
            }
        }
        let leads = self.leadership.leader.filter(|_| self.leadership.am_leader);
        if self.dispatcher.is_some() && leads.map(dispatcher_term) != self.term() {
            self.step_down();
        }
        self.try_start_leading();
    }

    /// Starts the dispatcher if this node is elected and its own first entry is applied. That entry
    /// proves that all entries of earlier leaders are applied too.
    fn try_start_leading(&mut self) {
        let Some(leader) = self.leadership.leader.filter(|_| self.leadership.am_leader) else {
            return;
        };
        if self.dispatcher.is_some() || self.applied_leader != Some(leader) {
            return;
        }
        // After a brief loss of its quorum, a node may lead again in the same term. It must first
        // wait for its entries in flight, because a new dispatcher would not expect them.
        if self.next_attempt.0 == dispatcher_term(leader) && !self.entries_in_flight.is_empty() {
            return;
        }
        tracing::info!(term = leader.term, "became the leader");
        let mut config = CoreConfig::new(self.id, dispatcher_term(leader));
        if self.next_attempt.0 == config.term {
            config.first_attempt = self.next_attempt.1;
        }
        self.dispatcher = Some(Dispatcher::resume(config, self.now(), &self.state));
        self.begin_recording();
        let workers: Vec<LinkId> = self.links.workers.keys().copied().collect();
        for link in workers {
            self.register_worker(link);
        }
        let clients: Vec<LinkId> = self.links.clients.keys().copied().collect();
        for link in clients {
            self.attach_client(link);
        }
        if self.cache.may_have_results() {
            self.cache.send(Request::ListNeededBlobs);
        }
    }

    fn step_down(&mut self) {
        self.flush_history();
        if let Some(dispatcher) = self.dispatcher.take() {
            tracing::info!("no longer the leader");
            self.next_attempt = (dispatcher.term(), dispatcher.next_attempt());
        }
        self.proposals.clear();
        // The requesters ask the next leader.
        self.trust_waiters.clear();
        self.driver_requests = drivers::DriverRequests::default();
        self.events.clear();
        self.cache.pending_reductions.clear();
        self.cache.pending_imports.clear();
        self.cache.clear_lookups();
        self.links.disconnect_attached();
    }

    /// Serves a request from the replicated log. Returns `Break` on failure, since no entry may be
    /// skipped. The log then gets no response, and stops the node.
    async fn handle_log_request(&mut self, request: CoreRequest) -> ControlFlow<()> {
        match request {
            CoreRequest::Apply { entries, done } => {
                for entry in entries {
                    if self.decode_and_apply(entry).is_err() {
                        return ControlFlow::Break(());
                    }
                }
                let _ = done.send(());
                self.try_start_leading();
            }
            CoreRequest::Snapshot { reply } => _ = reply.send(self.snapshot().await?),
            CoreRequest::Install { image, leader, is_from_leader, done } => {
                self.install_snapshot(image).await?;
                self.load_revocations();
                self.publish_grants();
                if is_from_leader {
                    self.start_cache_catch_up(true);
                }
                self.applied_leader = leader;
                let _ = done.send(());
            }
        }
        ControlFlow::Continue(())
    }

    fn decode_and_apply(&mut self, applied: AppliedEntry) -> Result<(), ()> {
        self.applied_leader = Some(applied.leader);
        let index = LogIndex(applied.index);
        let Some(bytes) = applied.proposal else { return Ok(()) };
        let entry = proposals::decode(bytes.clone()).map_err(|error| {
            tracing::error!(%error, index = index.0, "cannot decode a Raft log entry; coordinator stopping");
        })?;
        let extent_of = |part: &[u8]| applied.extent.as_ref()?.part(&bytes, part);
        let effects = self.apply(index, entry, &extent_of).map_err(|error| {
            let error = chain(&error);
            tracing::error!(%error, "cannot store task data; coordinator stopping");
        })?;
        self.dispatch_effects(effects);
        Ok(())
    }

    /// Applies an entry to the state, and carries out its effects. After a failed write the state
    /// refers to bytes that do not exist, so the caller must stop. `extent_of` finds a part of the
    /// entry in the log's files.
    fn apply(
        &mut self,
        index: LogIndex,
        entry: allhands_scheduler::Entry,
        extent_of: &dyn Fn(&[u8]) -> Option<Extent>,
    ) -> Result<Vec<Effect>, AppendError> {
        let mut effects = Vec::new();
        let features = self.state.features();
        self.state.apply(index, entry, &mut effects);
        if self.state.features() != features {
            self.enable_peer_features();
        }
        for effect in &effects {
            match effect {
                Effect::StoreSegment { segment, bytes } => {
                    self.store_segment(*segment, bytes, extent_of(bytes))?;
                }
                Effect::DeleteSegment { segment } => self.segments.discard(*segment),
                Effect::PublishToCache { batch, tasks, arguments, outcomes, task_us, at_ms } => {
                    self.publish_to_cache(FinishedTasks {
                        batch: *batch,
                        tasks: *tasks,
                        arguments: *arguments,
                        outcomes,
                        extent: extent_of(&outcomes.0),
                        task_us: *task_us,
                        finished_at_ms: *at_ms,
                    });
                }
                Effect::ReduceCache {
                    owner,
                    team,
                    selection,
                    limits,
                    request_id,
                    first_later_segment,
                } => {
                    self.reduce_cache(
                        owner.clone(),
                        team,
                        selection.clone(),
                        *limits,
                        *request_id,
                        *first_later_segment,
                    );
                    if let Some(catch_up) = &mut self.catch_up {
                        catch_up.record_removal(index);
                    }
                }
                Effect::ImportResults { page, request_id } => {
                    self.import_results(page.clone(), *request_id, extent_of);
                }
                Effect::JobEnded(summary) => {
                    self.record_job_end(summary);
                    let workers = self.links.registered_workers.keys().copied();
                    self.links.send_jobs(workers, self.state.jobs.keys());
                }
                Effect::SessionClosed { session } => {
                    self.retry_program_requests();
                    self.recording.reports.forget_session(*session);
                }
                Effect::JobOpened { .. } => self.publish_grants(),
                Effect::DriverChanged { job } => {
                    self.publish_grants();
                    self.on_driver_changed(*job);
                }
                Effect::RescueChanged { blob, is_kept } => self.on_rescue_changed(*blob, *is_kept),
                Effect::BatchEnded { batch } => self.cache.end_spool(*batch),
                Effect::BatchForgotten { batch, .. } => self.cache.forget_batch(batch),
                Effect::TrustChangeDecided { change, refused } => {
                    self.handle_trust_change(change, refused.as_ref());
                }
                _ => {}
            }
        }
        Ok(effects)
    }

    fn store_segment(
        &self,
        id: SegmentId,
        bytes: &Bytes,
        extent: Option<Extent>,
    ) -> Result<(), AppendError> {
        let Some(extent) = extent else { return self.segments.append(id, bytes) };
        self.segments.register_extent(SegmentHead::compute(id, bytes), extent)?;
        // Only a leader will send the segment soon, so only it keeps a copy in RAM.
        if self.is_leader() {
            self.segments.cache_in_ram(id, &Bytes::copy_from_slice(bytes));
        }
        Ok(())
    }

    pub(crate) fn is_worker_registered(&self, worker: WorkerId) -> bool {
        self.links.registered_workers.contains_key(&worker)
    }
}

/// Low bits of a dispatcher's term that hold the leader's id.
const LEADER_ID_BITS: u32 = 16;

/// Combines a Raft term and its leader's id into a dispatcher term. Attempt numbers, workers and
/// clients need one leader per term, but one Raft term may have several leaders in succession.
/// Dispatcher terms sort as Raft's votes do: by term, then by coordinator.
fn dispatcher_term(leader: Leader) -> Term {
    Term(leader.term << LEADER_ID_BITS | leader.id.0)
}

async fn sleep_or_forever(wait: Option<Duration>) {
    match wait {
        Some(wait) => tokio::time::sleep(wait).await,
        None => std::future::pending().await,
    }
}
