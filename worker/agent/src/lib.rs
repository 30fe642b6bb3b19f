//! The worker's half of the protocol: the tasks that it holds and runs, and their unacknowledged
//! outcomes.
//!
//! The agent takes ranges from the leader and cuts them into *pieces*, one for each executor that
//! works on the range. It starts executors as needed, and reports outcomes to the leader. It keeps
//! every outcome until the leader acknowledges the commit, across any number of leaders and
//! connections.
//!
//! An executor has a current piece and a next one, so that it never waits; very short pieces queue
//! up to [`EXECUTOR_RANGES_MAX`](allhands_common::limit::EXECUTOR_RANGES_MAX). Idle executors steal
//! from busy ones: queued pieces first, then half of the unstarted tasks of a current piece.
//!
//! Events go in, actions come out, and time is an argument. `no_std` keeps clocks, sockets and
//! threads out, so that the simulator drives the same code as `allhands-worker`.
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

mod balance;
mod calls;
mod check;
mod direct;
mod drain;
mod executors;
mod gpus;
mod heartbeat;
mod holdings;
mod memory;
mod orders;
mod preparations;
mod programs;
mod registration;
mod reports;
mod resident;
mod samples;
mod schedule;
mod starts;
mod suspended;
mod watches;

use alloc::boxed::Box;
use alloc::collections::VecDeque;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use allhands_common::execution::{Awaited, Dependency, EarlierTries, OutcomeReply};
use allhands_common::failure::Cause;
use allhands_common::id::{AttemptId, BatchId, BootId, ExecutorId, JobId, Term, WorkerId};
use allhands_common::options::BatchOptions;
use allhands_common::planted::planted;
use allhands_common::program::{Platform, Program, ProgramId};
use allhands_common::range::TaskRange;
use allhands_common::resources::Resources;
use allhands_common::time::Instant;
use allhands_common::wire::data::Holder;
use allhands_common::wire::direct::WorkerToClient;
use allhands_common::wire::history::Observation;
use allhands_common::wire::log_filter::FilterQuestion;
use allhands_common::wire::measurement::{DiskFault, Measurement};
use allhands_common::wire::note::Note;
use allhands_common::wire::resident::{FromReplica, ToReplica};
use allhands_common::wire::worker::{ChildCall, FromWorker, Registration, ToWorker, WorkerBatch};
use bytes::Bytes;

use calls::{PendingCancel, UncommittedCalls};
use direct::DirectLinks;
use drain::DrainState;
use executors::Executor;
use heartbeat::Heartbeats;
use holdings::{Attempt, Batch, Piece, UnacknowledgedOutcomes};
use memory::MemoryTracker;
use programs::Programs;
use registration::RegistrationState;
use reports::Reports;
use resident::ResidentValues;
use samples::UnreportedUsage;

use allhands_common::hash_map::HashMap;
use allhands_common::sorted::SortedMap;
pub use direct::{ClientEvent, JobClient};
pub use resident::{PeerLink, ReplicaEvent};
pub use samples::{ExecutorSample, Sample};

/// A worker's identity and capacity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentConfig {
    pub worker: WorkerId,
    /// Identifies this start of the daemon.
    pub boot: BootId,
    /// The host name.
    pub name: String,
    pub resources: Resources,
    /// Decides which programs can run here.
    pub platform: Platform,
}

/// One thing that happened to a worker.
#[derive(Debug, Clone, PartialEq)]
pub enum AgentEvent {
    /// A deadline passed; see [`Agent::next_deadline`].
    Tick,
    /// The worker is connected to the leader of `term`.
    Connected {
        term: Term,
    },
    /// The connection to the leader is gone.
    Disconnected,
    /// A message from the leader. The shell handles `Leader` and program chunks itself.
    Leader(ToWorker),
    /// A program is in the store.
    ProgramReady(ProgramId),
    /// A program cannot be fetched, or cannot run here.
    ProgramFailed(ProgramId, Cause),
    Executor(ExecutorId, ExecutorEvent),
    Client(JobClient, ClientEvent),
    Replica(WorkerId, ReplicaEvent),
    /// A request from another worker to store or send values.
    Peer(PeerLink, ToReplica),
    /// The daemon was told to stop: finish running tasks, return the rest, accept nothing new.
    Drain,
    /// Whether the daemon plans to leave, in which case other workers should take over its blobs.
    /// The worker still accepts tasks.
    Leaving(bool),
    /// The current fault of the disk, if it has one. The leader decides how to react.
    Disk(Option<DiskFault>),
    /// A sample of the executors' current resource usage; see [`Agent::wants_samples`].
    Sampled(Sample),
    /// Sets the number of slots. An increase applies at once, and a decrease when the worker is
    /// idle.
    Slots(u32),
}

/// An event from an executor.
#[derive(Debug, Clone, PartialEq)]
pub enum ExecutorEvent {
    /// The executor has completed its handshake and accepts tasks.
    Ready,
    /// A task has asked to be notified of cancellation. From now on all tasks of this executor are
    /// notified.
    SubscribedToCancel,
    /// A question for the program of this job, which the shell passes on.
    FilterQuestion(JobId, FilterQuestion),
    /// Some tasks of a [`Load`] have ended.
    Outcomes {
        attempt: AttemptId,
        range: TaskRange,
        /// The outcome segment of exactly these tasks.
        segment: Bytes,
        /// Their total run time, in microseconds.
        run_us: u64,
        /// The tasks that their results refer to.
        dependencies: Vec<Dependency>,
    },
    /// A [`Load`] is done. All its outcomes were reported earlier.
    Finished { attempt: AttemptId },
    /// The response to [`AgentAction::TakeBack`]: these tasks were taken back unstarted. The range
    /// may be empty.
    TakenBack { attempt: AttemptId, range: TaskRange },
    /// A started task waits for the outcomes of other tasks. The tasks that finished before it in
    /// the same [`Load`] were already reported.
    Blocked {
        attempt: AttemptId,
        index: u32,
        /// The outcomes that it waits for.
        awaited: Vec<Awaited>,
        /// The unstarted rest of the load, which the executor gives up. May be empty.
        returned: TaskRange,
        /// How long the task ran before it blocked, in microseconds, if known.
        run_us: Option<u64>,
    },
    /// A task that is about to block wants the process to itself until it ends, because its threads
    /// may make calls.
    ReservesProcess {
        attempt: AttemptId,
        index: u32,
        /// Whether the task's threads have already made calls. If not, a lower limit on reserved
        /// processes applies.
        has_calling_threads: bool,
    },
    /// A blocked task has resumed. Its outcome comes later as `Outcomes`.
    Resumed { attempt: AttemptId, index: u32 },
    /// A task has submitted further tasks.
    Called(ChildCall),
    /// Log lines and progress from running tasks.
    Notes(Vec<Note>),
    /// A detail about a running attempt, for the job's history.
    Observed(AttemptId, Observation),
    /// A task wants these outcomes delivered when they exist, without blocking.
    Watches { attempt: AttemptId, index: u32, awaited: Vec<Awaited> },
    /// A task polls for an outcome without waiting for it to exist.
    Polls { awaited: Awaited },
    /// A task cancels other tasks, on any worker.
    Cancels { batch: BatchId, tasks: TaskRange },
    /// A task cancels its job, or one group of it.
    CancelsJob {
        /// The attempt of the cancelling task.
        attempt: AttemptId,
        /// Cancel only this group.
        group: Option<String>,
        /// Shown to the user.
        reason: String,
    },
    /// The stack trace of a running task, captured after [`AgentAction::CaptureStacks`] or just
    /// before a timeout kills the task.
    Stack { attempt: AttemptId, index: u32, text: String },
    /// The kernel has killed the executor for lack of memory. `Died` follows.
    OutOfMemory,
    /// Precedes `Died` if the executor was killed only because its tasks need a new workspace.
    Outdated,
    /// A task has waited for a while for data from another machine.
    FetchIsSlow,
    /// Follows each `FetchIsSlow`, however the fetch has ended.
    SlowFetchEnded,
    /// The executor's process has ended.
    Died {
        /// Tasks that it was running.
        running: Vec<(AttemptId, u32)>,
        /// The task known to have caused the death: one that exceeded its timeout.
        culprit: Option<(AttemptId, u32)>,
        cause: Cause,
    },
}

/// One thing that a worker's shell must do.
#[derive(Debug, Clone, PartialEq)]
pub enum AgentAction {
    /// Send a message to the leader.
    SendToLeader(FromWorker),
    /// Send a request over a direct link.
    SendToClient { client: JobClient, message: WorkerToClient },
    /// Open a link to a worker that stores values, unless a link exists. Respond with `Up` or
    /// `Down`.
    DialReplica { worker: WorkerId, address: Holder },
    /// Send a request over the link to a replica.
    SendToReplica { worker: WorkerId, message: ToReplica },
    /// Respond to the request of another worker.
    RespondToPeer { link: PeerLink, message: FromReplica },
    /// Fetch this program into the store. Respond with `ProgramReady` or `ProgramFailed`.
    FetchProgram(Program),
    /// Start an executor.
    Spawn(Box<SpawnParams>),
    /// Give an executor a load, to run now or after its current ones.
    Load { executor: ExecutorId, load: Load },
    /// Take unstarted tasks back from the end of a load. Respond with `TakenBack`.
    TakeBack {
        executor: ExecutorId,
        /// Identifies the load.
        attempt: AttemptId,
        /// How many of the unstarted tasks to take.
        amount: TakeBackAmount,
    },
    /// Kill an executor and all its descendants now. Respond with `Died`.
    Kill { executor: ExecutorId },
    /// Ask an idle executor to exit.
    Stop { executor: ExecutorId },
    /// Give an executor an outcome that its tasks wait for.
    DeliverOutcome { executor: ExecutorId, reply: OutcomeReply },
    /// Tell an executor that an outcome which its tasks polled for does not exist yet.
    OutcomeNotReady { executor: ExecutorId, awaited: Awaited },
    /// Tell an executor how many more of the batches that its tasks submitted are now committed.
    CallsCommitted { executor: ExecutorId, batches: u32 },
    /// Notify the started tasks of an attempt that they were cancelled.
    Cancel { executor: ExecutorId, attempt: AttemptId },
    /// These tasks ended without an outcome, and all their calls are committed: release the blobs
    /// that they stored here.
    ReleaseBlobs { attempt: AttemptId, range: TaskRange },
    /// Capture the stacks of an executor's running tasks. Respond with `Stack` for each that was
    /// captured.
    CaptureStacks { executor: ExecutorId },
    /// Write a warning into the worker's log.
    Warn(String),
    /// The worker has drained: the daemon can exit.
    Exit,
}

/// How many of an executor's unstarted tasks to take back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TakeBackAmount {
    All,
    /// The later half, rounded up.
    Half,
}

/// The parameters for starting an executor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpawnParams {
    pub executor: ExecutorId,
    pub program: Program,
    /// The job that the executor is started for. That job's program supplies the file trees that
    /// `options` refers to.
    pub first_job: JobId,
    /// The user whose tasks the executor runs.
    pub owner: String,
    /// Threads that take tasks.
    pub threads: u16,
    /// Processors that it may use: the limit for thread pools within it.
    pub cpus: u32,
    /// These options become environment variables, in addition to those that the worker sets.
    pub options: BatchOptions,
    /// Indices of the GPUs that it sees. Empty if its tasks ask for none.
    pub gpus: Vec<u32>,
    /// The job that the executor is dedicated to, if that job's tasks are isolated.
    pub job: Option<JobId>,
}

/// A range of tasks with their arguments, for one executor.
#[derive(Debug, Clone, PartialEq)]
pub struct Load {
    pub attempt: AttemptId,
    pub range: TaskRange,
    /// The data common to all tasks of the batch.
    pub batch_data: Arc<WorkerBatch>,
    /// Argument segments that together hold just these tasks, in order.
    pub segments: Vec<Bytes>,
    /// Whether each task after the first takes the previous task's result as an argument.
    pub chained: bool,
    /// Outcomes of other tasks that the arguments refer to.
    pub inputs: Vec<OutcomeReply>,
    /// Information about the earlier tries of tasks that are being retried, in task order.
    pub earlier_tries: Vec<EarlierTries>,
    /// Deadlines, in task order: the first task that each applies to, and the milliseconds left.
    pub deadlines: Vec<(u32, u64)>,
}

/// The worker's half of the protocol.
#[derive(Debug)]
pub struct Agent {
    config: AgentConfig,
    registration: RegistrationState,
    heartbeats: Heartbeats,
    reports: Reports,
    draining: DrainState,
    /// The last [`AgentEvent::Slots`], until it has taken effect.
    wanted_slots: Option<u32>,
    /// The last [`AgentEvent::Disk`]. Each heartbeat repeats it.
    disk_fault: Option<DiskFault>,
    batches: HashMap<BatchId, Batch>,
    programs: Programs,
    attempts: SortedMap<AttemptId, Attempt>,
    /// Cancelled attempts, and when to kill the executors that still run them.
    kill_deadlines: SortedMap<AttemptId, Instant>,
    /// Pieces not yet given to an executor.
    waiting_pieces: VecDeque<Piece>,
    executors: SortedMap<ExecutorId, Executor>,
    next_executor: ExecutorId,
    /// Resources that no executor occupies.
    free: Resources,
    memory: MemoryTracker,
    unreported_usage: UnreportedUsage,
    direct_links: DirectLinks,
    residents: ResidentValues,
    /// Calls made by tasks here that are not known to be committed.
    uncommitted_calls: UncommittedCalls,
    /// For each polled outcome: the executors that poll, and the heartbeat count when the leader
    /// was asked.
    polls: SortedMap<Awaited, SortedMap<ExecutorId, u64>>,
    /// Recent cancel requests from this worker's tasks, kept in case the leader fails before it
    /// commits them.
    pending_cancels: VecDeque<PendingCancel>,
    /// Outcomes held back until their tasks' calls are committed.
    deferred_outcomes: SortedMap<(AttemptId, u32), UnacknowledgedOutcomes>,
    /// When idle executors next try to steal work.
    next_steal_at: Option<Instant>,
    /// Tasks that ended without an outcome in the current step, and have no uncommitted call.
    abandoned_ranges: Vec<(AttemptId, TaskRange)>,
}

impl Agent {
    /// A worker that holds nothing and knows no leader.
    pub fn new(config: AgentConfig, now: Instant) -> Self {
        Self {
            free: config.resources.clone(),
            residents: ResidentValues::new(config.resources.memory_bytes),
            config,
            memory: MemoryTracker::default(),
            unreported_usage: UnreportedUsage::default(),
            registration: RegistrationState::new(now),
            wanted_slots: None,
            heartbeats: Heartbeats::new(now),
            draining: DrainState::default(),
            disk_fault: None,
            batches: HashMap::default(),
            programs: Programs::default(),
            attempts: SortedMap::new(),
            kill_deadlines: SortedMap::new(),
            waiting_pieces: VecDeque::new(),
            executors: SortedMap::new(),
            next_executor: ExecutorId(0),
            direct_links: DirectLinks::default(),
            uncommitted_calls: UncommittedCalls::default(),
            polls: SortedMap::new(),
            pending_cancels: VecDeque::new(),
            deferred_outcomes: SortedMap::new(),
            next_steal_at: None,
            reports: Reports::default(),
            abandoned_ranges: Vec::new(),
        }
    }

    /// Handles all events of one step together, because work is placed and reports are sent once
    /// per step. Appends the resulting actions to `out`, in order.
    pub fn handle(
        &mut self,
        now: Instant,
        events: impl IntoIterator<Item = AgentEvent>,
        out: &mut Vec<AgentAction>,
    ) {
        let earlier = out.len();
        for event in events {
            self.handle_event(now, event, out);
        }
        self.advance_starts(now, out);
        self.fire_timers(now, out);
        self.flush_links(now, out);
        self.apply_slot_change(out);
        self.flush_residents(now, out);
        self.schedule(now, out);
        self.kill_blocked_if_draining(now, out);
        self.flush_calls(out);
        let is_sending = out[earlier..].iter().any(|action| match action {
            AgentAction::SendToLeader(message) => !matches!(message, FromWorker::Observed(..)),
            _ => false,
        });
        self.flush_reports(is_sending, out);
        let abandoned = self.abandoned_ranges.drain(..);
        out.extend(abandoned.map(|(attempt, range)| AgentAction::ReleaseBlobs { attempt, range }));
        let has_drained =
            self.draining.is_active() && self.attempts.is_empty() && self.is_all_acknowledged();
        if has_drained && !self.residents.are_needed() {
            out.push(AgentAction::Exit);
        }
    }

    fn handle_event(&mut self, now: Instant, event: AgentEvent, out: &mut Vec<AgentAction>) {
        match event {
            AgentEvent::Tick => {}
            AgentEvent::Connected { term } => self.handle_connected(now, term, out),
            AgentEvent::Disconnected => self.registration.disconnect(now),
            AgentEvent::Leader(message) => self.handle_leader_message(now, message, out),
            AgentEvent::ProgramReady(program) => self.programs.mark_ready(program),
            AgentEvent::ProgramFailed(program, cause) => {
                self.handle_program_failure(program, &cause)
            }
            AgentEvent::Executor(executor, event) => {
                self.handle_executor_event(now, executor, event, out);
            }
            AgentEvent::Client(client, event) => self.handle_client_event(client, event, out),
            AgentEvent::Replica(worker, event) => {
                self.handle_replica_event(now, worker, event, out);
            }
            AgentEvent::Peer(link, request) => self.serve_peer(link, request, out),
            AgentEvent::Drain => self.drain(out),
            AgentEvent::Leaving(leaving) => self.draining.set_leaving(leaving),
            AgentEvent::Disk(fault) => self.disk_fault = fault,
            AgentEvent::Sampled(sample) => self.handle_sample(now, &sample, out),
            AgentEvent::Slots(slots) => self.wanted_slots = Some(slots),
        }
    }

    /// When [`AgentEvent::Tick`] must come at the latest.
    pub fn next_deadline(&self) -> Option<Instant> {
        let heartbeat = self.registration.is_accepted().then_some(self.heartbeats.deadline());
        let orphan = self.registration.orphan_deadline();
        let idle = self.idle_deadline();
        let cancels = self.kill_deadlines.iter().filter(|(id, _)| self.attempts.contains_key(id));
        let cancels = cancels.map(|(_, at)| *at).min();
        let drained = self.draining.deadline();
        let links = self.direct_links.next_deadline();
        let starts = self.next_phase_deadline();
        let moments =
            [heartbeat, orphan, self.next_steal_at, cancels, idle, drained, links, starts];
        moments.into_iter().flatten().chain(self.residents.fetcher.next_deadline()).min()
    }

    /// Whether the worker holds no task and no unacknowledged outcome.
    pub fn is_idle(&self) -> bool {
        let begun =
            |executor: &Executor| !executor.suspended.is_empty() || !executor.resumed.is_empty();
        self.attempts.is_empty()
            && self.is_all_acknowledged()
            && self.uncommitted_calls.is_empty()
            && self.deferred_outcomes.is_empty()
            && !self.executors.values().any(begun)
    }

    fn is_all_acknowledged(&self) -> bool {
        self.all_unacknowledged().next().is_none()
    }

    fn handle_connected(&mut self, now: Instant, term: Term, out: &mut Vec<AgentAction>) {
        if !self.registration.begin(term) {
            return;
        }
        self.residents.begin_registration();
        let inventory = self.send_inventory(now, out);
        out.push(AgentAction::SendToLeader(FromWorker::Register(Registration {
            worker: self.config.worker,
            boot: self.config.boot,
            name: self.config.name.clone(),
            resources: self.config.resources.clone(),
            platform: self.config.platform.clone(),
            draining: self.draining.is_active(),
            inventory,
            // The shell fills this in: it owns the store.
            store_info: Box::default(),
        })));
    }

    fn fire_timers(&mut self, now: Instant, out: &mut Vec<AgentAction>) {
        if self.registration.is_accepted() && self.heartbeats.deadline() <= now {
            self.heartbeats.advance(now);
            self.expire_cancels();
            self.requeue_calls(false);
            self.flush_calls(out);
            self.flush_reports(true, out);
            self.send_heartbeat(now, out);
            self.send_measurements(now, out);
            self.report_held_batches(out);
            self.resend_watches(false, out);
            self.resend_polls(false, out);
        }
        if self.registration.poll_orphan_deadline(now) {
            self.abandon_all_work(out);
        }
        self.kill_overdue(now, out);
        self.stop_idle(now, out);
        if self.next_steal_at.is_some_and(|at| at <= now) {
            self.next_steal_at = None;
        }
    }

    /// Applies a requested change of the number of slots. A decrease waits until no task can depend
    /// on the removed slots.
    fn apply_slot_change(&mut self, out: &mut Vec<AgentAction>) {
        let Some(slots) = self.wanted_slots.filter(|_| self.registration.is_accepted()) else {
            return;
        };
        let taken = self.config.resources.cpus - self.free.cpus;
        if slots >= self.config.resources.cpus || taken == 0 && self.is_idle() {
            self.wanted_slots = None;
            self.config.resources.cpus = slots;
            self.free.cpus = slots - taken;
            let news = core::iter::once(Measurement::Slots(slots)).collect();
            out.push(AgentAction::SendToLeader(FromWorker::Measured(news)));
        }
    }

    fn send_measurements(&mut self, now: Instant, out: &mut Vec<AgentAction>) {
        let starting = self.starting_attempts();
        let starting = (!starting.is_empty()).then_some(Measurement::Starting(starting));
        let leaving = self.draining.leaving().map(Measurement::Leaving);
        let disk = self.disk_fault.clone().map(Measurement::Disk);
        let preparing = self.preparations(now);
        let preparing = (!preparing.is_empty()).then_some(Measurement::Preparing(preparing));
        let all: Vec<_> = [starting, preparing, leaving, disk]
            .into_iter()
            .chain(self.take_measurements(now))
            .flatten()
            .collect();
        if self.registration.may_send_measurements() && !all.is_empty() {
            out.push(AgentAction::SendToLeader(FromWorker::Measured(all.into_iter().collect())));
        }
    }
}

#[cfg(test)]
mod tests;
