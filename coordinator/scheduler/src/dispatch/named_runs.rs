//! A named run replaces the earlier runs of that name whose programs are gone.
//!
//! The earlier runs' running calls continue, and the new run waits for those that it has also
//! submitted. Their other calls are cancelled: the new run has submitted those that it still wants,
//! and both runs together would exceed its `n_jobs`.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use allhands_common::caching::RUN_PREFIX;
use allhands_common::range::TaskRange;

use super::{Dispatcher, cancellation_error};
use crate::state::{Batch, Job};
use crate::{Action, Command, State};

/// The job of a batch of a named run, and the run's namespace.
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
        let mut newest = BTreeMap::new();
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
