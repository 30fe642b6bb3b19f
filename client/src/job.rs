//! Jobs that outlive their program: opening one, and attaching to one from another process.

use std::collections::HashMap;
use std::fmt;
use std::marker::PhantomData;
use std::ops::Deref;
use std::time::{Duration, Instant};

use allhands_calls::promise::{Outcome, Promise, PromiseParams, ReturnType, Settled};
use allhands_common::execution::Awaited;
use allhands_common::id::{BatchId, JobId, TaskId};
use allhands_common::segment::{FORWARDED, MERGED};
use allhands_common::wire;
use allhands_common::wire::client::AWAITS_COLLECTION;
use serde::de::DeserializeOwned;

use crate::backend::jobs::JobLink;
use crate::cluster::Cluster;
use crate::error::Result;
use crate::execution::delivery::ClusterKeepAlive;
use crate::execution::type_probe::{self, TypeKind};
use crate::execution::{Execution, UntypedExecution};
use crate::progress::Progress;

/// A job that continues after this process has ended. See [`Cluster::detached`].
///
/// It dereferences to a separate [`Cluster`]. Calls that are submitted there belong to the job.
///
/// ```no_run
/// # use allhands::prelude::*;
/// # use std::time::Duration;
/// # fn simulate(seed: u64) -> f64 { seed as f64 }
/// let cluster = Cluster::from_env()?;
/// let nightly = cluster.detached("nightly", Duration::from_secs(24 * 3600))?;
/// for seed in 0..10_000 {
///     nightly.submit(delayed(simulate)(seed))?;
/// }
/// println!("attach to job {}", nightly.leave()?);
/// # Ok::<(), allhands::Error>(())
/// ```
#[derive(Debug)]
#[must_use = "submit calls to the job, then call `leave` to let it run without this program"]
pub struct Detached {
    cluster: Cluster,
    job: JobLink,
    left: bool,
}

impl Detached {
    /// The job's id, for [`Cluster::job`] and `allhands job`.
    pub const fn id(&self) -> JobId {
        self.job.id()
    }

    /// Waits until the job no longer needs this process, and returns the job's id.
    ///
    /// By then all calls are committed, workers hold their arrays and large arguments, and a
    /// majority of the coordinators has this executable.
    ///
    /// # Errors
    /// The cluster has not confirmed the calls or the executable within 30 s, or the session has
    /// ended. Transfers to workers have no time limit.
    /// [`Error::unplaced`](crate::Error::unplaced) lists the data that workers cannot keep.
    pub fn leave(mut self) -> Result<JobId> {
        self.left = true;
        self.job.hand_over()?;
        Ok(self.id())
    }
}

impl Deref for Detached {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl Drop for Detached {
    fn drop(&mut self) {
        if !self.left {
            self.job.hand_over_or_fail();
        }
    }
}

/// A detached job that this process has attached to. See [`Cluster::job`].
///
/// Only one process can be attached at a time. Dropping the `Job` does not cancel it.
///
/// ```no_run
/// # use allhands::prelude::*;
/// # let id = allhands::JobId(7);
/// let cluster = Cluster::from_env()?;
/// let mut job = cluster.job(id)?;
/// println!("{}: {:?}", job.name(), job.progress()?);
/// for ended in job.results::<f64>() {
///     println!("{}: {:?}", ended.id(), ended.result());
/// }
/// # Ok::<(), allhands::Error>(())
/// ```
#[derive(Debug)]
pub struct Job {
    cluster: Cluster,
    job: JobLink,
    /// The return type of each batch's function.
    returns: HashMap<BatchId, ReturnType>,
    attached: Instant,
}

/// A batch of a [`Job`]: calls of one function with the same options.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobBatch {
    pub id: BatchId,
    /// The batch's name. The default is the function's name.
    pub name: String,
    /// The function's return type, as [`type_name`](std::any::type_name) gave it in the submitting
    /// program.
    pub returns: String,
    /// The number of tasks.
    pub tasks: u32,
}

impl Job {
    pub(crate) fn new(job: JobLink) -> Self {
        let returned = |batch: &wire::client::JobBatch| ReturnType {
            name: batch.return_type.as_str().into(),
            shape_hash: batch.shape_hash,
        };
        let returns = job.batches().iter().map(|batch| (batch.batch, returned(batch))).collect();

        let cluster = Cluster::from_link(job.link().clone());
        Self { cluster, job, returns, attached: Instant::now() }
    }

    pub const fn id(&self) -> JobId {
        self.job.id()
    }

    /// The name that the job was opened with.
    pub fn name(&self) -> &str {
        self.job.name()
    }

    /// The job's batches, in the order of their opening. Calls made by tasks are not included.
    pub fn batches(&self) -> impl Iterator<Item = JobBatch> + '_ {
        let batches = self.job.batches().iter();
        batches.map(|batch| JobBatch {
            id: batch.batch,
            name: batch.name.clone(),
            returns: batch.return_type.clone(),
            tasks: batch.tasks,
        })
    }

    /// The job's progress, including calls made by tasks. `elapsed` counts from when this process
    /// attached.
    ///
    /// # Errors
    /// No leader has answered within 30 s, or the session has ended.
    pub fn progress(&self) -> Result<Progress> {
        let summary = self.job.summary()?;
        Ok(Progress {
            done: summary.ended,
            failed: summary.failed,
            total: Some(summary.tasks),
            elapsed: self.attached.elapsed(),
        })
    }

    /// Returns a handle on one of the job's tasks.
    ///
    /// `R` must be the task's return type, or a type with the same definition. The names of
    /// structs, enums, fields and variants must match, and so must their order. Otherwise reading
    /// the result is an error.
    pub fn execution<R>(&self, task: TaskId) -> Execution<R> {
        self.new_execution(task, true, None)
    }

    /// Returns an iterator of the job's tasks as they end, successfully or not.
    ///
    /// Each task is yielded once, including tasks that ended before this process attached. Each new
    /// iterator starts again at the first result.
    ///
    /// If a task returns an execution, you get that execution's result, unless `R` is itself an
    /// execution.
    pub fn results<R: DeserializeOwned>(&mut self) -> Results<'_, R> {
        self.results_of(|_| true)
    }

    /// Like [`results`](Self::results), but only for the batches that `which` accepts.
    pub fn results_of<R: DeserializeOwned>(
        &mut self,
        which: impl FnMut(&JobBatch) -> bool,
    ) -> Results<'_, R> {
        self.read_results(which)
    }

    /// Starts reading the batches that `which` accepts. The caller must ensure that there is only
    /// one reader at a time.
    pub(crate) fn read_results<R: DeserializeOwned>(
        &self,
        mut which: impl FnMut(&JobBatch) -> bool,
    ) -> Results<'_, R> {
        let chosen = self.batches().filter(|batch| which(batch));
        self.job.read_batches(chosen.map(|batch| (batch.id, batch.tasks)));
        let follows_executions = type_probe::classify::<R>() == TypeKind::Value;
        Results { job: self, follows_executions, result_type: PhantomData }
    }

    /// Cancels the job, without waiting. Its unfinished tasks end as
    /// [`Cancelled`](crate::Cause::Cancelled).
    pub fn cancel(&self, reason: impl Into<String>) {
        self.cluster.cancel(reason);
    }

    fn new_execution<R>(
        &self,
        task: TaskId,
        follow: bool,
        settled: Option<Settled>,
    ) -> Execution<R> {
        let promise = Promise::new(PromiseParams {
            awaited: Awaited { task, follow },
            cluster: self.cluster.link().id(),
            source: self.cluster.link().caller(),
            function: None,
            return_type: self.returns.get(&task.batch).cloned(),
            parent: None,
            flattens_parent_result: false,
            is_ref_counted: false,
            is_outcome_expected: settled.is_some(),
        });
        if let Some(settled) = settled {
            promise.settle(settled);
        }
        Execution::from_untyped(UntypedExecution::new(
            promise,
            ClusterKeepAlive::new(self.cluster.clone()),
        ))
    }
}

/// An iterator of a [`Job`]'s tasks as they end. See [`Job::results`].
#[must_use = "iterators are lazy: no result is read until this iterator is consumed"]
pub struct Results<'a, R> {
    job: &'a Job,
    /// Whether a task that returns an execution yields that execution's result instead of the
    /// handle.
    follows_executions: bool,
    result_type: PhantomData<fn() -> R>,
}

impl<R> Results<'_, R> {
    /// The job that these tasks belong to.
    pub const fn job(&self) -> &Job {
        self.job
    }
}

impl<R: DeserializeOwned> Iterator for Results<'_, R> {
    type Item = Execution<R>;

    /// Waits for the next task to end, without a time limit. If the cluster becomes unavailable,
    /// each remaining task is yielded with that error.
    fn next(&mut self) -> Option<Self::Item> {
        let (task, settled) = self.job.job.next_outcome()?;
        let tag = match &settled {
            Settled::Outcome(Outcome { tag, .. }) => Some(*tag),
            Settled::Ended(_) | Settled::NoSession => None,
        };
        Some(match tag {
            Some(FORWARDED) if self.follows_executions => self.job.new_execution(task, true, None),
            // The task was merged with an equal call, so the outcome must be fetched from that
            // call.
            Some(MERGED) => self.job.new_execution(task, self.follows_executions, None),
            _ => self.job.new_execution(task, false, Some(settled)),
        })
    }
}

impl<R> Drop for Results<'_, R> {
    fn drop(&mut self) {
        self.job.job.stop_reading();
    }
}

impl<R> fmt::Debug for Results<'_, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Results(of job {})", self.job.id())
    }
}

impl Cluster {
    /// Opens a job that continues after this process has ended.
    ///
    /// Calls that are [submitted](Cluster::submit) to the job run to their end, with their usual
    /// retries. Any process with the same identity can collect the results with [`Cluster::job`].
    /// The results are kept for `retention`, counted from when all tasks have ended and no process
    /// is attached.
    ///
    /// Workers keep the job's data:
    ///
    /// * [`Shared`](crate::Shared) arrays and arguments above 1 MiB, until the job has ended.
    ///   [`Detached::leave`] waits for these copies.
    /// * Large results and the arrays in results, until the retention has passed.
    ///
    /// Two workers keep each item, unless an earlier
    /// [`Shared::replicate`](crate::Shared::replicate) set another number.
    ///
    /// # Errors
    /// The cluster is embedded, and so ends with this process. Or no leader accepts the job,
    /// as when this identity's uncollected jobs fill the cluster.
    pub fn detached(&self, name: impl Into<String>, retention: Duration) -> Result<Detached> {
        self.open_detached(name.into(), retention_ms(retention))
    }

    /// Like [`detached`](Self::detached), but the job also stays beyond its `retention` until a
    /// program has read all its results, or `allhands discard` removes it.
    ///
    /// # Errors
    /// Those of [`detached`](Self::detached).
    pub fn detached_until_collected(
        &self,
        name: impl Into<String>,
        retention: Duration,
    ) -> Result<Detached> {
        self.open_detached(name.into(), retention_ms(retention) | AWAITS_COLLECTION)
    }

    fn open_detached(&self, name: String, retention_ms: u64) -> Result<Detached> {
        let job = JobLink::open(self.link(), name, retention_ms)?;
        Ok(Detached { cluster: Self::from_link(job.link().clone()), job, left: false })
    }

    /// Attaches to a [detached](Self::detached) job, to see its progress, take its results or
    /// cancel it.
    ///
    /// The process that opened the job must have left it, and no other process may be attached.
    ///
    /// # Errors
    /// The cluster is embedded, this identity has no such job, the job's retention has passed,
    /// another process is attached, or no leader has answered.
    pub fn job(&self, id: JobId) -> Result<Job> {
        Ok(JobLink::attach(self.link(), id, None).map(Job::new)?)
    }
}

fn retention_ms(retention: Duration) -> u64 {
    u64::try_from(retention.as_millis()).unwrap_or(u64::MAX).min(AWAITS_COLLECTION - 1)
}
