//! Finds the workers on which a function fails although it succeeds elsewhere.
//!
//! A worker whose last report of a function had no value has a *streak*. Bad inputs cause streaks too, so a streak only slows the
//! worker down: it gets single calls, *probes*, with growing pauses. Its first value ends the streak.
//!
//! A *strike* is a failure that the inputs do not explain: the same call has then succeeded elsewhere, or the call came after
//! neighbours that did. A block of bad inputs gives at most one. The worker is *excluded* when it has more strikes in a row than
//! the function's other failures would give by chance.
//!
//! Nothing is kept of a function before its first failure. A new leader learns anew.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::id::{AttemptId, JobId, TaskId, WorkerId};
use allhands_common::range::TaskRange;
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_common::time::Instant;

use super::attempts::report::Origin;
use super::handlers::AttemptHandler;
use super::timers::Timer;
use crate::state::Batch;

/// The pause after the second failed wave of calls. Each further one has four times the pause.
const PAUSE_FIRST: Duration = Duration::from_millis(25);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// The shortest pause between the probes of an excluded worker.
const EXCLUDED_PAUSE_MIN: Duration = Duration::from_secs(10);

/// Chance excludes a sound worker in one of so many jobs, at most.
const JOBS_PER_MISTAKE: f64 = 1000.0;

/// Successes elsewhere between two strikes, at most. The number varies, so that bad inputs at even distances cannot fit it.
const BETWEEN_MAX: usize = 4;

/// Functions of one job that are watched.
const FUNCTIONS_MAX: usize = 256;

/// How the functions of each job fare on the workers.
#[derive(Debug, Default)]
pub(super) struct Health {
    jobs: SortedMap<JobId, OfJob>,
    /// The number of the last streak.
    streaks: u64,
}

#[derive(Debug, Default)]
struct OfJob {
    /// By label.
    functions: BTreeMap<String, Function>,
    /// The workers whose exclusion its program was told.
    told: SortedSet<WorkerId>,
}

/// A function of a job, since its first failure.
#[derive(Debug, Default)]
pub(super) struct Function {
    /// The workers whose last report of it had a value.
    proven: BTreeSet<WorkerId>,
    streaks: BTreeMap<WorkerId, Streak>,
    /// How many of those workers are excluded.
    excluded: u32,
    /// Its outcomes, without the failures of streaks that go on or have led to an exclusion.
    values: u64,
    errors: u64,
    /// The newest attempts that had a value, newest first.
    successes: [AttemptId; BETWEEN_MAX],
}

/// The failures of a function on a worker since its last value there.
#[derive(Debug, Default)]
struct Streak {
    number: u64,
    tasks: u64,
    /// Calls that were given out before a failure was known fail as one wave.
    waves: u32,
    /// The first attempt of the next wave.
    wave_from: AttemptId,
    next_probe: Instant,
    strikes: u32,
    /// The last probes that came after successes elsewhere, oldest first. The failure of one is a strike.
    witnesses: VecDeque<AttemptId>,
    /// Only later attempts count as such successes.
    witnessed: AttemptId,
    is_excluded: bool,
    /// The last failure, and its task.
    error: (String, Option<TaskId>),
}

/// What a worker with a streak may get now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Probe {
    /// The next call.
    Next,
    /// The next call, whose neighbours have succeeded elsewhere.
    Witness,
    /// A call from further on, in case the next ones are all bad inputs.
    Further,
}

impl Streak {
    fn pause(&self) -> Duration {
        let pause = match self.waves.checked_sub(2) {
            None => Duration::ZERO,
            Some(more) => PAUSE_FIRST.saturating_mul(4u32.saturating_pow(more)).min(PAUSE_MAX),
        };
        if self.is_excluded { pause.max(EXCLUDED_PAUSE_MIN) } else { pause }
    }
}

impl Function {
    pub(super) fn is_proven(&self, worker: WorkerId) -> bool {
        self.proven.contains(&worker)
    }

    pub(super) fn has_streak(&self, worker: WorkerId) -> bool {
        self.streaks.contains_key(&worker)
    }

    pub(super) fn is_excluded(&self, worker: WorkerId) -> bool {
        self.streaks.get(&worker).is_some_and(|streak| streak.is_excluded)
    }

    pub(super) fn has_exclusions(&self) -> bool {
        self.excluded > 0
    }

    /// The number of a worker's streak.
    pub(super) fn streak(&self, worker: WorkerId) -> Option<u64> {
        self.streaks.get(&worker).map(|streak| streak.number)
    }

    /// The probe that is due for a worker with a streak, if one is.
    pub(super) fn probe(&self, now: Instant, worker: WorkerId) -> Option<Probe> {
        let streak = self.streaks.get(&worker)?;
        let between = streak.strikes as usize % BETWEEN_MAX;
        if !streak.is_excluded && self.successes[between] > streak.witnessed {
            return Some(Probe::Witness);
        }
        let probe = if streak.waves < 2 { Probe::Next } else { Probe::Further };
        (streak.next_probe <= now).then_some(probe)
    }

    /// Why a worker with a streak gets few calls, or none.
    pub(super) fn why(&self, label: &str, worker: WorkerId) -> Option<String> {
        let Streak { tasks, is_excluded, error: (error, _), .. } = self.streaks.get(&worker)?;
        let elsewhere = if *is_excluded { ", while they succeed on other workers" } else { "" };
        Some(format!(
            "its last {tasks} call(s) of {label} have failed{elsewhere}; the last: {error}"
        ))
    }

    fn note_values(&mut self, Origin { attempt, worker, .. }: Origin, values: u32, errors: u32) {
        self.excluded -= u32::from(self.is_excluded(worker));
        let ended = self.streaks.remove(&worker).filter(|streak| !streak.is_excluded);
        self.errors += u64::from(errors) + ended.map_or(0, |streak| streak.tasks);
        self.values += u64::from(values);
        self.proven.insert(worker);
        if !self.successes.contains(&attempt) && attempt > self.successes[BETWEEN_MAX - 1] {
            self.successes[BETWEEN_MAX - 1] = attempt;
            self.successes.sort_unstable_by(|one, other| other.cmp(one));
        }
    }

    /// Counts a strike. Returns whether it excludes the worker.
    fn strike(&mut self, worker: WorkerId) -> bool {
        let Some(streak) = self.streaks.get_mut(&worker) else { return false };
        streak.strikes += 1;
        // Laplace's estimate, which is cautious while there are few outcomes. Each outcome could have begun such a streak.
        let outcomes = (self.values + self.errors + 2) as f64;
        let rate = (self.errors + 1) as f64 / outcomes;
        let mistakes = (0..streak.strikes.min(1 << 10)).fold(outcomes, |all, _| all * rate);
        // One wave may be an outage that all workers would have had.
        let excludes = !streak.is_excluded && streak.waves > 1 && mistakes * JOBS_PER_MISTAKE < 1.0;
        streak.is_excluded |= excludes;
        self.excluded += u32::from(excludes);
        excludes
    }
}

impl Health {
    pub(super) fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    /// The function of a batch, if it has failed in its job.
    pub(super) fn of(&self, batch: &Batch) -> Option<&Function> {
        self.jobs.get(&batch.job)?.functions.get(batch.spec.label())
    }

    fn of_mut(&mut self, batch: &Batch) -> Option<&mut Function> {
        self.jobs.get_mut(&batch.job)?.functions.get_mut(batch.spec.label())
    }

    /// Begins to watch the function of a batch, unless its job has too many.
    pub(super) fn watch(&mut self, batch: &Batch) -> Option<&mut Function> {
        let (functions, label) =
            (&mut self.jobs.entry(batch.job).or_default().functions, batch.spec.label());
        if functions.len() < FUNCTIONS_MAX && !functions.contains_key(label) {
            functions.insert(label.into(), Function::default());
        }
        functions.get_mut(label)
    }

    /// Why a job has excluded a worker, if one has.
    pub(super) fn exclusion(&self, worker: WorkerId) -> Option<String> {
        self.jobs.iter().find_map(|(job, of_job)| {
            let (label, function) =
                of_job.functions.iter().find(|(_, it)| it.is_excluded(worker))?;
            let (error, _) = &function.streaks.get(&worker)?.error;
            // A status cuts this text short, so the error comes before the label.
            Some(format!("job {job} has excluded it: {error} (in {label})"))
        })
    }

    pub(super) fn forget_job(&mut self, job: JobId) {
        self.jobs.remove(&job);
    }
}

impl AttemptHandler<'_> {
    /// Notes that a report has values. `succeeded` are those tasks, and `errors` counts the others.
    pub(super) fn note_success(
        &mut self,
        batch: &Batch,
        origin: Origin,
        succeeded: impl Iterator<Item = TaskRange>,
        errors: u32,
    ) {
        let Some(function) = self.health.of_mut(batch) else { return };
        let (mut values, mut struck) = (0, Vec::new());
        for range in succeeded {
            values += range.len();
            let tried =
                self.backlog.get(&origin.batch).into_iter().flat_map(|it| it.tries.of(range));
            let failures = tried.flat_map(|(_, tried)| tried.streaks());
            struck.extend(
                failures.filter(|(worker, streak)| function.streak(*worker) == Some(*streak)),
            );
        }
        function.note_values(origin, values, errors);
        struck.retain(|(worker, _)| function.strike(*worker));
        for (worker, _) in struck {
            self.announce_exclusion(batch, origin.attempt, worker);
        }
    }

    /// Notes that a report has only failures: so many, of which that of `task` was `error`.
    pub(super) fn note_failures(
        &mut self,
        batch: &Batch,
        origin: Origin,
        (task, error): (TaskId, String),
        tasks: u32,
    ) {
        let Origin { attempt, worker, .. } = origin;
        let number = self.health.streaks + 1;
        self.health.streaks = number;
        let Some(function) = self.health.watch(batch) else { return };
        function.proven.remove(&worker);
        let witnessed = attempt;
        let new = || Streak { number, witnessed, ..Streak::default() };
        let streak = function.streaks.entry(worker).or_insert_with(new);
        streak.tasks += u64::from(tasks);
        streak.error = (error, Some(task));
        if attempt >= streak.wave_from {
            (streak.waves, streak.wave_from) = (streak.waves + 1, self.attempts.next_id());
            streak.next_probe = self.now + streak.pause();
            self.timers.set(streak.next_probe, Timer::Send);
        }
        let witness = streak.witnesses.iter().position(|witness| *witness == attempt);
        if witness.and_then(|at| streak.witnesses.remove(at)).is_some() && function.strike(worker) {
            self.announce_exclusion(batch, attempt, worker);
        }
    }

    /// Notes that the next attempt is a probe.
    pub(super) fn note_probe(&mut self, batch: &Batch, worker: WorkerId, probe: Probe) {
        let streak = self.health.of_mut(batch).and_then(|it| it.streaks.get_mut(&worker));
        let Some(streak) = streak else { return };
        if probe == Probe::Witness {
            streak.witnessed = self.attempts.next_id();
            if streak.witnesses.len() == 2 * BETWEEN_MAX {
                streak.witnesses.pop_front();
            }
            streak.witnesses.push_back(streak.witnessed);
        }
        streak.next_probe = self.now + streak.pause();
        self.timers.set(streak.next_probe, Timer::Send);
    }

    /// Makes the worker wait for its next probe, and tells the program, once for each worker.
    fn announce_exclusion(&mut self, batch: &Batch, attempt: AttemptId, worker: WorkerId) {
        self.note_probe(batch, worker, Probe::Next);
        let (label, name) = (batch.spec.label(), self.state.worker_name(worker));
        let Some(OfJob { functions, told }) = self.health.jobs.get_mut(&batch.job) else { return };
        let Some(function) = functions.get(label) else { return };
        let task = function.streaks.get(&worker).and_then(|streak| streak.error.1);
        if let Some((why, task)) = function.why(label, worker).zip(task)
            && told.insert(worker)
        {
            let text = format!(
                "worker {name} gets no more calls of {label} in this job, but for one now and \
                 then, which runs again elsewhere if it fails: {why}"
            );
            self.messages.notice(batch.job, task, attempt, &text);
        }
    }
}
