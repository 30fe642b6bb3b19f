//! Executors: what each has, and what becomes of it when it ends.

use alloc::collections::{BTreeSet, VecDeque};
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::execution::Awaited;
use allhands_common::failure::Cause;
use allhands_common::id::{AttemptId, ExecutorId};
use allhands_common::program::ProgramId;
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::resources::Resources;
use allhands_common::time::Instant;
use allhands_common::wire::worker::{FromWorker, How};

use super::balance::PATIENCE;
use super::holdings::Piece;
use super::suspended::Suspended;
use super::{Agent, AgentAction, ExecutorEvent};

/// Starts of a program that may fail in a row before it counts as unable to run here.
const FAILED_STARTS_MAX: u8 = 2;

/// How long an executor may have nothing to do before it is let go.
const IDLE: Duration = Duration::from_secs(300);

/// A process that runs a program.
#[derive(Debug)]
pub(super) struct Executor {
    pub(super) kind: Kind,
    pub(super) ready: bool,
    /// Whether its tasks hear of it when they are cancelled: several that run beside each other do, one alone only if it
    /// has waited, or asked.
    pub(super) hears: bool,
    /// The GPUs that it sees.
    pub(super) gpus: Vec<u32>,
    /// What it works on, and what comes next.
    loads: VecDeque<Loaded>,
    /// How long all of it is expected to take.
    expected_ns: u64,
    /// Tasks that it has begun and that wait.
    pub(super) suspended: Suspended,
    /// Outcomes that tasks want to be told of whatever they do, and up to which of them the leader was asked again.
    pub(super) watching: Suspended,
    pub(super) repeated: Option<Awaited>,
    /// Tasks that have waited and go on.
    pub(super) resumed: BTreeSet<Begun>,
    /// What it occupies while it has work.
    pub(super) need: Resources,
    /// What is taken off what is free for it: not all of that if it went on when nothing was; custom resources also
    /// while a task that needs them waits.
    pub(super) taken: Resources,
    /// Since when it has what it has, or nothing.
    pub(super) since: Instant,
    /// Nothing is taken from it before this: the last time there was nothing to take.
    pub(super) spare_until: Instant,
    /// Whether it was told to end.
    pub(super) ending: bool,
}

/// A piece that an executor has.
#[derive(Debug)]
pub(super) struct Loaded {
    pub(super) piece: Piece,
    /// What of it has no outcome.
    pub(super) open: RangeSet,
    /// How long it was expected to take when it was loaded; at most [`LONG_NS`], so that sums are exact.
    expected_ns: u64,
}

/// A task that was begun.
pub(super) type Begun = (AttemptId, u32);

/// Longer than anything that is short.
const LONG_NS: u64 = 1 << 40;

/// What makes two executors interchangeable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Kind {
    pub(super) program: ProgramId,
    pub(super) owner: String,
    pub(super) threads: u16,
    pub(super) cpus: u32,
    pub(super) env: Vec<(String, String)>,
    /// How many GPUs each of its tasks asks for.
    pub(super) gpus: u32,
}

impl Executor {
    /// One that was just started.
    pub(super) fn new(kind: Kind, gpus: Vec<u32>, now: Instant) -> Self {
        Self {
            ready: false,
            hears: kind.threads > 1,
            kind,
            gpus,
            loads: VecDeque::new(),
            expected_ns: 0,
            suspended: Suspended::default(),
            watching: Suspended::default(),
            repeated: None,
            resumed: BTreeSet::new(),
            need: Resources::cpus(0),
            taken: Resources::cpus(0),
            since: now,
            spare_until: now,
            ending: false,
        }
    }

    pub(super) const fn loads(&self) -> &VecDeque<Loaded> {
        &self.loads
    }

    pub(super) const fn expected_ns(&self) -> u64 {
        self.expected_ns
    }

    pub(super) fn works_on(&self, attempt: AttemptId) -> bool {
        self.place_of(attempt).is_some()
    }

    /// Whether it has anything of an attempt: to run, running or waiting.
    pub(super) fn has_any(&self, attempt: AttemptId) -> bool {
        self.works_on(attempt) || self.has_waited(attempt)
    }

    /// Whether it has begun with an attempt. It takes loads in their order: the ones behind the first are what comes
    /// next.
    pub(super) fn has_begun(&self, attempt: AttemptId) -> bool {
        self.loads.front().is_some_and(|loaded| loaded.piece.attempt == attempt)
            || self.has_waited(attempt)
    }

    fn has_waited(&self, attempt: AttemptId) -> bool {
        self.suspended.of(attempt).next().is_some()
            || self.resumed.range((attempt, 0)..=(attempt, u32::MAX)).next().is_some()
    }

    /// Whether it has any work.
    pub(super) fn is_busy(&self) -> bool {
        !self.loads.is_empty() || !self.resumed.is_empty()
    }

    /// Whether it may be given work: with custom resources in hand it is left to the task that has them.
    pub(super) fn is_idle(&self) -> bool {
        !self.is_busy() && !self.ending && self.taken.custom.is_empty()
    }

    /// Whether nothing is lost if it ends.
    pub(super) fn is_spare(&self) -> bool {
        self.is_idle() && self.suspended.is_empty()
    }

    fn place_of(&self, attempt: AttemptId) -> Option<usize> {
        self.loads.iter().position(|loaded| loaded.piece.attempt == attempt)
    }

    /// It gets a piece, which is expected to take so long, if anything is known of it.
    pub(super) fn push(&mut self, piece: Piece, expected_ns: Option<u64>) {
        let expected_ns = expected_ns.map_or(LONG_NS, |ns| ns.min(LONG_NS));
        self.expected_ns += expected_ns;
        self.loads.push_back(Loaded { piece, open: RangeSet::of(piece.range), expected_ns });
    }

    /// Tasks of its piece of an attempt are not its to run (any more).
    pub(super) fn take_out(&mut self, attempt: AttemptId, range: TaskRange) {
        for Loaded { piece, open, .. } in &mut self.loads {
            if piece.attempt == attempt {
                open.remove(range);
                if range.end == piece.range.end
                    && range.start >= piece.range.start
                    && !range.is_empty()
                {
                    piece.range.end = range.start;
                }
            }
        }
    }

    /// Its piece of an attempt is over, or is taken from it.
    fn pop(&mut self, attempt: AttemptId) -> Option<Piece> {
        let gone = self.loads.remove(self.place_of(attempt)?)?;
        self.expected_ns -= gone.expected_ns;
        Some(gone.piece)
    }

    /// What its expected time has to be.
    pub(super) fn sum_ns(&self) -> u64 {
        self.loads.iter().map(|loaded| loaded.expected_ns).sum()
    }
}

impl Agent {
    pub(super) fn hear(
        &mut self,
        now: Instant,
        id: ExecutorId,
        event: ExecutorEvent,
        out: &mut Vec<AgentAction>,
    ) {
        match event {
            ExecutorEvent::Ready => {
                let Some(executor) = self.executors.get_mut(&id) else { return };
                executor.ready = true;
                let program = executor.kind.program;
                let pieces: Vec<Piece> = executor.loads.iter().map(|loaded| loaded.piece).collect();
                self.failed_starts.remove(&program);
                pieces.into_iter().for_each(|piece| self.send_load(now, id, piece, out));
            }
            ExecutorEvent::Hears => {
                if let Some(executor) = self.executors.get_mut(&id) {
                    executor.hears = true;
                }
            }
            ExecutorEvent::Outcomes { attempt, range, segment, run_us, mentions } => {
                if let Some(executor) = self.executors.get_mut(&id) {
                    let theirs = executor.loads.iter_mut().filter(|l| l.piece.attempt == attempt);
                    theirs.for_each(|loaded| loaded.open.remove(range));
                    executor.since = now;
                    let theirs = (attempt, range.start)..(attempt, range.end);
                    executor.resumed.extract_if(theirs, |_| true).for_each(drop);
                    executor.suspended.remove_all(attempt, range);
                    executor.watching.remove_all(attempt, range);
                }
                self.settle_need(id);
                self.measure(attempt, range.len(), run_us);
                let mut mentions = mentions;
                if let Some(known) = self.attempts.get(&attempt) {
                    mentions.extend(known.made_of(range));
                }
                self.owe_or_defer(attempt, range, segment, (run_us, mentions));
            }
            ExecutorEvent::Blocked { attempt, index, on, returned, run_us } => {
                if let Some(executor) = self.executors.get_mut(&id) {
                    executor.hears = true;
                }
                self.block(id, (attempt, index), (on, run_us), returned, now);
            }
            ExecutorEvent::Resumed { attempt, index } => self.resume(id, (attempt, index)),
            ExecutorEvent::Called(child) => self.call(id, child),
            ExecutorEvent::Said(notes) => {
                // Nobody else would hear it, and it does not matter so much that it waits.
                if self.registered {
                    out.push(AgentAction::Send(FromWorker::Said(notes)));
                }
            }
            ExecutorEvent::Observed(attempt, what) => {
                if self.registered {
                    out.push(AgentAction::Send(FromWorker::Observed(attempt, what)));
                }
            }
            ExecutorEvent::Watches { attempt, index, of } => {
                self.watch(id, (attempt, index), of, now, out);
            }
            ExecutorEvent::Looks { of } => self.look(id, of, out),
            ExecutorEvent::Cancels { batch, tasks } => {
                self.want_cancelled(id, (batch, tasks), out);
            }
            ExecutorEvent::CancelsJob { attempt, group, reason } => {
                let batch = self.attempts.get(&attempt).map(|attempt| attempt.batch);
                if let Some(known) = batch.and_then(|batch| self.batches.get(&batch)) {
                    let job = known.shared.job;
                    self.say_cancel(FromWorker::CancelJob { job, group, reason }, out);
                }
            }
            ExecutorEvent::Finished { attempt } => self.finished(now, id, attempt),
            ExecutorEvent::Taken { attempt, range } => self.taken(now, id, attempt, range),
            ExecutorEvent::Died { running, culprit, cause } => {
                self.died(id, &running, culprit, &cause);
            }
        }
    }

    /// An executor has nothing left of a load.
    fn finished(&mut self, now: Instant, id: ExecutorId, attempt: AttemptId) {
        let Some(executor) = self.executors.get_mut(&id) else { return };
        if executor.pop(attempt).is_none() {
            return;
        }
        executor.since = now;
        self.settle_need(id);
    }

    /// What an executor without work occupied is free, but for custom resources that a task of it has which waits. Of
    /// memory the leader gives out no more than such tasks leave, unless they wait for it.
    pub(super) fn settle_need(&mut self, id: ExecutorId) {
        let Some(executor) = self.executors.get_mut(&id).filter(|known| !known.is_busy()) else {
            return;
        };
        let mut before = core::mem::replace(&mut executor.taken, Resources::cpus(0));
        if !executor.suspended.is_empty() {
            core::mem::swap(&mut executor.taken.custom, &mut before.custom);
        }
        self.free.add(&before);
    }

    /// Tasks came back from an executor unstarted.
    fn taken(&mut self, now: Instant, id: ExecutorId, attempt: AttemptId, range: TaskRange) {
        if range.is_empty() {
            // It has begun with all of it, and the news is on its way.
            if let Some(executor) = self.executors.get_mut(&id) {
                executor.spare_until = now + PATIENCE;
            }
            return self.want_no_more(attempt);
        }
        if let Some(executor) = self.executors.get_mut(&id) {
            for Loaded { piece, open, .. } in &mut executor.loads {
                if piece.attempt == attempt && piece.range.covers(range) {
                    piece.range.end = range.start;
                    open.remove(range);
                }
            }
        }
        match self.attempts.get(&attempt) {
            Some(known) if known.cancelled => self.end(attempt, range, How::Cancelled),
            Some(known) => {
                let wanted = known.wanted_back > 0;
                self.waiting.push_front(Piece { attempt, range });
                if wanted {
                    self.give_back_waiting(attempt);
                    self.want_no_more(attempt);
                }
            }
            None => {}
        }
    }

    /// An executor is gone. Exactly one task is charged where exactly one ran; where several ran,
    /// nobody knows; what was not started is run here, by another.
    fn died(
        &mut self,
        id: ExecutorId,
        running: &[(AttemptId, u32)],
        culprit: Option<(AttemptId, u32)>,
        cause: &Cause,
    ) {
        let Some(executor) = self.executors.remove(&id) else { return };
        self.free.add(&executor.taken);
        if !executor.ready && !executor.ending {
            let failed = self.failed_starts.entry(executor.kind.program).or_insert(0);
            *failed += 1;
            if *failed >= FAILED_STARTS_MAX {
                self.failed_starts.remove(&executor.kind.program);
                self.waiting.extend(executor.loads.iter().map(|loaded| loaded.piece));
                let message = alloc::format!("it does not start on this worker: {cause}");
                return self.program_failed(executor.kind.program, &Cause::Program { message });
            }
        }
        // Where a task was to be stopped with its executor, no other is the reason.
        let cancelled = |id: &AttemptId| self.attempts.get(id).is_some_and(|a| a.cancelled);
        let begun = executor.suspended.tasks().chain(&executor.resumed);
        let stopped = running.iter().chain(begun).find(|(id, _)| cancelled(id)).copied();
        // Who ran too long may have ended in the last moment, and another have begun.
        let is_late = matches!(cause, Cause::TimedOut { .. });
        let culprit = culprit.or(stopped).or(match running {
            [only] if !is_late => Some(*only),
            _ => None,
        });
        for Loaded { piece, open, .. } in &executor.loads {
            self.salvage(piece.attempt, open, (running, culprit), cause, false);
        }
        // What went on is in no load; what waited did not run.
        let begun = executor.resumed.iter().chain(executor.suspended.tasks());
        for (attempt, index) in begun {
            let open = RangeSet::of(TaskRange::new(*index, *index + 1));
            self.salvage(*attempt, &open, (running, culprit), cause, true);
        }
        self.drain_rest();
    }

    /// Decides on the tasks of a dead executor's piece that have no outcome.
    fn salvage(
        &mut self,
        id: AttemptId,
        open: &RangeSet,
        (running, culprit): (&[Begun], Option<Begun>),
        cause: &Cause,
        waited: bool,
    ) {
        let Some(attempt) = self.attempts.get(&id) else { return };
        let cancelled = attempt.cancelled;
        let batch = self.batches.get(&attempt.batch);
        let idempotent = batch.is_none_or(|batch| batch.shared.spec.policy.idempotent);
        let mut rest = open.clone();
        let begun = running.iter().filter(|(of, _)| *of == id).map(|(_, index)| *index + 1).max();
        for (_, index) in running.iter().filter(|(of, index)| *of == id && open.contains(*index)) {
            let one = TaskRange::new(*index, *index + 1);
            let innocent = culprit.is_some_and(|culprit| culprit != (id, *index));
            if innocent && idempotent && !cancelled {
                continue;
            }
            rest.remove(one);
            let how = match culprit {
                _ if cancelled => How::Cancelled,
                Some(culprit) if culprit == (id, *index) => How::Killed { cause: cause.clone() },
                Some(_) | None => How::Bystander,
            };
            self.end(id, one, how);
        }
        for range in rest.iter() {
            if cancelled {
                self.end(id, range, How::Cancelled);
                continue;
            }
            let begun = if waited { range.end } else { begun.unwrap_or(0) };
            let cut = begun.clamp(range.start, range.end);
            let (begun, unbegun) =
                (TaskRange::new(range.start, cut), TaskRange::new(cut, range.end));
            if !unbegun.is_empty() {
                self.waiting.push_front(Piece { attempt: id, range: unbegun });
            }
            // The next try is another attempt, which its leader names.
            if !begun.is_empty() {
                self.end(id, begun, if idempotent { How::Interrupted } else { How::Bystander });
            }
        }
    }

    /// What of an attempt waits for an executor to start waits without one.
    pub(super) fn unload(&mut self, id: AttemptId) {
        let mut unready = Vec::new();
        for (number, executor) in self.executors.iter_mut().filter(|(_, known)| !known.ready) {
            while let Some(piece) = executor.pop(id) {
                self.waiting.push_back(piece);
                unready.push(*number);
            }
        }
        unready.into_iter().for_each(|executor| self.settle_need(executor));
    }

    pub(super) fn idle_deadline(&self) -> Option<Instant> {
        let idle = self.executors.values().filter(|executor| executor.is_spare());
        idle.map(|executor| executor.since + IDLE).min()
    }

    pub(super) fn stop_idle(&mut self, now: Instant, out: &mut Vec<AgentAction>) {
        for (id, executor) in &mut self.executors {
            if executor.is_spare() && executor.since + IDLE <= now {
                executor.ending = true;
                out.push(AgentAction::Stop { executor: *id });
            }
        }
    }
}
