//! Explains why a task is not running, or how it ended. General reasons are checked before
//! particular ones.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use allhands_common::id::{AttemptId, BatchId, JobId, TaskId, WorkerId};
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::sorted::SortedMap;
use allhands_common::time::{ClusterTime, Instant};
use allhands_common::wire::record::EndReason;

use crate::State;
use crate::dispatch::Dispatcher;
use crate::dispatch::place::CandidateBatch;
use crate::dispatch::workers::identities::Tenant;
use crate::state::{Batch, FaultKind, TaskStatus};

/// Maximum number of jobs that are listed as holding slots, so that they fit on one line.
const LISTED_JOBS_MAX: usize = 3;

/// Maximum number of avoided workers that are listed.
const LISTED_WORKERS_MAX: usize = 8;

/// The status of a task, and the reason for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Explanation {
    /// The cluster has no such batch (any more).
    UnknownBatch,
    /// The task's index is beyond the end of its batch, which has only `tasks` tasks so far.
    NotSubmitted { tasks: u32 },
    /// The task has an outcome.
    Ended {
        ending: TaskEnd,
        /// How many times the task was started, as far as that is recorded.
        attempts: u32,
        /// The worker that ran the task last, if that is recorded.
        worker_name: Option<String>,
    },
    /// The task's batch was stopped before the task ran.
    Stopped { reason: String },
    /// The task is queued or running on a worker.
    Assigned {
        worker: WorkerId,
        /// The worker's name, see [`State::worker_name`].
        worker_name: String,
        attempt: AttemptId,
        /// Whether the worker has reported the attempt as running.
        running: bool,
        /// Milliseconds since the task was assigned.
        elapsed_ms: u64,
    },
    /// The task has started, and has given up its slot to wait for the outcomes of other tasks.
    Blocked {
        /// The worker on which the task is blocked.
        worker_name: String,
        awaited: Vec<TaskId>,
    },
    /// The task starts once its dependencies have ended.
    AwaitsDependencies {
        /// The dependencies that have not ended.
        unfinished: Vec<TaskId>,
    },
    /// The task was merged into the equal call `target`, and shares its outcome.
    Merged { target: TaskId },
    /// The task waits for its initial delay, or for the backoff before a retry.
    Delayed {
        until: ClusterTime,
        /// Number of tries so far.
        tries: u32,
    },
    /// A log entry about the task is being committed.
    AwaitsCommit,
    /// The task's result is being looked up in the cache.
    AwaitsCache,
    /// Another task with the same cache key computes its result.
    SharesComputation { computing_task: TaskId },
    /// A task of another identity computes its result. That task's id would give access to it.
    AwaitsTeammate,
    /// A new leader is waiting for the workers to report which tasks they are running.
    Resuming {
        /// The number of workers that have not registered yet.
        workers: usize,
    },
    /// The batch is paused because its client has too many unread results.
    ResultsUnread {
        /// Bytes that wait to be read.
        bytes: u64,
    },
    /// The task's call has reached its concurrency limit, `n_jobs`.
    AtConcurrencyLimit { cap: u32 },
    /// No worker is able to run the task.
    Unplaceable {
        /// Each worker's name, and what it lacks.
        workers: Vec<(String, String)>,
    },
    /// The task waits for a slot, and will not be sent to the listed workers.
    AvoidsWorkers {
        /// Each avoided worker's name, and the reason for avoiding it.
        workers: Vec<(String, String)>,
    },
    /// The task waits for a free slot.
    Queued {
        /// The number of pending tasks ahead of this one in its batch.
        tasks_ahead: u32,
        /// The other jobs that hold the most slots, each with its owner's name.
        slot_holders: Vec<(JobId, String)>,
    },
}

/// What became of a task that has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TaskEnd {
    /// The task succeeded.
    Value,
    /// The task's function returned an error that has no text.
    ReturnedError,
    /// The task failed for the given reason.
    Failed { reason: String },
    /// The task returned a handle to task `to`, whose outcome becomes its own.
    Forwarded { to: TaskId },
    /// Only its client knows the outcome: the state has no details for this task.
    DeliveredToClient,
}

impl Dispatcher {
    /// How a task has ended.
    fn explain_end(&self, state: &State, batch: &Batch, task: TaskId) -> Explanation {
        let ending = match state.task_status(task) {
            _ if batch.progress().is_some_and(|progress| progress.failed_count == 0)
                && !batch.keeps_outcomes =>
            {
                TaskEnd::Value
            }
            TaskStatus::Value => TaskEnd::Value,
            TaskStatus::Fault(FaultKind::ReturnedErrWithoutText) => TaskEnd::ReturnedError,
            TaskStatus::Fault(FaultKind::ReturnedErr(reason)) => {
                TaskEnd::Failed { reason: format!("its function {reason}") }
            }
            TaskStatus::Fault(FaultKind::Failed { message, .. }) => {
                TaskEnd::Failed { reason: message.clone() }
            }
            TaskStatus::Fault(FaultKind::Cycle) => TaskEnd::Failed {
                reason:
                    "the task can never have a result: it returned a task handle (an execution) \
                     that leads back to the task itself"
                        .into(),
            },
            TaskStatus::Stopped(rest) => TaskEnd::Failed { reason: format!("{}", rest.cause) },
            TaskStatus::Forwarded(to) => TaskEnd::Forwarded { to },
            TaskStatus::Unknown | TaskStatus::Unfinished => TaskEnd::DeliveredToClient,
        };
        self.ended_explanation(state, batch.job, task, ending)
    }

    /// An [`Explanation::Ended`] with the recorded attempts and worker.
    fn ended_explanation(
        &self,
        state: &State,
        job: JobId,
        task: TaskId,
        ending: TaskEnd,
    ) -> Explanation {
        let recorded =
            self.records.get(job).into_iter().flat_map(|record| record.stretches_from(0));
        let begun = recorded.filter_map(|(_, stretch)| {
            let theirs = stretch.batch == task.batch && stretch.range.contains(task.index);
            let (_, worker) = stretch.attempt.filter(|_| theirs)?;
            (!matches!(stretch.end_reason, Some(EndReason::Returned | EndReason::Refused)))
                .then_some(worker)
        });
        let (attempts, last) =
            begun.fold((0, None), |(count, _), worker| (count + 1, Some(worker)));
        Explanation::Ended {
            ending,
            attempts,
            worker_name: last.map(|worker| state.worker_name(worker)),
        }
    }

    /// Explains the status of a task.
    pub fn explain(&self, now: Instant, state: &State, task: TaskId) -> Explanation {
        let Some(batch) = state.batches.get(&task.batch) else {
            return self.explain_without_batch(state, task);
        };
        if task.index >= batch.task_count {
            return Explanation::NotSubmitted { tasks: batch.task_count };
        }

        if batch.has_ended(task.index) {
            let target = state.merge_target(task);
            if target != task {
                return Explanation::Merged { target };
            }
            return self.explain_end(state, batch, task);
        }
        if let Some(stop) = batch.stop_reason() {
            return Explanation::Stopped { reason: format!("{}", stop.failure.cause) };
        }

        // Each step relies on those before it: a batch's limit, for example, does not hold up a
        // task that already runs.
        self.explain_assigned(now, state, task)
            .or_else(|| self.explain_not_pending(state, batch, task))
            .or_else(|| self.explain_held_batch(state, task.batch, batch))
            .unwrap_or_else(|| self.explain_queued(now, state, batch, task))
    }

    /// What is still known of a task whose batch is not in the state.
    fn explain_without_batch(&self, state: &State, task: TaskId) -> Explanation {
        if let Some(job) = state.job_of_shrunk_task(task) {
            return self.ended_explanation(state, job, task, TaskEnd::Value);
        }

        let Some(reason) = self.failures.reason(task) else { return Explanation::UnknownBatch };
        let ending = TaskEnd::Failed { reason: reason.into() };
        Explanation::Ended { ending, attempts: 0, worker_name: None }
    }

    /// Explains a task if a worker has it.
    fn explain_assigned(&self, now: Instant, state: &State, task: TaskId) -> Option<Explanation> {
        let (id, attempt) = self.attempts.all().iter().find(|(_, attempt)| {
            attempt.batch == task.batch
                && (attempt.open.contains(task.index) || attempt.unreported.contains(task.index))
        })?;
        let worker_name = state.worker_name(attempt.worker);

        if let Some(outcomes) = self.graph.blocked_on(task) {
            let awaited = outcomes.iter().map(|outcome| outcome.task).collect();
            return Some(Explanation::Blocked { worker_name, awaited });
        }

        let elapsed = now.since(attempt.assigned_at);
        Some(Explanation::Assigned {
            worker: attempt.worker,
            worker_name,
            attempt: *id,
            running: attempt.is_running,
            elapsed_ms: u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX),
        })
    }

    /// Explains a task if it waits for something other than a slot.
    fn explain_not_pending(
        &self,
        state: &State,
        batch: &Batch,
        task: TaskId,
    ) -> Option<Explanation> {
        let active = self.backlog.get(&task.batch)?;

        if active.has_unmet_dependencies(task.index) {
            let unfinished = unfinished_dependencies(state, task);
            return Some(Explanation::AwaitsDependencies { unfinished });
        }
        if let Some(until) = active.delayed.get(&task.index) {
            let tries = batch.next_try_number(task.index) - 1;
            return Some(Explanation::Delayed { until: *until, tries });
        }
        if active.awaiting_cache.contains(task.index) {
            return Some(match self.single_flight.computing_task_for(task) {
                Some(_) if self.single_flight.waits_for_teammate(state, task) => {
                    Explanation::AwaitsTeammate
                }
                Some(computing_task) => Explanation::SharesComputation { computing_task },
                None => Explanation::AwaitsCache,
            });
        }

        // If no worker has an assigned task, its outcome is on the way into the log.
        let awaits_commit =
            active.awaiting_commit.contains(task.index) || active.assigned.contains(task.index);
        awaits_commit.then_some(Explanation::AwaitsCommit)
    }

    /// The reason why no task of a batch can start, if there is one.
    fn explain_held_batch(&self, state: &State, id: BatchId, batch: &Batch) -> Option<Explanation> {
        let policy = &batch.spec.policy;
        let slots = self.workers.slots();
        if self.backlog.is_at_cap(&self.attempts, batch, slots) {
            return Some(Explanation::AtConcurrencyLimit { cap: policy.concurrency_limit(slots) });
        }
        if let Some(workers) = self.workers.unregistered_count() {
            return Some(Explanation::Resuming { workers });
        }

        // Results wait for the client either on the coordinators or, if large, on workers.
        let unread = batch.progress().map_or(0, |progress| progress.unread_bytes);
        if unread > self.config.unread_bytes_max {
            return Some(Explanation::ResultsUnread { bytes: unread });
        }
        if let Some(active) = self.backlog.get(&id)
            && active.unfetched_results.is_full()
        {
            return Some(Explanation::ResultsUnread {
                bytes: active.unfetched_results.total_bytes(),
            });
        }

        let tenant = Tenant::of(state, batch)?;
        if self.workers.any_can_run(&policy.resources, tenant) {
            return None;
        }
        let workers = self.workers.rejection_reasons(tenant, &policy.resources).collect();
        Some(Explanation::Unplaceable { workers })
    }

    /// Explains a task that lacks only a slot.
    fn explain_queued(
        &self,
        now: Instant,
        state: &State,
        batch: &Batch,
        task: TaskId,
    ) -> Explanation {
        let workers = self.avoided_workers(now, state, batch, task).unwrap_or_default();
        if !workers.is_empty() {
            return Explanation::AvoidsWorkers { workers };
        }

        let tasks_ahead = match self.backlog.get(&task.batch) {
            Some(active) => {
                let ahead = TaskRange::new(0, task.index);
                active.pending.intersection(ahead).map(|range| range.len()).sum()
            }
            None => task.index,
        };
        Explanation::Queued { tasks_ahead, slot_holders: self.top_slot_holders(state, batch.job) }
    }

    /// The names of the workers that a pending task avoids, and why.
    fn avoided_workers(
        &self,
        now: Instant,
        state: &State,
        batch: &Batch,
        task: TaskId,
    ) -> Option<Vec<(String, String)>> {
        let need = &batch.spec.policy.resources;
        let class = self.workers.find_class(Tenant::of(state, batch)?, need)?;
        let candidate =
            CandidateBatch { class, batch: task.batch, job: batch.job, is_short: false };
        let placer = self.placer(now, state);
        let one = RangeSet::from_range(TaskRange::new(task.index, task.index + 1));
        let tried =
            self.backlog.get(&task.batch).and_then(|active| active.tried_tasks.get(task.index));
        let why = |worker| match tried.is_some_and(|tried| tried.workers().any(|it| it == worker)) {
            true => Some("the task was tried there".into()),
            false => self.health.get(batch)?.describe_streak(batch.spec.label(), worker),
        };
        let able = self.workers.class(class)?.eligible_workers();
        let named = able.filter_map(|worker| Some((worker, why(worker)?)));
        let avoided =
            named.filter(|(worker, _)| !placer.passes_failure_filters(candidate, &one, *worker));
        let quarantined = self.workers.iter().filter(|(_, worker)| !worker.is_usable());
        let quarantined =
            quarantined.filter_map(|(id, it)| Some((*id, it.disk_fault()?.description.clone())));
        Some(
            avoided
                .chain(quarantined)
                .take(LISTED_WORKERS_MAX)
                .map(|(worker, why)| (state.worker_name(worker), why))
                .collect(),
        )
    }

    /// The jobs that hold the most slots, excluding the job `own`, each with its owner's name.
    pub(super) fn top_slot_holders(&self, state: &State, own: JobId) -> Vec<(JobId, String)> {
        let mut others = SortedMap::<JobId, u64>::new();
        for (job, ranges) in self.backlog.queues().running_ranges().iter() {
            *others.entry(state.listed_job(*job)).or_default() += *ranges as u64;
        }
        others.remove(&state.listed_job(own));

        let mut others: Vec<_> = others.into_iter().collect();
        others.sort_by_key(|(_, ranges)| core::cmp::Reverse(*ranges));
        let named = |(job, _)| Some((job, state.jobs.get(&job)?.owner.clone()));
        others.into_iter().filter_map(named).take(LISTED_JOBS_MAX).collect()
    }
}

/// The unfinished dependencies of a task.
fn unfinished_dependencies(state: &State, task: TaskId) -> Vec<TaskId> {
    let links = state.batches.get(&task.batch).and_then(Batch::links);
    let named = links.and_then(|links| links.dependencies.get(&task.index)).into_iter().flatten();
    let ends =
        named.filter(|(_, need)| need.delays_start()).map(|(on, _)| state.follow_forwards(*on).0);
    ends.filter(|end| !state.task_status(state.latest_run(*end)).is_final()).collect()
}
