//! The core loop: select, one event, step, run the actions. Nothing else changes any of this.
//!
//! The loop owns the replicated state, so entries are applied here and nowhere else, whether they come
//! from raft or, in the embedded cluster, straight from the proposals.

mod act;
mod admin;
pub(crate) mod catch_up;
mod hear;
pub(crate) mod history;
pub(crate) mod programs;
mod proposals;
mod recall;
pub(crate) mod relay;
pub(crate) mod seats;
pub(crate) mod trust;

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Instant as Clock;

use allhands_common::chain::chain;
use allhands_common::id::{CoordinatorId, LogIndex, Term, WorkerId};
use allhands_common::limit::ENTRIES_IN_FLIGHT_MAX;
use allhands_common::net::join::{JoinReply, JoinRequest};
use allhands_common::time::Instant;
use allhands_common::trust::Change;
use allhands_common::wire::admin::{Answer, Question};
use allhands_common::wire::client::{FromClient, ToClient};
use allhands_common::wire::members::Members;
use allhands_common::wire::worker::{FromWorker, ToWorker};
use allhands_scheduler::{Action, Config as CoreConfig, Dispatcher, Effect, Event, State};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::{mpsc, oneshot, watch};

use crate::cache::{Cache, Request, Table};
use crate::log::{
    Applied, CoreRequest, Decision, Leader, Leadership, ProposalError, ReplicatedLog, SnapshotImage,
};
use crate::segments::{AppendError, Segments};

use catch_up::CatchUp;
use history::Recording;
use programs::Programs;
use proposals::Proposals;
use relay::Relay;
use seats::{SeatId, Seats};
use trust::{Door, Waits};

/// News from the links that may wait; a full queue slows their readers.
pub(crate) const NEWS_MAX: usize = 1024;

/// News taken in one step: they share an entry and a message to each worker.
const NEWS_PER_STEP_MAX: usize = 256;

/// Room for the actions of a step that is kept for the next.
const ACTIONS_KEPT: usize = 1024;

/// What the links tell the loop.
#[derive(Debug)]
pub(crate) enum News {
    /// A client's link stands.
    ClientUp { seat: SeatId, owner: String, out: mpsc::UnboundedSender<ToClient> },
    /// A client said something.
    Client { seat: SeatId, message: FromClient },
    /// A worker's link stands.
    WorkerUp { seat: SeatId, node: String, out: mpsc::UnboundedSender<ToWorker> },
    /// A worker said something.
    Worker { seat: SeatId, message: FromWorker },
    /// A link is gone.
    Down { seat: SeatId },
    /// An operator asks.
    Ask { name: String, question: Question, answer: oneshot::Sender<Answer> },
    /// Somebody without a certificate has a token.
    Join { request: JoinRequest, answer: oneshot::Sender<JoinReply> },
    /// All coordinators speak this protocol.
    Raise { protocol: u16 },
    /// Another coordinator wants to copy results.
    Copy { to: oneshot::Sender<(LogIndex, Arc<Table>)> },
}

/// How entries come to be applied.
#[derive(Debug)]
pub(crate) enum Log {
    /// Through a majority.
    Replicated(Arc<dyn ReplicatedLog>),
    /// At once: a cluster in one process, which ends with it.
    Direct,
}

/// The loop's own.
#[derive(Debug)]
pub(crate) struct Shell {
    pub(crate) id: CoordinatorId,
    pub(crate) state: State,
    /// There while this node leads.
    pub(crate) dispatcher: Option<Dispatcher>,
    pub(crate) segments: Segments,
    pub(crate) programs: Programs,
    pub(crate) cache: Cache,
    pub(crate) recording: Recording,
    /// Not in a cluster of one process.
    pub(crate) relay: Option<Relay>,
    /// The same.
    pub(crate) catch_up: Option<CatchUp>,
    /// The same.
    pub(crate) door: Option<Door>,
    /// Changes of who may come in that are on their way.
    pub(crate) trust_waits: Vec<(Change, Waits)>,
    pub(crate) seats: Seats,
    pub(crate) proposals: Proposals,
    pub(crate) log: Log,
    /// Who leads, as far as this node knows.
    pub(crate) leadership: Leadership,
    /// Who the coordinators are; nobody, in a cluster of one process.
    pub(crate) members: Members,
    /// The leader whose entries were last applied.
    applied_leader: Option<Leader>,
    in_flight: FuturesUnordered<InFlight>,
    /// Last term in which this node led, and the attempts that it gave: no number is given twice.
    attempts_given: (Term, u64),
    /// What has happened in the step that is being taken.
    pub(crate) events: Vec<Event>,
    actions: Vec<Action>,
    started: Clock,
}

/// An entry on its way.
struct InFlight(Decision);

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

/// Where the loop hears from.
#[derive(Debug)]
pub(crate) struct Ears {
    pub(crate) news: mpsc::Receiver<News>,
    pub(crate) core: mpsc::Receiver<CoreRequest>,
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
            door: None,
            trust_waits: Vec::new(),
            seats: Seats::default(),
            proposals: Proposals::default(),
            log,
            leadership: Leadership::NONE,
            members: Members::default(),
            applied_leader: None,
            in_flight: FuturesUnordered::new(),
            attempts_given: (Term(0), 0),
            events: Vec::new(),
            actions: Vec::new(),
            started: Clock::now(),
        }
    }

    /// Leads from now on, without asking anybody. Results that nobody has read may take so many bytes.
    pub(crate) fn lead_alone(&mut self, unread_bytes_max: u64) {
        let now = self.now();
        let mut config = CoreConfig::new(self.id, Term(1));
        config.unread_bytes_max = config.unread_bytes_max.min(unread_bytes_max);
        self.dispatcher = Some(Dispatcher::resume(config, now, &self.state));
    }

    pub(crate) fn now(&self) -> Instant {
        Instant(u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX))
    }

    /// Runs until nobody can tell it anything any more.
    ///
    /// # Errors
    /// A segment was not stored, in a cluster of one process: with a log it is the log that stops.
    pub(crate) async fn run(mut self, mut ears: Ears) -> Result<(), AppendError> {
        loop {
            let deadline = self.dispatcher.as_ref().and_then(Dispatcher::next_deadline);
            // While no entry has room, what is due waits for one to be decided and not for the clock: a
            // moment that has passed would keep this loop from sleeping.
            let due = self.proposals.due().filter(|_| self.has_room());
            let deadline = deadline.into_iter().chain(due).chain(self.recording.due).min();
            let wait = deadline.map(|at| at.since(self.now()));
            tokio::select! {
                biased;
                Some(request) = ears.core.recv() => {
                    if self.serve_log(request).is_break() {
                        return Ok(());
                    }
                }
                Ok(()) = ears.leadership.changed() => {
                    self.leadership = *ears.leadership.borrow_and_update();
                    self.leadership_changed();
                }
                Ok(()) = ears.members.changed() => {
                    let members = ears.members.borrow_and_update().clone();
                    self.members_changed(members);
                }
                Some(outcome) = self.in_flight.next() => self.decided(outcome),
                Some(done) = self.programs.done() => self.program_done(done),
                Some(answer) = self.cache.answer() => self.cache_says(answer),
                Some(copied) = catch_up::copied(&mut self.catch_up) => self.take_page(copied),
                news = ears.news.recv() => {
                    let Some(news) = news else { return Ok(()) };
                    self.hear(news);
                    for _ in 1..NEWS_PER_STEP_MAX {
                        match ears.news.try_recv() {
                            Ok(news) => self.hear(news),
                            Err(_) => break,
                        }
                    }
                }
                // The step below looks at what is due.
                () = sleep(wait) => {}
            }
            self.take_lead();
            loop {
                self.step();
                self.settle().await?;
                // There may be room for it now.
                if !self.look_for_more() {
                    break;
                }
            }
            self.record_if_due();
        }
    }

    /// Runs in a coordinator of a cluster: first only the log speaks, which restores the state; once it is up, everybody.
    pub(crate) async fn run_in_cluster(
        mut self,
        mut core: mpsc::Receiver<CoreRequest>,
        news: mpsc::Receiver<News>,
        mut up: oneshot::Receiver<Arc<dyn ReplicatedLog>>,
    ) {
        let log = loop {
            tokio::select! {
                biased;
                request = core.recv() => match request {
                    Some(request) => {
                        if self.serve_log(request).is_break() {
                            return;
                        }
                    }
                    None => return,
                },
                log = &mut up => match log {
                    Ok(log) => break log,
                    Err(_) => return,
                },
            }
        };
        let (leadership, mut members) = (log.leadership(), log.members());
        self.leadership = *leadership.borrow();
        let known = members.borrow_and_update().clone();
        self.members_changed(known);
        self.log = Log::Replicated(log);
        self.leadership_changed();
        self.catch_up(false);
        if let Err(error) = self.run(Ears { news, core, leadership, members }).await {
            tracing::error!(error = chain(&error), "this coordinator stops");
        }
    }

    /// Takes what has happened through the dispatcher and carries out what it asks for. Where nothing has, and no
    /// deadline has passed, there is nothing to ask for: half of the loop's turns are so, because the log speaks of each
    /// entry twice.
    pub(crate) fn step(&mut self) {
        loop {
            let now = self.now();
            let Some(dispatcher) = &mut self.dispatcher else { return self.events.clear() };
            // What was asked for may have been answered at once.
            if self.events.is_empty() && dispatcher.next_deadline().is_none_or(|at| at > now) {
                return;
            }
            dispatcher.handle(now, &self.state, self.events.drain(..), &mut self.actions);
            let mut actions = std::mem::take(&mut self.actions);
            for action in actions.drain(..) {
                self.act(action);
            }
            actions.shrink_to(ACTIONS_KEPT);
            self.cache.found_soon.clear();
            self.actions = actions;
        }
    }

    /// Tells the dispatcher what an entry has changed, before the state changes again.
    fn learn(&mut self, effects: Vec<Effect>) {
        self.events.push(Event::Applied(effects));
        self.step();
    }

    /// Whether another entry may be on its way.
    fn has_room(&self) -> bool {
        self.in_flight.len() < ENTRIES_IN_FLIGHT_MAX
    }

    /// Puts what was proposed on its way.
    async fn settle(&mut self) -> Result<(), AppendError> {
        loop {
            if !self.has_room() || !self.proposals.pressing(self.now()) {
                return Ok(());
            }
            let Some(dispatcher) = &self.dispatcher else {
                self.proposals.clear();
                return Ok(());
            };
            let Some(entry) = self.proposals.take(dispatcher.cluster_time(self.now())) else {
                return Ok(());
            };
            match &self.log {
                Log::Direct => {
                    let index = LogIndex(self.state.applied.0 + 1);
                    let effects = self.apply(index, entry)?;
                    self.learn(effects);
                }
                Log::Replicated(log) => {
                    let Some(fence) = self.leadership.leader else {
                        self.proposals.clear();
                        return Ok(());
                    };
                    let encoded = match proposals::encode(entry) {
                        Ok(encoded) => encoded,
                        Err(error) => {
                            tracing::error!(%error, "an entry cannot be encoded: it is dropped");
                            continue;
                        }
                    };
                    match log.propose(encoded, fence).await {
                        Ok(decision) => self.in_flight.push(InFlight(decision)),
                        Err(error) => self.decided(Err(error)),
                    }
                }
            }
        }
    }

    /// A proposal's outcome. What was applied came through the log already; what failed did because
    /// this node leads no more, and whoever asked asks the next leader again.
    fn decided(&mut self, outcome: Result<(), ProposalError>) {
        if let Err(error) = outcome {
            tracing::debug!(%error, "a proposal was not accepted");
            self.step_down();
        }
    }

    const fn leads(&self) -> bool {
        self.dispatcher.is_some()
    }

    /// The term in which this node leads.
    fn term(&self) -> Option<Term> {
        self.dispatcher.as_ref().map(Dispatcher::term)
    }

    fn introduce_leader(&self, say: impl FnOnce(Term, CoordinatorId)) {
        match (&self.log, self.leadership.leader) {
            (Log::Direct, _) => say(Term(1), self.id),
            (Log::Replicated(_), Some(leader)) => say(term_of(leader), leader.id),
            (Log::Replicated(_), None) => {}
        }
    }

    /// Tells everybody who the coordinators are. Before the log says it, they are those that this one was started with.
    fn members_changed(&mut self, members: Members) {
        if members.all.is_empty() {
            return;
        }
        let ids = members.all.iter().map(|one| one.coordinator).filter(|id| *id != self.id);
        let ids: Vec<CoordinatorId> = ids.collect();
        if let Some(catch_up) = &mut self.catch_up {
            catch_up.others.ids.clone_from(&ids);
        }
        if let Some(others) = &mut self.programs.others {
            Arc::make_mut(others).ids = ids;
        }
        for seat in self.seats.clients.values() {
            let _ = seat.out.send(ToClient::Members(members.clone()));
        }
        for seat in self.seats.workers.values() {
            let _ = seat.out.send(ToWorker::Members(members.clone()));
        }
        self.members = members;
    }

    /// Tells everybody who leads, and takes the lead or lays it down.
    fn leadership_changed(&mut self) {
        if let Some(leader) = self.leadership.leader {
            let (term, leader) = (term_of(leader), leader.id);
            for seat in self.seats.clients.values() {
                let _ = seat.out.send(ToClient::Leader { term, leader });
            }
            for seat in self.seats.workers.values() {
                let _ = seat.out.send(ToWorker::Leader { term, leader });
            }
        }
        let leads = self.leadership.leader.filter(|_| self.leadership.am_leader);
        if self.dispatcher.is_some() && leads.map(term_of) != self.term() {
            self.step_down();
        }
        self.take_lead();
    }

    /// Leads once everything that earlier leaders committed is applied: the first entry of this
    /// leader's own term says so.
    fn take_lead(&mut self) {
        let Some(leader) = self.leadership.leader.filter(|_| self.leadership.am_leader) else {
            return;
        };
        if self.dispatcher.is_some() || self.applied_leader != Some(leader) {
            return;
        }
        tracing::info!(term = leader.term, "leads");
        let mut config = CoreConfig::new(self.id, term_of(leader));
        if self.attempts_given.0 == config.term {
            config.first_attempt = self.attempts_given.1;
        }
        self.dispatcher = Some(Dispatcher::resume(config, self.now(), &self.state));
        self.begin_recording();
        let workers: Vec<SeatId> = self.seats.workers.keys().copied().collect();
        workers.into_iter().for_each(|seat| self.register_worker(seat));
        let clients: Vec<SeatId> = self.seats.clients.keys().copied().collect();
        clients.into_iter().for_each(|seat| self.attach_client(seat));
        if self.cache.is_begun() {
            self.cache.ask(Request::Needed);
        }
    }

    fn step_down(&mut self) {
        self.record();
        if let Some(dispatcher) = self.dispatcher.take() {
            tracing::info!("leads no more");
            self.attempts_given = (dispatcher.term(), dispatcher.next_attempt());
        }
        self.proposals.clear();
        // Whoever waits asks the next leader.
        self.trust_waits.clear();
        self.events.clear();
        self.cache.waiting.clear();
        self.cache.stop_looking();
        self.seats.dismiss_attached();
    }

    /// Does what the log asks. `Break`: nothing may be skipped, so that this is the end; the node stops
    /// because the request has no answer.
    fn serve_log(&mut self, request: CoreRequest) -> ControlFlow<()> {
        match request {
            CoreRequest::Apply { entries, done } => {
                for entry in entries {
                    if self.apply_one(entry).is_err() {
                        return ControlFlow::Break(());
                    }
                }
                let _ = done.send(());
                self.take_lead();
            }
            CoreRequest::Snapshot { reply } => {
                let segments = self.state.segments().collect();
                let image = SnapshotImage { state: self.state.to_snapshot().into(), segments };
                let _ = reply.send(image);
            }
            CoreRequest::Install { image, leader, is_sent, done } => {
                match State::from_snapshot(&image.state) {
                    Ok(state) => {
                        self.state = state;
                        self.distrust_all();
                        if is_sent {
                            self.catch_up(true);
                        }
                        self.applied_leader = leader;
                        let _ = done.send(());
                    }
                    Err(error) => {
                        tracing::error!(%error, "a snapshot cannot be installed");
                        return ControlFlow::Break(());
                    }
                }
            }
        }
        ControlFlow::Continue(())
    }

    fn apply_one(&mut self, applied: Applied) -> Result<(), ()> {
        self.applied_leader = Some(applied.leader);
        let index = LogIndex(applied.index);
        match applied.proposal {
            None => Ok(()),
            Some(bytes) => match proposals::decode(bytes) {
                Ok(entry) => match self.apply(index, entry) {
                    Ok(effects) => {
                        self.learn(effects);
                        Ok(())
                    }
                    Err(error) => {
                        let error = chain(&error);
                        tracing::error!(%error, "a segment was not stored: this coordinator stops");
                        Err(())
                    }
                },
                Err(error) => {
                    tracing::error!(%error, index = index.0, "cannot go on");
                    Err(())
                }
            },
        }
    }

    /// Applies an entry to the state, and its effects on the segments. After a failed write the state
    /// names bytes that are nowhere: whoever applies must stop.
    fn apply(
        &mut self,
        index: LogIndex,
        entry: allhands_scheduler::Entry,
    ) -> Result<Vec<Effect>, AppendError> {
        let mut effects = Vec::new();
        self.state.apply(index, entry, &mut effects);
        for effect in &effects {
            match effect {
                Effect::Keep { segment, bytes } => self.segments.append(*segment, bytes)?,
                Effect::Drop { segment } => self.segments.discard(*segment),
                Effect::Publish { batch, tasks, arguments, outcomes, task_us, at_ms } => {
                    self.publish(*batch, *tasks, *arguments, outcomes, (*task_us, *at_ms));
                }
                Effect::ReduceCache { owner, which, room, asked, since } => {
                    self.reduce_cache(owner.clone(), which.clone(), *room, (*asked, *since));
                    if let Some(catch_up) = &mut self.catch_up {
                        catch_up.removed(index);
                    }
                }
                Effect::JobOver(summary) => self.record_end(summary),
                Effect::BatchForgotten { batch, .. } => self.cache.forget(batch),
                Effect::Trust { change, refused } => self.trust_changed(change, refused.as_ref()),
                _ => {}
            }
        }
        Ok(effects)
    }

    pub(crate) fn registered_worker(&self, worker: WorkerId) -> bool {
        self.seats.registered.contains_key(&worker)
    }
}

/// Bits of a core's term that say which coordinator leads.
const LEADER_BITS: u32 = 16;

/// The core's term of a leader. In one term of the log several may lead, one after the other (its
/// vote orders them by term, then by coordinator); the core's attempts, and the workers' and clients' idea of
/// who leads now, need one leader a term. The order is that of the log.
fn term_of(leader: Leader) -> Term {
    Term(leader.term << LEADER_BITS | leader.id.0)
}

async fn sleep(wait: Option<std::time::Duration>) {
    match wait {
        Some(wait) => tokio::time::sleep(wait).await,
        None => std::future::pending().await,
    }
}
