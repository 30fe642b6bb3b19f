//! Tracks executors' resource usage and their tasks' stack traces, and reports both to the leader.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::time::Duration;

use allhands_common::codec;
use allhands_common::failure::{Cause, Failed};
use allhands_common::id::{AttemptId, BatchId, ExecutorId, JobId, TaskId};
use allhands_common::segment::{ERROR, SegmentBuilder};
use allhands_common::sorted::SortedMap;
use allhands_common::time::Instant;
use allhands_common::wire::measurement::Measurement;
use allhands_common::wire::usage::{FunctionUsage, Load, TASKS_SHOWN_MAX, TaskSample};
use bytes::Bytes;

use super::executors::{Executor, TaskKey};
use super::{Agent, AgentAction};

/// Memory needs below this do not affect placement, and are not sent to the leader.
const REPORTED_MEMORY_BYTES_MIN: u64 = 32 << 20;

/// The interval over which an executor's CPU usage is averaged, and at which running tasks are
/// reported.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// How long a captured stack is kept for its requester.
const STACK_RETENTION: Duration = Duration::from_secs(10);

/// An executor's imports do not count towards the age of its tasks for this long. Longer ones may
/// hang.
const IMPORT_TIME_MAX: Duration = Duration::from_secs(60);

/// The most call descriptions that are kept for one executor between two samples.
const CALL_TEXTS_MAX: usize = 512;

/// A worker's machine and executors at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sample {
    /// The memory limit of the machine, or of its control group.
    pub total_bytes: u64,
    /// The free memory within that limit. Caches that the kernel can drop count as free.
    pub free_bytes: u64,
    /// Whether the machine has free swap.
    pub may_swap: bool,
    pub executors: Vec<ExecutorSample>,
}

/// The resource usage of one executor, including its child processes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExecutorSample {
    pub executor: ExecutorId,
    /// Private memory: mapped files and shared arrays do not count.
    pub memory_bytes: u64,
    /// Processor time since its start.
    pub cpu_us: u64,
    /// The tasks that it runs.
    pub running: Vec<(AttemptId, u32)>,
    /// Whether its interpreter imports a module.
    pub is_importing: bool,
}

/// Resource usage that has not been reported to the leader yet.
#[derive(Debug, Default)]
pub(crate) struct UnreportedUsage {
    by_function: SortedMap<(JobId, String), FunctionUsage>,
    /// When the leader is next sent the list of running tasks.
    next_task_list_at: Instant,
}

/// What is known of the tasks that an executor runs.
#[derive(Debug, Default)]
pub(crate) struct SampledTasks {
    /// The tasks of the last sample, each with the time at which a sample first showed it, plus
    /// the time of imports since.
    tasks: SortedMap<TaskKey, Instant>,
    call_texts: SortedMap<TaskKey, String>,
    stacks: SortedMap<TaskKey, (Instant, String)>,
    /// The time of the last sample and the executor's processor time then. `None` if it was running
    /// no task.
    last_sample: Option<(Instant, u64)>,
    /// The time and the processor time at the start of the current interval.
    interval_start: Option<(Instant, u64)>,
    cpu_percent: Option<u32>,
    import_time: Duration,
}

impl SampledTasks {
    pub(crate) fn contains(&self, task: TaskKey) -> bool {
        self.tasks.contains_key(&task)
    }

    /// When its oldest task began.
    pub(crate) fn oldest_start(&self) -> Option<Instant> {
        self.tasks.values().min().copied()
    }

    pub(crate) fn record_call_text(&mut self, task: TaskKey, text: &str) {
        if self.call_texts.len() == CALL_TEXTS_MAX {
            self.call_texts.pop_first();
        }
        self.call_texts.insert(task, text.into());
    }

    /// Returns what the executor has used since the last sample.
    fn update(&mut self, now: Instant, sample: &ExecutorSample) -> FunctionUsage {
        let importing =
            self.last_sample.filter(|_| sample.is_importing && self.import_time < IMPORT_TIME_MAX);
        let pause = importing.map_or(Duration::ZERO, |(at, _)| now.since(at).min(REPORT_INTERVAL));
        self.import_time += pause;
        let since = |task: &TaskKey| (*task, self.tasks.get(task).map_or(now, |at| *at + pause));
        self.tasks = sample.running.iter().map(since).collect();
        self.stacks.retain(|_, (at, _)| now < *at + STACK_RETENTION);
        let used_since = |(at, cpu_us): (Instant, u64)| FunctionUsage {
            cpu_us: sample.cpu_us.saturating_sub(cpu_us),
            run_us: now.since(at).as_micros() as u64,
            peak_bytes: sample.memory_bytes,
        };
        let here = (now, sample.cpu_us);
        // Samples pause while the worker is idle.
        let last = self.last_sample.filter(|(at, _)| now < *at + REPORT_INTERVAL * 5);
        let start = last.and(self.interval_start).unwrap_or(here);
        let is_over = start.0 + REPORT_INTERVAL <= now;
        if is_over || last.is_none() || self.cpu_percent.is_none() {
            self.cpu_percent = used_since(start).cpu_percent().map(|percent| percent as u32);
        }
        self.interval_start = Some(if is_over { here } else { start });
        self.last_sample = (!sample.running.is_empty()).then_some(here);
        used_since(last.unwrap_or(here))
    }
}

impl Executor {
    fn current_usage(&self) -> Load {
        Load {
            cpu_percent: self.task_samples.cpu_percent.unwrap_or(0),
            memory_bytes: self.footprint.current_bytes,
        }
    }
}

impl Agent {
    /// Whether [`AgentEvent::Sampled`](super::AgentEvent::Sampled) is of use now.
    pub fn wants_samples(&self) -> bool {
        !self.attempts.is_empty()
    }

    pub(crate) fn handle_sample(
        &mut self,
        now: Instant,
        sample: &Sample,
        out: &mut Vec<AgentAction>,
    ) {
        for one in &sample.executors {
            let executor_state = self.executors.get_mut(&one.executor);
            let Some(executor) = executor_state
                .filter(|executor_state| executor_state.footprint.kill_reason.is_none())
            else {
                continue;
            };
            let used = executor.task_samples.update(now, one);
            let is_open = |(id, index): &TaskKey| {
                self.attempts.get(id).is_some_and(|attempt| attempt.unfinished.contains(*index))
            };
            executor.task_samples.call_texts.retain(|task, _| is_open(task));
            let batch = one.running.first().and_then(|(attempt, _)| self.batch_of(*attempt));
            if let Some(batch) = batch.filter(|_| {
                self.registration.may_send_measurements() && self.registration.is_accepted()
            }) {
                let function = (batch.data.job, batch.data.spec.label().into());
                self.unreported_usage.by_function.entry(function).or_default().add(used);
            }
        }
        self.enforce_memory_limit(now, sample, out);
    }

    /// Asks the executors that run tasks of `job` for their stacks.
    pub(crate) fn request_stacks(&self, job: JobId, out: &mut Vec<AgentAction>) {
        let is_of_job = |id| self.batch_of(id).is_some_and(|batch| batch.data.job == job);
        let theirs = self.executors.iter().filter(|(_, executor)| {
            executor.task_samples.tasks.keys().any(|(attempt, _)| is_of_job(*attempt))
        });
        out.extend(theirs.map(|(id, _)| AgentAction::CaptureStacks { executor: *id }));
    }

    pub(crate) fn record_stack(
        &mut self,
        now: Instant,
        id: ExecutorId,
        task: TaskKey,
        text: String,
    ) {
        if let Some(executor) = self.executors.get_mut(&id) {
            executor.task_samples.stacks.insert(task, (now, text));
            self.unreported_usage.next_task_list_at = now;
        }
    }

    /// The outcome of a task that was killed by its timeout, if its stack was captured. The
    /// released layout of `Cause` has no field for a stack, so it goes into the outcome's
    /// description.
    pub(crate) fn timeout_outcome_with_stack(
        &self,
        sampled: &SampledTasks,
        task: TaskKey,
        cause: &Cause,
    ) -> Option<Bytes> {
        let (_, stack) = sampled.stacks.get(&task)?;
        let description = format!("{}\n{stack}", self.call_text(sampled, task)?.lines().next()?);
        let worker = Some(self.config.worker);
        let attempt = Some(task.0);
        let mut failed = Vec::new();
        codec::encode(&Failed { cause: cause.clone(), worker, attempt, tries: 1 }, &mut failed)
            .ok()?;
        let mut builder = SegmentBuilder::new(0);
        builder.push(ERROR, [&failed[..], &[], description.as_bytes()].into_iter());
        Some(builder.finish())
    }

    fn call_text<'a>(&'a self, sampled: &'a SampledTasks, task: TaskKey) -> Option<&'a str> {
        let function = self.batch_of(task.0)?.data.spec.label();
        Some(sampled.call_texts.get(&task).map_or(function, String::as_str))
    }

    /// What the samples have shown since the last heartbeat.
    pub(crate) fn take_measurements(&mut self, now: Instant) -> [Option<Measurement>; 3] {
        let used = core::mem::take(&mut self.unreported_usage.by_function).into_iter();
        let used: Vec<_> = used.map(|((job, function), used)| (job, function, used)).collect();
        let running = (self.unreported_usage.next_task_list_at <= now)
            .then(|| self.running_tasks(now))
            .flatten();
        if running.is_some() {
            self.unreported_usage.next_task_list_at = now + REPORT_INTERVAL;
        }
        [
            self.memory_needs(),
            (!used.is_empty()).then_some(Measurement::ResourcesUsed(used)),
            running,
        ]
    }

    /// The estimated memory needs of this worker's batches, except for needs that are too small to
    /// report.
    fn memory_needs(&self) -> Option<Measurement> {
        let least = REPORTED_MEMORY_BYTES_MIN.min(self.memory.reserve_bytes());
        // Return early, to avoid looking up thousands of blocked attempts at each heartbeat.
        if self.memory.largest_need() <= least {
            return None;
        }
        let batches: SortedMap<BatchId, AttemptId> =
            self.attempts.iter().map(|(id, attempt)| (attempt.batch, *id)).collect();
        let need = |id: &AttemptId| Some((*id, self.memory.need_of(self.batch_of(*id)?)));
        let needs = batches.values().filter_map(need).filter(|(_, bytes)| *bytes > least);
        let needs: Vec<_> = needs.collect();
        (!needs.is_empty()).then_some(Measurement::MemoryNeeds(needs))
    }

    /// The oldest running tasks, if any run.
    fn running_tasks(&self, now: Instant) -> Option<Measurement> {
        let mut load = Load::default();
        let mut tasks = Vec::new();
        let age_ms = |at: Instant| now.since(at).as_millis() as u64;
        for executor in self.executors.values() {
            let sampled = &executor.task_samples;
            load.cpu_percent += executor.current_usage().cpu_percent;
            load.memory_bytes += executor.current_usage().memory_bytes;
            tasks.extend(sampled.tasks.iter().filter_map(|(&(attempt, index), since)| {
                let stack = sampled.stacks.get(&(attempt, index));
                Some(TaskSample {
                    task: TaskId { batch: self.attempts.get(&attempt)?.batch, index },
                    attempt,
                    call: self.call_text(sampled, (attempt, index))?.into(),
                    age_ms: age_ms(*since),
                    load: executor.current_usage(),
                    stack: stack.map(|(at, text)| (age_ms(*at), text.clone())),
                })
            }));
        }
        tasks.sort_by_key(|task| Reverse(task.age_ms));
        tasks.truncate(TASKS_SHOWN_MAX);
        (!tasks.is_empty()).then_some(Measurement::Running(load, tasks))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_does_not_age_during_the_first_minute_of_imports() {
        let mut sampled = SampledTasks::default();
        let running = [TaskKey::default()].into();
        let sample = ExecutorSample {
            executor: ExecutorId(0),
            memory_bytes: 0,
            cpu_us: 0,
            running,
            is_importing: true,
        };
        for seconds in 0..70 {
            let now = Instant::default() + Duration::from_secs(seconds);
            sampled.update(now, &sample);
            let age = now.since(sampled.oldest_start().unwrap());
            assert_eq!(age.as_secs(), seconds.saturating_sub(60));
        }
    }
}
