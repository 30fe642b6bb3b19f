//! The agent's record of each executor, and when an idle one is stopped.

mod death;
mod events;

use alloc::collections::VecDeque;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::execution::Awaited;
use allhands_common::id::{AttemptId, ExecutorId, JobId};
use allhands_common::options::{BatchOptions, Isolation};
use allhands_common::program::ProgramId;
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::resources::Resources;
use allhands_common::sorted::SortedSet;
use allhands_common::time::Instant;

use super::holdings::Piece;
use super::memory::Footprint;
use super::samples::SampledTasks;
use super::starts::Phase;
use super::suspended::SuspendedTasks;
use super::{Agent, AgentAction};

/// How long an executor may be idle before it is stopped.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// The shorter idle timeout that applies while the worker has too many executors. Blocked tasks and
/// slow starts can both cause extra executors.
const SURPLUS_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// A process that runs a program.
#[derive(Debug)]
pub(crate) struct Executor {
    pub(crate) kind: ExecutorKind,
    pub(crate) phase: Phase,
    /// Whether the executor is sent a message when a task is cancelled. This is always so if it has
    /// several threads, and otherwise once a task has blocked or subscribed.
    pub(crate) gets_cancel_notices: bool,
    /// The indices of the GPUs that are visible to the executor.
    pub(crate) gpus: Vec<u32>,
    /// The ranges of tasks given to the executor: first the running piece, then the queued ones.
    pieces: VecDeque<LoadedPiece>,
    /// Expected run time of all its pieces.
    expected_run_ns: u64,
    /// Started tasks that are blocked.
    pub(crate) suspended: SuspendedTasks,
    /// The task that has the process to itself until it ends.
    pub(crate) reserved_by: Option<TaskKey>,
    /// Outcomes that tasks watch without blocking.
    pub(crate) watches: SuspendedTasks,
    /// The last watched outcome that was requested again from the leader.
    pub(crate) last_resent_watch: Option<Awaited>,
    /// Tasks that were blocked and have resumed.
    pub(crate) resumed: SortedSet<TaskKey>,
    /// The resources that the executor needs while it has work.
    pub(crate) required: Resources,
    /// The resources subtracted from `Agent::free` for this executor. They are less than `required`
    /// if a task resumed while too little was free, or if a slow start has freed the slots. Custom
    /// resources stay allocated while a task is blocked.
    pub(crate) allocated: Resources,
    pub(crate) footprint: Footprint,
    /// What periodic sampling has recorded about the executor's running tasks.
    pub(crate) task_samples: SampledTasks,
    /// When its work last changed, or it became idle.
    pub(crate) work_changed_at: Instant,
    /// No tasks are stolen from the executor before this time, because the last steal found none.
    pub(crate) no_steal_until: Instant,
    /// How many of its requests for data have been waiting for a while.
    pub(crate) slow_fetches: u32,
    /// Whether it was told to stop.
    pub(crate) is_stopping: bool,
    /// The job that the executor was started for. That job's program sends the files that the
    /// executor needs to start.
    first_job: JobId,
    /// Whether the executor is dedicated to one job, and that job has ended.
    has_job_ended: bool,
    /// Whether the worker has killed it so that its tasks get a new workspace.
    is_outdated: bool,
}

/// A piece that was given to an executor.
#[derive(Debug)]
pub(crate) struct LoadedPiece {
    pub(crate) piece: Piece,
    /// The piece's tasks that have no outcome yet.
    pub(crate) unfinished: RangeSet,
    /// The piece's expected run time when the executor got it. It is capped at [`EXPECTED_NS_MAX`],
    /// so that sums cannot overflow.
    expected_run_ns: u64,
}

/// A task of an attempt, by its index in the batch.
pub(crate) type TaskKey = (AttemptId, u32);

/// The cap on a piece's expected run time. It is also used if the run time is unknown.
const EXPECTED_NS_MAX: u64 = 1 << 40;

/// Executors of equal kind are interchangeable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ExecutorKind {
    pub(crate) program: ProgramId,
    pub(crate) owner: String,
    pub(crate) threads: u16,
    pub(crate) cpus: u32,
    pub(crate) options: BatchOptions,
    /// How many GPUs each of its tasks asks for.
    pub(crate) gpus: u32,
    /// The job that the executor is dedicated to, if that job's tasks are isolated.
    pub(crate) job: Option<JobId>,
}

impl ExecutorKind {
    /// Whether a blocked task has the process to itself.
    pub(crate) fn is_exclusive(&self) -> bool {
        self.options.isolation == Some(Isolation::Task)
    }

    /// The most pieces that an executor of this kind may hold at once.
    pub(crate) fn pieces_max(&self) -> usize {
        self.options.executor_ranges_max(self.threads.into())
    }
}

impl Executor {
    pub(crate) fn new(
        kind: ExecutorKind,
        first_job: JobId,
        gpus: Vec<u32>,
        phase: Phase,
        now: Instant,
    ) -> Self {
        Self {
            phase,
            gets_cancel_notices: kind.threads > 1,
            kind,
            gpus,
            pieces: VecDeque::new(),
            expected_run_ns: 0,
            suspended: SuspendedTasks::default(),
            reserved_by: None,
            watches: SuspendedTasks::default(),
            last_resent_watch: None,
            resumed: SortedSet::new(),
            required: Resources::cpus(0),
            allocated: Resources::cpus(0),
            footprint: Footprint::default(),
            task_samples: SampledTasks::default(),
            work_changed_at: now,
            no_steal_until: now,
            slow_fetches: 0,
            is_stopping: false,
            first_job,
            has_job_ended: false,
            is_outdated: false,
        }
    }

    pub(crate) const fn pieces(&self) -> &VecDeque<LoadedPiece> {
        &self.pieces
    }

    pub(crate) const fn expected_run_ns(&self) -> u64 {
        self.expected_run_ns
    }

    pub(crate) fn has_piece_of(&self, attempt: AttemptId) -> bool {
        self.piece_index(attempt).is_some()
    }

    /// Whether all tasks of `piece` would start at once, beside those that the executor has.
    pub(crate) fn has_idle_threads_for(&self, piece: Piece) -> bool {
        let unfinished: u32 = self.pieces.iter().map(|loaded| loaded.unfinished.len()).sum();
        self.kind.threads > 1 && unfinished + piece.range.len() <= self.kind.threads.into()
    }

    /// Whether it has queued, running or blocked tasks of an attempt.
    pub(crate) fn has_tasks_of(&self, attempt: AttemptId) -> bool {
        self.has_piece_of(attempt) || self.has_blocked_or_resumed(attempt)
    }

    /// Whether the executor has started an attempt. It runs its pieces in order, so only the first
    /// piece counts as started.
    pub(crate) fn has_started_attempt(&self, attempt: AttemptId) -> bool {
        self.pieces.front().is_some_and(|loaded| loaded.piece.attempt == attempt)
            || self.has_blocked_or_resumed(attempt)
    }

    fn has_blocked_or_resumed(&self, attempt: AttemptId) -> bool {
        self.suspended.tasks_of_attempt(attempt).next().is_some()
            || self.resumed.range((attempt, 0)..=(attempt, u32::MAX)).next().is_some()
    }

    /// Whether the executor has a piece or a resumed task.
    pub(crate) fn is_busy(&self) -> bool {
        !self.pieces.is_empty() || !self.resumed.is_empty()
    }

    /// Whether the executor is free for new work. It is not free while a blocked task in it holds
    /// custom resources.
    pub(crate) fn is_idle(&self) -> bool {
        !self.is_busy()
            && !self.is_stopping
            && self.allocated.custom.is_empty()
            && !self.is_reserved()
    }

    /// Whether all its tasks have ended, but it has yet to report the end of a piece.
    pub(crate) fn is_finishing(&self) -> bool {
        self.is_busy()
            && !self.is_stopping
            && self.resumed.is_empty()
            && self.suspended.is_empty()
            && self.pieces.iter().all(|loaded| loaded.unfinished.is_empty())
    }

    /// Whether it can be stopped without losing a task.
    pub(crate) fn can_be_stopped(&self) -> bool {
        self.is_idle() && self.suspended.is_empty()
    }

    /// Whether the program relies on state that earlier tasks have left in this process.
    pub(crate) fn keeps_state(&self) -> bool {
        self.kind.job.is_some() && !self.has_job_ended && self.kind.options.affinity.is_some()
    }

    /// Whether a blocked task has exclusive use of the executor.
    pub(crate) fn is_reserved(&self) -> bool {
        self.kind.is_exclusive() && !self.suspended.is_empty() || self.reserved_by.is_some()
    }

    /// When the executor is stopped if it gets no work, given the timeout `idle`.
    fn stops_at(&self, idle: Duration) -> Option<Instant> {
        let may_stop = self.can_be_stopped() && !self.keeps_state();
        may_stop.then(|| {
            if self.has_job_ended { self.work_changed_at } else { self.work_changed_at + idle }
        })
    }

    fn piece_index(&self, attempt: AttemptId) -> Option<usize> {
        self.pieces.iter().position(|loaded| loaded.piece.attempt == attempt)
    }

    /// Queues a piece, with its expected run time if that is known.
    pub(crate) fn push_piece(&mut self, piece: Piece, expected_ns: Option<u64>) {
        let expected_run_ns = expected_ns.map_or(EXPECTED_NS_MAX, |ns| ns.min(EXPECTED_NS_MAX));
        self.expected_run_ns += expected_run_ns;
        self.pieces.push_back(LoadedPiece {
            piece,
            unfinished: RangeSet::from_range(piece.range),
            expected_run_ns,
        });
    }

    /// Removes the tasks in `range` from the executor's piece of `attempt`.
    pub(crate) fn remove_range(&mut self, attempt: AttemptId, range: TaskRange) {
        for LoadedPiece { piece, unfinished, .. } in &mut self.pieces {
            if piece.attempt == attempt {
                unfinished.remove(range);
                if range.end == piece.range.end
                    && range.start >= piece.range.start
                    && !range.is_empty()
                {
                    piece.range.end = range.start;
                }
            }
        }
    }

    /// Removes and returns the executor's piece of `attempt`.
    fn remove_piece(&mut self, attempt: AttemptId) -> Option<Piece> {
        let gone = self.pieces.remove(self.piece_index(attempt)?)?;
        self.expected_run_ns -= gone.expected_run_ns;
        Some(gone.piece)
    }

    /// Forgets tasks that have an outcome, wherever they were: in a piece, blocked or resumed.
    fn remove_ended(&mut self, attempt: AttemptId, range: TaskRange) {
        for loaded in self.pieces.iter_mut().filter(|loaded| loaded.piece.attempt == attempt) {
            loaded.unfinished.remove(range);
        }

        let ended = (attempt, range.start)..(attempt, range.end);
        self.reserved_by.take_if(|task| ended.contains(task));
        self.resumed.remove_range(ended);
        self.suspended.remove_range(attempt, range);
        self.watches.remove_range(attempt, range);
    }

    /// Recomputes `expected_run_ns`, for the invariant check.
    pub(crate) fn recompute_expected_run_ns(&self) -> u64 {
        self.pieces.iter().map(|loaded| loaded.expected_run_ns).sum()
    }
}

impl Agent {
    /// Frees the resources of an executor without work, except the custom resources of its blocked
    /// tasks. Memory can be freed here because the leader accounts for it: a blocked task's memory
    /// goes only to the tasks that it waits for.
    pub(crate) fn release_if_idle(&mut self, id: ExecutorId) {
        let Some(executor) =
            self.executors.get_mut(&id).filter(|executor_state| !executor_state.is_busy())
        else {
            return;
        };
        let mut before = core::mem::replace(&mut executor.allocated, Resources::cpus(0));
        if !executor.suspended.is_empty() {
            core::mem::swap(&mut executor.allocated.custom, &mut before.custom);
        }
        self.free.add(&before);
    }

    /// Moves an attempt's pieces from executors that are not ready back to the waiting queue.
    pub(crate) fn requeue_from_unready_executors(&mut self, id: AttemptId) {
        let mut unready = Vec::new();
        for (number, executor) in
            self.executors.iter_mut().filter(|(_, executor_state)| !executor_state.is_ready())
        {
            while let Some(piece) = executor.remove_piece(id) {
                self.waiting_pieces.push_back(piece);
                unready.push(*number);
            }
        }
        for executor in unready {
            self.release_if_idle(executor);
        }
    }

    pub(crate) fn idle_deadline(&self) -> Option<Instant> {
        let idle = self.idle_timeout();
        self.executors.values().filter_map(|executor| executor.stops_at(idle)).min()
    }

    fn idle_timeout(&self) -> Duration {
        if self.executors.len() > self.executors_max() {
            SURPLUS_IDLE_TIMEOUT
        } else {
            IDLE_TIMEOUT
        }
    }

    /// Marks an executor for stopping if it is dedicated to a job that is not in `jobs`.
    pub(crate) fn mark_ended_jobs(&mut self, jobs: &[JobId]) {
        for executor in self.executors.values_mut() {
            executor.has_job_ended |= executor.kind.job.is_some_and(|job| !jobs.contains(&job));
        }
    }

    pub(crate) fn stop_idle(&mut self, now: Instant, out: &mut Vec<AgentAction>) {
        let idle = self.idle_timeout();
        for (id, executor) in self.executors.iter_mut() {
            if executor.stops_at(idle).is_some_and(|at| at <= now) {
                executor.is_stopping = true;
                out.push(AgentAction::Stop { executor: *id });
            }
        }
    }
}
