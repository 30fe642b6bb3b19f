//! A named run is a computation that a later program can resume under the same name. The new run
//! replaces the earlier runs whose programs have exited.
//!
//! Calls of an earlier run that are already running continue, and the new run reuses their results.
//! The remaining calls of the earlier run are cancelled: the new run has resubmitted those that it
//! still wants, and both runs together would exceed its `n_jobs`.

use alloc::vec::Vec;

use allhands_common::caching::RUN_PREFIX;
use allhands_common::range::TaskRange;
use allhands_common::sorted::SortedMap;

use super::{Dispatcher, cancellation_error};
use crate::state::{Batch, Job};
use crate::{Action, Command, State};

/// If a batch belongs to a named run, returns its job and the run's cache namespace.
pub(super) fn named_run_of<'a>(state: &'a State, batch: &'a Batch) -> Option<(&'a Job, &'a str)> {
    let namespace = &batch.spec.policy.caching.as_ref()?.namespace;
    let job = state.job_of(batch).filter(|job| job.detached.is_some())?;
    namespace.starts_with(RUN_PREFIX).then_some((job, namespace))
}

impl Dispatcher {
    /// Cancels the unassigned calls of all runs that are replaced.
    pub(super) fn cancel_replaced_runs(&self, state: &State, out: &mut Vec<Action>) {
        let runs = || {
            state.batches.iter().filter_map(|(id, it)| Some((*id, it, named_run_of(state, it)?)))
        };
        let mut newest = SortedMap::new();
        for (_, batch, (job, name)) in runs() {
            let newest_job = newest.entry((&job.owner, name)).or_insert(batch.job);
            *newest_job = batch.job.max(*newest_job);
        }
        for (id, batch, (job, name)) in runs() {
            let is_replaced = newest.get(&(&job.owner, name)) > Some(&batch.job);
            let Some(active) = self.backlog.get(&id) else { continue };
            if is_replaced && !state.is_attached(job) {
                out.extend(active.unassigned(TaskRange::new(0, batch.task_count)).map(|range| {
                    let failed = cancellation_error(
                        "a later program has resumed this run, by using the same run name".into(),
                    );
                    Action::Propose(Command::CancelTasks { batch: id, range, failed })
                }));
            }
        }
    }
}
