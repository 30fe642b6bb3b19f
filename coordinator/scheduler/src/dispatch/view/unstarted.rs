//! Jobs that have started no task yet. After ten seconds in the queue, such a job shows as queued,
//! and its program is told once what it waits for.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::id::{AttemptId, BatchId, JobId, TaskId};
use allhands_common::resources::{MemorySize, Resources};
use allhands_common::sorted::SortedMap;
use allhands_common::time::Instant;

use crate::State;
use crate::dispatch::{Dispatcher, Timer};

const QUEUED_AFTER: Duration = Duration::from_secs(10);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(in crate::dispatch) struct UnstartedJobs {
    by_job: SortedMap<JobId, UnstartedJob>,
    has_timer: bool,
}

#[derive(Debug)]
struct UnstartedJob {
    /// Since when a task has been waiting for nothing but a worker.
    waiting_since: Option<Instant>,
    needs_notice: bool,
}

/// How far the tasks have got that workers have been given of a job.
enum Assignment {
    Waiting(BatchId),
    Started,
}

impl Dispatcher {
    /// For how long a job has waited for its first slot, if it counts as queued.
    pub fn queued_ms(&self, now: Instant, job: JobId) -> Option<u64> {
        let waited = now.since(self.unstarted_jobs.by_job.get(&job)?.waiting_since?);
        (waited >= QUEUED_AFTER).then_some(waited.as_millis() as u64)
    }

    /// Watches a job until one of its tasks starts. An earlier leader may have sent its notice.
    pub(in crate::dispatch) fn watch_first_start(
        &mut self,
        now: Instant,
        job: JobId,
        needs_notice: bool,
    ) {
        self.unstarted_jobs
            .by_job
            .entry(job)
            .or_insert(UnstartedJob { waiting_since: None, needs_notice });
        self.schedule_unstarted_check(now);
    }

    /// Notes that a task of a job has ended.
    pub(in crate::dispatch) fn stop_watching_first_start(&mut self, job: JobId) {
        self.unstarted_jobs.by_job.remove(&job);
    }

    fn schedule_unstarted_check(&mut self, now: Instant) {
        let UnstartedJobs { by_job, has_timer } = &mut self.unstarted_jobs;
        if !by_job.is_empty() && !core::mem::replace(has_timer, true) {
            self.timers.set(now + CHECK_INTERVAL, Timer::UnstartedJobs);
        }
    }

    pub(in crate::dispatch) fn check_unstarted_jobs(&mut self, now: Instant, state: &State) {
        let jobs = core::mem::take(&mut self.unstarted_jobs).by_job;
        let assignments = self.assignments_of(&jobs);
        for (id, mut job) in jobs.into_iter().filter(|(id, _)| state.jobs.contains_key(id)) {
            let assigned = match assignments.get(&id) {
                Some(Assignment::Started) => continue,
                Some(Assignment::Waiting(batch)) => Some(*batch),
                None => None,
            };
            let batch = assigned.or_else(|| self.backlog.queues().first_of(id));
            job.waiting_since = batch.map(|_| job.waiting_since.unwrap_or(now));
            // A program sees by itself that the cluster has no worker.
            if let Some((batch, since)) = batch.zip(job.waiting_since)
                && now.since(since) >= QUEUED_AFTER
                && core::mem::take(&mut job.needs_notice)
                && self.workers.slots() > 0
                && let Some(text) = self.describe_wait(state, batch)
            {
                self.task_messages.queue_notice(
                    id,
                    TaskId { batch, index: 0 },
                    AttemptId::default(),
                    &text,
                );
            }
            self.unstarted_jobs.by_job.insert(id, job);
        }
        self.schedule_unstarted_check(now);
    }

    /// Finds the attempts of all these jobs in one pass.
    fn assignments_of(
        &self,
        jobs: &SortedMap<JobId, UnstartedJob>,
    ) -> SortedMap<JobId, Assignment> {
        let mut found = SortedMap::new();
        let running = self.backlog.queues().running_ranges();
        if !jobs.keys().any(|job| running.contains_key(job)) {
            return found;
        }
        for (id, attempt) in self.attempts.all().iter().filter(|(_, it)| jobs.contains_key(&it.job))
        {
            let assignment = found.entry(attempt.job).or_insert(Assignment::Waiting(attempt.batch));
            if attempt.is_running || self.workers.is_starting(*id, attempt) {
                *assignment = Assignment::Started;
            }
        }
        found
    }

    fn describe_wait(&self, state: &State, id: BatchId) -> Option<String> {
        let batch = state.batches.get(&id)?;
        let need = &batch.spec.policy.resources;
        let holders = self.top_slot_holders(state, batch.job);
        let holders: Vec<_> =
            holders.iter().map(|(job, owner)| format!("job {job} of {owner}")).collect();
        let obstacle = match self.workers.any_can_run(need, &state.job_of(batch)?.program) {
            false => "No worker that can run it has joined yet".into(),
            true if holders.is_empty() => "The workers are busy".into(),
            true => format!("The workers are busy with {}", holders.join(", ")),
        };
        Some(format!(
            "job {} is queued: {} waits for {}. {obstacle} (`allhands status` lists the workers)",
            batch.job,
            batch.spec.label(),
            describe_need(need)
        ))
    }
}

fn describe_need(need: &Resources) -> String {
    let slots = match need.cpus {
        1 => "a free slot".into(),
        cpus => format!("{cpus} free slots on one worker"),
    };
    let memory =
        (need.memory_bytes > 0).then(|| format!("{} of memory", MemorySize(need.memory_bytes)));
    let custom = need.custom.iter().map(|(name, amount)| format!("{amount} {name}"));
    [slots].into_iter().chain(memory).chain(custom).collect::<Vec<_>>().join(" and ")
}
