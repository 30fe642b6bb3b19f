//! The worker's loop. Events from links, executors, the program store and the clock go into the
//! agent. The resulting actions are carried out, in order, before the next events.
//!
//! Nothing here needs to survive a crash: running tasks die with the worker, and unacknowledged
//! outcomes are recomputed elsewhere. Only programs and their trees stay.

use std::fmt;
use std::io;
use std::io::Write as _;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Once;
use std::time::Duration;

use allhands_agent::{Agent, AgentAction, AgentConfig, AgentEvent, ExecutorEvent};
use allhands_common::frame::QUESTIONS_VERSION;
use allhands_common::frame::SERVES_VERSION;
use allhands_common::id::{ExecutorId, JobId};
use allhands_common::limit::{DRAIN_TRANSFER_TIMEOUT_MS, PIN_GRACE_MS, WORKER_RESULT_BATCHES_MAX};
use allhands_common::net::spawn::LocalBoxFuture;
use allhands_common::time::Instant;
use allhands_common::wire::driver::SPOT_RESOURCE;
use allhands_common::wire::measurement::{DiskFault, FileMode, Measurement};
use allhands_common::wire::resident::ToReader;
use allhands_common::wire::tree::{FromProgram, ToProgram};
use allhands_common::wire::worker::{FromWorker, Order, StoreInfo, ToWorker};
use allhands_os::open_files;
use allhands_os::printer::Printer;
use tokio::sync::{mpsc, oneshot, watch};

use crate::blobs::Blobs;
use crate::credentials::Credentials;
use crate::direct::DirectLinks;
use crate::disk;
use crate::fetch::DataPlane;
use crate::idle::{IdleDecision, IdleTracker, StayReason};
use crate::output_forwarder::{LogSink, OutputForwarder};
use crate::pool::meter::Meter;
use crate::pool::output::OutputLines;
use crate::pool::{Launch, Pool, PoolConfig, STOP_GRACE};
use crate::programs::{Holders, LeaderMessage, ProgramStep, Programs};
use crate::served::ServedIdentity;
use crate::session::{Coordinators, Session, SessionEvent};
use crate::status::WorkerStatus;
use crate::trees::{Folders, Trees};

/// The most events handled in one step of the loop. Events of one step share a report to the leader
/// and a write to each executor.
const EVENTS_PER_STEP_MAX: usize = 256;

/// How long shutdown waits for executors to exit. It exceeds the grace period after which they are
/// killed.
pub const SHUTDOWN_TIMEOUT: Duration = STOP_GRACE.saturating_add(Duration::from_secs(1));

/// Open files per executor: its shared memory, two sockets, two output pipes, a file for stack
/// traces and a pidfd.
const OPEN_FILES_PER_EXECUTOR: u64 = 7;
/// Open files for links, blobs and the surrounding program.
const OPEN_FILES_BASE: u64 = 400;

#[derive(Debug)]
pub struct Config {
    /// The worker's identity and capacity.
    pub agent: AgentConfig,
    /// How programs are started. [`Launch::Daemon`] names the program store.
    pub launch: Launch,
    /// Where executors' sockets and scratch directories lie; see [`PoolConfig::directory`].
    pub scratch: PathBuf,
    /// Receives the executors' output, unless that is forwarded to their program. In an embedded
    /// cluster it is always forwarded.
    pub output: mpsc::Sender<OutputLines>,
    /// The data that tasks map.
    pub blobs: Blobs,
    /// The connection to the fetcher; see [`fetch::start`](crate::fetch::start). `None` in an
    /// embedded cluster, where all blobs are local.
    pub data_plane: Option<DataPlane>,
    /// How long a draining worker without a leader waits for one to take its outcomes.
    pub leaderless_timeout: Duration,
    /// The worker leaves the cluster after this long without a task.
    pub idle_timeout: Option<Duration>,
    /// `None` if the worker serves all identities.
    pub served: Option<ServedIdentity>,
    /// Requests for the worker's status.
    pub status_requests: mpsc::Receiver<oneshot::Sender<WorkerStatus>>,
    /// Changes the number of slots of an embedded cluster.
    pub slot_updates: Option<watch::Receiver<u32>>,
    /// Receives what the tasks of an embedded cluster log.
    pub logs: Option<LogSink>,
}

/// Why a worker cannot run.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The executor pool cannot be created.
    #[error("cannot start task processes with {directory} as their scratch directory")]
    Pool {
        directory: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot start the thread that prints the output of tasks")]
    Printer(#[source] io::Error),
    /// Its program store cannot be opened.
    #[error("cannot open the folder in which the worker stores executables")]
    Programs(#[source] io::Error),
    /// All coordinators refuse the worker for good, for example because its identity has expired or
    /// is of another cluster.
    #[error("no coordinator accepts this worker, and retrying will not help{}", Lines(causes))]
    Refused {
        /// Each coordinator's reason.
        causes: Vec<String>,
    },
}

/// Displays each string on its own line.
struct Lines<'a>(&'a [String]);

impl fmt::Display for Lines<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|line| write!(f, "\n  {line}"))
    }
}

/// Runs a worker until it has drained after `shutdown`, or until all its links have ended for good,
/// which happens only in an embedded cluster. Must be awaited where `spawn_local` works.
///
/// # Errors
/// When it cannot be started, or no coordinator will ever take it.
pub fn run(
    config: Config,
    coordinators: Coordinators,
    shutdown: LocalBoxFuture<'_, ()>,
) -> LocalBoxFuture<'_, Result<(), RunError>> {
    Box::pin(run_until(config, coordinators, shutdown))
}

async fn run_until(
    config: Config,
    coordinators: Coordinators,
    shutdown: LocalBoxFuture<'_, ()>,
) -> Result<(), RunError> {
    let Config {
        agent,
        launch,
        scratch,
        output,
        blobs,
        data_plane,
        leaderless_timeout,
        idle_timeout,
        served,
        status_requests,
        slot_updates,
        logs,
    } = config;
    raise_open_file_limit(agent.resources.cpus);

    // What gives a task its program and its files.
    let trees = open_trees(&launch, data_plane.as_ref(), &agent).map_err(RunError::Programs)?;
    let programs_dir = match &launch {
        Launch::Daemon(stored) => Some(stored.programs_dir.clone()),
        Launch::Embedded(_) => None,
    };
    let fetcher = data_plane.as_ref().map(DataPlane::fetcher);
    let programs = Programs::open(programs_dir, agent.platform.clone(), fetcher)
        .map_err(RunError::Programs)?;

    // What the worker tells others.
    let mut modes = modes_of(&launch);
    let store = data_plane.as_ref().map(|data_plane| data_plane.fetcher().store().quota_bytes());
    modes.extend(store.map(Measurement::StoreBytes));
    let is_spot = agent.resources.custom.get(SPOT_RESOURCE).is_some_and(|count| *count > 0);
    let meter = Meter::new(&launch);
    let forwarder = Rc::new(match &data_plane {
        Some(data_plane) => OutputForwarder::for_daemon(data_plane.to_leader()),
        None => OutputForwarder::InProcess(Printer::start().map_err(RunError::Printer)?, logs),
    });
    let disk_faults = data_plane
        .as_ref()
        .map(|data_plane| disk::watch(data_plane.fetcher().store().clone(), scratch.clone()));

    // What runs the tasks.
    let pool = PoolConfig {
        worker: agent.worker,
        launch,
        directory: scratch.clone(),
        output,
        blobs: blobs.clone(),
    };
    let (mut pool, executor_events) =
        Pool::new(pool).map_err(|source| RunError::Pool { directory: scratch, source })?;
    pool.trees = trees.clone();
    pool.credentials = data_plane.as_ref().map(DataPlane::to_leader).map(Credentials::new);
    pool.forwarder = Some(Rc::clone(&forwarder));

    // The session starts last, so that a worker which cannot run never joins.
    let shell = Shell {
        trees,
        forwarder,
        modes,
        is_spot,
        served,
        agent: Agent::new(agent, Instant::default()),
        session: Session::start(coordinators),
        pool,
        meter,
        executor_events,
        programs,
        blobs,
        direct_links: data_plane.as_ref().map(DataPlane::direct_links),
        data_plane,
        disk_faults,
        leaderless_timeout,
        leaderless_deadline: None,
        idle_tracker: idle_timeout.map(|timeout| {
            IdleTracker::new(timeout, leaderless_timeout, tokio::time::Instant::now())
        }),
        status_requests,
        slot_updates,
        started_at: tokio::time::Instant::now(),
        keep_list_expires_at: None,
        handover_deadline: None,
        sent_bytes: 0,
        joined: false,
        is_on_demand: idle_timeout.is_some(),
        must_exit: false,
        is_draining: false,
        refusals: Vec::new(),
    };
    shell.run(shutdown).await
}

/// Opens the copies of programs' files. An embedded cluster needs none.
fn open_trees(
    launch: &Launch,
    data_plane: Option<&DataPlane>,
    agent: &AgentConfig,
) -> io::Result<Option<Rc<Trees>>> {
    let (Launch::Daemon(stored), Some(data_plane)) = (launch, data_plane) else { return Ok(None) };
    let trees = Trees::open(
        &stored.programs_dir.with_file_name("trees"),
        data_plane.fetcher(),
        stored.users.clone(),
        stored.path_mode.clone(),
        Folders::new(stored.workspaces_dir(), stored.mounter.clone().ok()),
        agent,
    )?;
    Ok(Some(Rc::new(trees)))
}

/// How the worker provides programs' files, as it tells each leader.
fn modes_of(launch: &Launch) -> Vec<Measurement> {
    let Launch::Daemon(stored) = launch else { return Vec::new() };
    let files = stored.mounter.clone().map_or_else(FileMode::Copied, |_| FileMode::Mounted);
    let paths = stored.path_mode.clone();
    vec![Measurement::Paths(paths), Measurement::Files(files), Measurement::MakesSaves]
}

fn raise_open_file_limit(slots: u32) {
    let files = OPEN_FILES_PER_EXECUTOR * u64::from(slots) + OPEN_FILES_BASE;
    let files_max = open_files::raise_limit(files);
    if files_max < files {
        tracing::warn!(
            "{slots} slots need about {files} open files, but the limit is {files_max}: {}",
            open_files::RAISE_ADVICE
        );
    }
}

async fn next_slots(slots: Option<&mut watch::Receiver<u32>>) -> Option<u32> {
    let slots = slots?;
    slots.changed().await.ok()?;
    Some(*slots.borrow_and_update())
}

struct Shell {
    agent: Agent,
    session: Session,
    pool: Pool,
    meter: Meter,
    executor_events: mpsc::Receiver<(ExecutorId, ExecutorEvent)>,
    programs: Programs,
    /// The copies of programs' files. `None` in an embedded cluster.
    trees: Option<Rc<Trees>>,
    /// What each leader is told once. Empty in an embedded cluster.
    modes: Vec<Measurement>,
    /// Whether its cloud may take the machine back.
    is_spot: bool,
    served: Option<ServedIdentity>,
    forwarder: Rc<OutputForwarder>,
    blobs: Blobs,
    data_plane: Option<DataPlane>,
    /// The direct links to programs and other workers. `None` in an embedded cluster.
    direct_links: Option<DirectLinks>,
    /// Changes of the disk's health. `None` in an embedded cluster.
    disk_faults: Option<mpsc::Receiver<Option<DiskFault>>>,
    leaderless_timeout: Duration,
    /// When a draining worker without a leader gives up.
    leaderless_deadline: Option<tokio::time::Instant>,
    /// Decides when the worker leaves for being idle. `None` if it has no idle timeout, or is
    /// already draining.
    idle_tracker: Option<IdleTracker>,
    status_requests: mpsc::Receiver<oneshot::Sender<WorkerStatus>>,
    slot_updates: Option<watch::Receiver<u32>>,
    started_at: tokio::time::Instant,
    /// When the previous leader's list of blobs to keep expires.
    keep_list_expires_at: Option<tokio::time::Instant>,
    /// Until when a drained worker waits for others to fetch its blobs.
    handover_deadline: Option<tokio::time::Instant>,
    /// Bytes sent to other nodes, at the last check.
    sent_bytes: u64,
    /// Whether a leader has ever accepted this worker.
    joined: bool,
    /// Whether the worker has an idle timeout. Such a worker also exits when its cluster shuts
    /// down.
    is_on_demand: bool,
    must_exit: bool,
    /// Whether the worker was asked to stop.
    is_draining: bool,
    /// The reasons, if all coordinators refuse the worker for good.
    refusals: Vec<String>,
}

impl Shell {
    async fn run(mut self, shutdown: impl Future<Output = ()>) -> Result<(), RunError> {
        let mut shutdown = std::pin::pin!(shutdown);
        let mut is_signalled = false;
        loop {
            if self.must_exit || self.has_given_up_on_leader() {
                break;
            }
            let deadline = self.agent.next_deadline();
            let deadline = deadline.map(|at| self.started_at + Duration::from_micros(at.0));
            let idle_check = self.idle_tracker.as_ref().map(IdleTracker::next_check_at);
            let deadlines = [
                deadline,
                self.keep_list_expires_at,
                self.handover_deadline,
                self.leaderless_deadline,
                idle_check,
            ];
            self.meter.advance(self.agent.wants_samples(), || self.pool.sample_targets());
            let deadline = deadlines.into_iter().flatten().chain(self.meter.next_sample_at()).min();
            let event = tokio::select! {
                Some((executor, event)) = self.executor_events.recv() => self.handle_executor_event(executor, event),
                news = self.session.next() => match news {
                    Some(news) => self.handle_session_event(news),
                    None => break,
                },
                Some(sample) = self.meter.next() => Some(AgentEvent::Sampled(sample)),
                step = self.programs.next() => self.handle_program_step(step),
                message = next_fetch_message(&mut self.data_plane) => {
                    self.forward_fetcher_message(message);
                    None
                }
                Some(event) = next_link_event(&mut self.direct_links, &self.forwarder) => Some(event),
                Some(fault) = async { self.disk_faults.as_mut()?.recv().await } => Some(AgentEvent::Disk(fault)),
                Some(slots) = next_slots(self.slot_updates.as_mut()) => {
                    raise_open_file_limit(slots);
                    Some(AgentEvent::Slots(slots))
                }
                Some(responder) = self.status_requests.recv() => {
                    // The requester may be gone.
                    _ = responder.send(self.status());
                    None
                }
                () = &mut shutdown, if !is_signalled => {
                    is_signalled = true;
                    Some(self.drain_for_signal())
                }
                () = tokio::time::sleep_until(deadline.unwrap_or(self.started_at)), if deadline.is_some() => {
                    Some(AgentEvent::Tick)
                }
            };
            if self.keep_list_expires_at.is_some_and(|until| until <= tokio::time::Instant::now()) {
                self.keep_list_expires_at = None;
                self.blobs.release_unrequested();
            }
            let mut events: Vec<AgentEvent> = event.into_iter().collect();
            self.collect_ready_events(&mut events);
            events.extend(self.check_idleness());
            if self.handle_events(events).is_break() || !self.refusals.is_empty() {
                break;
            }
        }
        let causes = std::mem::take(&mut self.refusals);
        self.shut_down().await;
        if causes.is_empty() { Ok(()) } else { Err(RunError::Refused { causes }) }
    }

    /// On a spot machine, the signal is the cloud's notice.
    fn drain_for_signal(&mut self) -> AgentEvent {
        if self.is_spot {
            self.modes.push(Measurement::Notice);
            self.session.send(FromWorker::Measured([Measurement::Notice].into_iter().collect()));
        }
        self.drain()
    }

    fn drain(&mut self) -> AgentEvent {
        self.is_draining = true;
        self.idle_tracker = None;
        AgentEvent::Drain
    }

    fn check_idleness(&mut self) -> Option<AgentEvent> {
        let idle = self.idle_tracker.as_mut()?;
        let reason = match self.session.has_leader() {
            false => StayReason::NoLeader,
            true if !self.agent.is_idle() => StayReason::Tasks,
            true if self.blobs.has_blobs_to_serve() => StayReason::Data,
            true => StayReason::Nothing,
        };
        Some(match idle.check(reason, tokio::time::Instant::now())? {
            IdleDecision::Stay => AgentEvent::Leaving(false),
            IdleDecision::HandOver => {
                tracing::info!(
                    "the worker is idle, but will not exit until the arrays and results that it \
                     stores are copied elsewhere or no longer needed"
                );
                AgentEvent::Leaving(true)
            }
            IdleDecision::Leave => {
                let why =
                    if reason == StayReason::NoLeader { "cannot find a leader" } else { "is idle" };
                tracing::info!("the worker is leaving because it {why}");
                self.drain()
            }
        })
    }

    /// Whether a draining worker has waited long enough for a leader to take its outcomes.
    fn has_given_up_on_leader(&mut self) -> bool {
        let now = tokio::time::Instant::now();
        let until = self.leaderless_deadline.or_else(|| now.checked_add(self.leaderless_timeout));
        self.leaderless_deadline = until.filter(|_| self.is_draining && !self.session.has_leader());
        let is_over = self.leaderless_deadline.is_some_and(|until| until <= now);
        if is_over {
            let (unacknowledged, open) = self.agent.remaining_task_counts();
            tracing::warn!(
                "exiting: no leader was found in {} s (undelivered results: {unacknowledged}, unfinished \
                 tasks: {open}); tasks that can be retried will run elsewhere",
                self.leaderless_timeout.as_secs()
            );
        }
        is_over
    }

    fn status(&self) -> WorkerStatus {
        WorkerStatus {
            has_joined: self.joined,
            has_leader: self.session.has_leader(),
            is_draining: self.is_draining,
            executors: self.pool.len(),
        }
    }

    /// Adds the events that are already waiting, so that one step handles them all.
    fn collect_ready_events(&mut self, events: &mut Vec<AgentEvent>) {
        let next = || self.direct_links.as_mut()?.try_next(self.forwarder.links()?);
        events.extend(std::iter::from_fn(next).take(EVENTS_PER_STEP_MAX));
        for _ in 0..EVENTS_PER_STEP_MAX {
            let event = match self.executor_events.try_recv() {
                Ok((executor, event)) => self.handle_executor_event(executor, event),
                Err(_) => match self.session.try_next() {
                    Some(news) => self.handle_session_event(news),
                    None => return,
                },
            };
            events.extend(event);
        }
    }

    /// Passes events to the agent and carries out its actions, until those cause no further events.
    fn handle_events(&mut self, mut events: Vec<AgentEvent>) -> ControlFlow<()> {
        let mut actions = Vec::new();
        while !events.is_empty() {
            let now =
                Instant(u64::try_from(self.started_at.elapsed().as_micros()).unwrap_or(u64::MAX));
            self.agent.handle(now, events.drain(..), &mut actions);
            for action in actions.drain(..) {
                if matches!(action, AgentAction::Exit) && self.may_leave() {
                    return ControlFlow::Break(());
                }
                events.extend(self.execute_action(action));
            }
        }
        self.pool.flush();
        ControlFlow::Continue(())
    }

    /// Whether a drained worker may exit: its blobs are no longer needed, there is no leader, or it
    /// has waited long enough.
    fn may_leave(&mut self) -> bool {
        if !self.blobs.has_blobs_to_serve() || !self.session.has_leader() {
            return true;
        }
        let now = tokio::time::Instant::now();
        let timeout = Duration::from_millis(DRAIN_TRANSFER_TIMEOUT_MS);
        let sent = self.data_plane.as_ref().map_or(0, DataPlane::sent_bytes);
        if self.handover_deadline.is_none() {
            tracing::info!(
                "the worker has finished its tasks; waiting until other nodes have copies of its \
                 results"
            );
        }
        // Extend the wait while others are still fetching.
        let moves = std::mem::replace(&mut self.sent_bytes, sent) != sent;
        let left = *self.handover_deadline.insert(match self.handover_deadline {
            Some(left) if !moves => left,
            Some(_) | None => now + timeout,
        });
        if left <= now {
            tracing::warn!("exiting with results that no other node has a copy of");
        }
        left <= now
    }

    /// Carries out one action. Returns the event that results at once, if any.
    fn execute_action(&mut self, action: AgentAction) -> Option<AgentEvent> {
        match action {
            AgentAction::SendToLeader(message) => self.send(message),
            AgentAction::SendToClient { client, message } => {
                if let Some(links) = &self.direct_links {
                    links.send_to_client(&client, message);
                }
            }
            AgentAction::DialReplica { worker, address } => {
                return self.direct_links.as_mut()?.dial(worker, address);
            }
            AgentAction::SendToReplica { worker, message } => {
                self.direct_links.as_ref()?.send_to_replica(worker, message);
            }
            AgentAction::RespondToPeer { link, message } => {
                self.direct_links.as_ref()?.respond_to_peer(link, message);
            }
            AgentAction::FetchProgram(program) => {
                let step = self.programs.fetch(program);
                return self.handle_program_step(step);
            }
            AgentAction::Spawn(spawn) => {
                self.meter.expect_change();
                self.pool.spawn(*spawn);
            }
            AgentAction::Load { executor, load } => self.pool.send_load(executor, load),
            AgentAction::TakeBack { executor, attempt, amount } => {
                return Some(AgentEvent::Executor(
                    executor,
                    self.pool.take_back(executor, attempt, amount),
                ));
            }
            AgentAction::Kill { executor } => self.pool.kill(executor),
            AgentAction::Stop { executor } => self.pool.stop(executor),
            AgentAction::DeliverOutcome { executor, reply } => {
                self.pool.deliver_outcome(executor, reply);
            }
            AgentAction::OutcomeNotReady { executor, awaited } => {
                self.pool.notify_not_ready(executor, awaited);
            }
            AgentAction::CallsCommitted { executor, batches } => {
                self.pool.notify_calls_committed(executor, batches);
            }
            AgentAction::Cancel { executor, attempt } => self.pool.cancel(executor, attempt),
            AgentAction::ReleaseBlobs { attempt, range } => {
                self.blobs.release_unreferenced(attempt, range);
            }
            AgentAction::CaptureStacks { executor } => self.pool.capture_stacks(executor),
            AgentAction::Warn(text) => {
                tracing::warn!("{text}");
                // If an embedded program has asked for more slots, print the warning once, so that
                // the user learns that memory does not allow them.
                if self.slot_updates.as_ref().is_some_and(|slots| *slots.borrow() > 0) {
                    static WARNED: Once = Once::new();
                    WARNED.call_once(|| _ = writeln!(io::stderr(), "allhands: {text}"));
                }
            }
            AgentAction::Exit => {}
        }
        None
    }

    fn send(&self, mut message: FromWorker) {
        if let FromWorker::Register(registration) = &mut message
            && let Some(data_plane) = &self.data_plane
        {
            let result_batches =
                self.pool.batches().into_iter().take(WORKER_RESULT_BATCHES_MAX).collect();
            *registration.store_info = StoreInfo { result_batches, ..data_plane.store_info() };

            let served = self.served.as_ref().map(|served| FromWorker::Serves(served.name.clone()));
            if let Some(served) = served
                && self.session.leader_version() >= Some(SERVES_VERSION)
            {
                self.session.send(served);
            }
        }
        self.session.send(message);
    }

    /// Sends a message of the fetcher to the leader.
    fn forward_fetcher_message(&self, message: FromWorker) {
        if let FromWorker::Tree(job, ToProgram::Ask { id, .. }) = message
            && self.session.leader_version().is_some_and(|version| version < QUESTIONS_VERSION)
        {
            return self.handle_tree_message(job, FromProgram::Answer { id, answer: None });
        }

        let lost = match &message {
            FromWorker::HaveBlobs { removed, .. } => self.blobs.handle_evicted(removed),
            _ => Vec::new(),
        };
        self.session.send(message);
        for lost in lost {
            self.session.send(lost);
        }
    }

    fn handle_tree_message(&self, job: JobId, message: FromProgram) {
        if let Some(trees) = &self.trees {
            trees.handle_message(job, message);
        }
    }

    fn handle_executor_event(
        &mut self,
        executor: ExecutorId,
        event: ExecutorEvent,
    ) -> Option<AgentEvent> {
        if let ExecutorEvent::Died { .. } = &event {
            self.pool.remove_dead(executor);
        }
        if let ExecutorEvent::FilterQuestion(job, question) = event {
            if self.session.has_leader() {
                self.session.send(FromWorker::FilterQuestion(job, question));
            } else {
                self.pool.deliver_filter_answer(question.answer(true));
            }
            return None;
        }
        Some(AgentEvent::Executor(executor, event))
    }

    fn handle_session_event(&mut self, news: SessionEvent) -> Option<AgentEvent> {
        match news {
            SessionEvent::Leader(turn) => Some(turn.into()),
            SessionEvent::Refused(causes) => {
                self.refusals = causes;
                None
            }
            SessionEvent::Received(message) => self.handle_leader_message(message),
        }
    }

    /// Gives a message to the part of the worker that it is for. Returns what the agent must know.
    fn handle_leader_message(&mut self, message: ToWorker) -> Option<AgentEvent> {
        match message {
            // For the programs and their files.
            ToWorker::ProgramPiece { program, piece, bytes } => {
                self.programs.deliver(program, LeaderMessage::Piece(piece, bytes.bytes));
            }
            ToWorker::ProgramHolders { program, worker, relay } => {
                self.programs.deliver(program, LeaderMessage::Holders(Holders { worker, relay }));
            }
            ToWorker::ProgramUnknown { program } => {
                self.programs.deliver(program, LeaderMessage::Unknown);
            }
            ToWorker::Tree(job, received) => self.handle_tree_message(job, received),

            // For executors.
            ToWorker::FilterAnswer(answer) => self.pool.deliver_filter_answer(answer),
            ToWorker::Credential { request, credential } => {
                let credentials = self.pool.credentials.as_ref()?;
                credentials.deliver(request, *credential, &self.session.reached_addresses());
            }

            // For the data plane, which an embedded cluster lacks.
            ToWorker::Holders { blob, holders } => {
                self.data_plane.as_ref()?.handle_holders(blob, holders);
            }
            ToWorker::SourceChanged { blob, path } => {
                self.data_plane.as_ref()?.handle_source_changed(blob, path);
            }
            ToWorker::BlobLost(blob) => self.data_plane.as_ref()?.handle_loss(blob),
            ToWorker::BlobWanted { requester } => self.data_plane.as_ref()?.dial(requester),
            ToWorker::Revoked(names) => self.data_plane.as_ref()?.add_revocations(names),
            ToWorker::ServeOnly(name) => self.served.as_mut()?.set(name),
            ToWorker::Grants(grants) => self.data_plane.as_ref()?.set_grants(grants),

            ToWorker::Drain { immediately } => {
                tracing::info!(
                    now = immediately,
                    "draining (taking no new tasks), as an operator has asked"
                );
                self.must_exit |= immediately;
                return Some(self.drain());
            }

            // For the agent, after the shell has done its part.
            ToWorker::Registered { .. } => {
                self.handle_registration();
                return Some(AgentEvent::Leader(message));
            }
            ToWorker::Orders { ref orders, .. } => {
                for order in orders {
                    self.apply_order(order);
                }
                return Some(AgentEvent::Leader(message));
            }
            ToWorker::Jobs(ref jobs) => {
                self.pool.retain_jobs(jobs);
                if let Some(links) = self.forwarder.links() {
                    links.retain_jobs(jobs);
                }
                return Some(AgentEvent::Leader(message));
            }
            ToWorker::NoLink { job } => {
                if let Some(links) = self.forwarder.links() {
                    links.mark_disconnected(job);
                }
                return Some(AgentEvent::Leader(message));
            }
            ToWorker::AllowDirect => {
                // Each leader sends this once, so each learns the modes.
                self.session.send(FromWorker::Measured(self.modes.iter().cloned().collect()));
                return Some(AgentEvent::Leader(message));
            }
            ToWorker::Reader(ToReader::Allow) => {
                // Report the batches again, because the registration may not have had room for all.
                for some in self.pool.batches().chunks(WORKER_RESULT_BATCHES_MAX) {
                    self.session.send(FromWorker::HoldsResults(some.to_vec()));
                }
                return Some(AgentEvent::Leader(message));
            }
            ToWorker::Dismiss if self.is_on_demand => {
                tracing::info!("stopping, because the cluster is shutting down");
                self.must_exit = true;
                return Some(AgentEvent::Leader(message));
            }

            // For the agent alone.
            ToWorker::Dismiss
            | ToWorker::Reader(_)
            | ToWorker::Partner(..)
            | ToWorker::WantValues(_)
            | ToWorker::MayLeave
            | ToWorker::WantInventory
            | ToWorker::Leader { .. }
            | ToWorker::Members(_)
            | ToWorker::CaptureStacks(_)
            | ToWorker::Arguments(_) => return Some(AgentEvent::Leader(message)),
        }
        None
    }

    /// Starts afresh with a leader that has accepted this worker.
    fn handle_registration(&mut self) {
        // The log of an embedded cluster is its program's.
        if !self.joined && self.data_plane.is_some() {
            tracing::info!("joined the cluster");
        }
        self.joined = true;
        self.resend_requests();

        // The new leader needs time to learn which blobs are needed. Until then, those that the
        // last one has asked for must not be evicted.
        self.blobs.begin_registration();
        let grace = Duration::from_millis(PIN_GRACE_MS);
        self.keep_list_expires_at = Some(tokio::time::Instant::now() + grace);
    }

    /// Carries out the part of an order that concerns blobs and samples. The agent handles the
    /// rest.
    fn apply_order(&mut self, order: &Order) {
        match order {
            Order::Forget { batch } => self.pool.forget(*batch),
            Order::Keep { blobs, needed_by } => self.blobs.keep_all(blobs.clone(), *needed_by),
            Order::Release { blobs } => self.blobs.release(blobs),
            Order::Discard { blob } => self.blobs.discard(blob),
            Order::Fetched { batch, tasks } => self.blobs.release_tasks(*batch, tasks),
            Order::Committed { attempt, range } => {
                self.blobs.release_unreferenced(*attempt, *range);
            }
            Order::Batch(shared) => {
                self.blobs.expect_results(shared.batch);
                self.meter.expect_change();
            }
            Order::Run(_)
            | Order::Retract { .. }
            | Order::Cancel { .. }
            | Order::AwaitedOutcome { .. }
            | Order::NotReady { .. }
            | Order::Spread { .. }
            | Order::SubmitAcknowledged { .. } => {}
        }
    }

    /// Repeats the requests that an earlier leader has not answered.
    fn resend_requests(&self) {
        self.programs.resend_requests();
        let wanted = self.data_plane.as_ref().map(DataPlane::messages_after_registration);
        for message in wanted.into_iter().flatten() {
            self.session.send(message);
        }
    }

    fn handle_program_step(&self, step: ProgramStep) -> Option<AgentEvent> {
        match step {
            ProgramStep::Nothing => None,
            ProgramStep::RequestPiece(program, piece) => {
                self.session.send(FromWorker::WantProgram { program, piece });
                None
            }
            ProgramStep::Ready(program) => Some(AgentEvent::ProgramReady(program)),
            ProgramStep::Failed(program, cause) => {
                tracing::warn!("{cause}");
                Some(AgentEvent::ProgramFailed(program, cause))
            }
        }
    }

    /// Ends all executors, and waits until they are gone.
    async fn shut_down(mut self) {
        self.pool.shut_down();
        let gone = async {
            while !self.pool.is_empty() {
                if let Some((executor, ExecutorEvent::Died { .. })) =
                    self.executor_events.recv().await
                {
                    self.pool.remove_dead(executor);
                }
            }
        };
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, gone).await.is_err() {
            tracing::warn!("executor processes are still running after they were killed");
        }
        // Close the transfer endpoint first, so that peers notice while the links are closing.
        drop((self.direct_links.take(), self.data_plane.take()));
        self.session.end().await;
    }
}

async fn next_link_event(
    links: &mut Option<DirectLinks>,
    forwarder: &OutputForwarder,
) -> Option<AgentEvent> {
    links.as_mut()?.next(forwarder.links()?).await
}

async fn next_fetch_message(data_plane: &mut Option<DataPlane>) -> FromWorker {
    match data_plane {
        Some(data_plane) => data_plane.next().await,
        None => std::future::pending().await,
    }
}
