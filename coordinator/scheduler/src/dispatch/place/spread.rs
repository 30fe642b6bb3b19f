//! Decides how many slots of a worker share one range.
//!
//! In a large cluster several slots share a range, so that the leader's work grows with the number
//! of workers instead of the number of slots.

use allhands_common::options::BatchOptions;
use allhands_common::policy::{BatchSpec, Policy, Prefer};
use allhands_common::resources::Resources;

use super::size::Cost;
use crate::dispatch::workers::Worker;
use crate::state::Batch;

/// Tasks that run longer than this are not spread. They cause few log commands anyway, and are
/// better placed one by one.
const SPREAD_TASK_NS_MAX: u64 = 2_000_000_000;

/// The number of slots for the next range of `batch` on `worker`: `wanted`, or fewer if the batch
/// or the worker does not allow as many.
pub(in crate::dispatch) fn slot_count(
    batch: &Batch,
    cost: Cost,
    worker: &Worker,
    wanted: u32,
) -> u32 {
    // A spread range reports its outcomes together, which delays them. Avoid that if the cluster
    // keeps the batch's outcomes, because other tasks may be waiting for them.
    let is_plain = || !batch.keeps_outcomes && may_spread(&batch.spec);
    if wanted < 2 || !is_plain() || cost.task_ns.is_some_and(|ns| ns > SPREAD_TASK_NS_MAX) {
        return 1;
    }
    // Use only the idle slots, if there are any: tasks that queued on this worker could have
    // started on another.
    let room = match worker.idle_slots() {
        0 => worker.capacity.cpus,
        idle => idle,
    };
    wanted.min(room).max(1)
}

/// Whether a batch's ranges may be spread. Policies that count ranges, or treat each task
/// separately, prevent it.
fn may_spread(BatchSpec { policy, options, .. }: &BatchSpec) -> bool {
    // Every field is named, so that a new option does not compile until it is considered here.
    let Policy {
        idempotent,
        prefer,
        n_jobs,
        batch_size,
        resources,
        retries: _,
        backoff: _,
        retry_when: _,
        repeat_until: _,
        group: _,
        detached: _,
        equal_calls: _,
        delay_ms: _,
        timeout_ms: _,
        queue_timeout_ms: _,
        deadline_ms: _,
        task_deadline_ms: _,
        priority: _,
        fail_after: _,
        err_is_failure: _,
        records_attempts: _,
        caching: _,
    } = policy;
    let BatchOptions {
        speculates,
        replicas: _,
        is_rerun: _,
        first_run: _,
        affinity,
        env: _,
        isolation: _,
        cache_step: _,
        supports_many_threads: _,
        trees: _,
        output_paths_hex: _,
    } = options;
    *idempotent
        && *prefer == Prefer::Processes
        && *n_jobs == -1
        && batch_size.is_none()
        && *resources == Resources::cpus(1)
        && !speculates
        && affinity.is_none()
}
