//! Over how many slots of its worker a range is spread.
//!
//! In a large cluster several slots share a range, so that the leader's work follows the number of workers and not of slots.

use allhands_common::policy::{BatchSpec, Prefer};
use allhands_common::resources::Resources;

use super::size::Cost;
use crate::dispatch::workers::Worker;
use crate::state::Batch;

/// Longer tasks make few commands anyway, and are better placed one by one.
const TASK_NS_MAX: u64 = 2_000_000_000;

/// The slots for the next range of `batch` on `worker`: `wanted`, as far as both allow it.
pub(in crate::dispatch) fn width(batch: &Batch, cost: Cost, worker: &Worker, wanted: u32) -> u32 {
    // The outcomes of a spread range wait for each other, and tasks may wait for those of a kept batch.
    let is_plain = || !batch.kept && may_spread(&batch.spec);
    if wanted < 2 || !is_plain() || cost.task_ns.is_some_and(|ns| ns > TASK_NS_MAX) {
        return 1;
    }
    // Tasks that would queue here could start on another worker.
    let room = match worker.idle_slots() {
        0 => worker.total.cpus,
        idle => idle,
    };
    wanted.min(room).max(1)
}

/// Policies that count ranges, or treat each task by itself, prevent it.
fn may_spread(BatchSpec { policy, options, .. }: &BatchSpec) -> bool {
    policy.idempotent
        && policy.prefer == Prefer::Processes
        && policy.n_jobs == -1
        && policy.batch_size.is_none()
        && policy.resources == Resources::cpus(1)
        && !options.speculates
        && options.affinity.is_none()
}
