//! Chains: tasks that each take the value of the one before them go to an executor together.
//!
//! By what is applied only the first of them could start. The others run with what the one before them has returned
//! there, without the way to the log and back in between, and are done in one order, one report and one entry.
//! Their outcomes say what they were made of, and the state takes them only if that is the outcome there is. What
//! is not run, because the one before it has no value or waits, comes back, and waits as it did.

use allhands_common::id::{BatchId, TaskId};
use allhands_common::policy::{Policy, Prefer};

use crate::dispatch::batches::ActiveBatch;
use crate::dispatch::place::size::Cost;
use crate::state::Batch;

/// Tasks of one chain: each is mentioned in the head of its report, which holds 200 reports of 1 MiB.
const CHAIN_TASKS_MAX: u32 = 128;

impl ActiveBatch {
    /// Where the chain ends that begins with task `first`, which can start.
    pub(in crate::dispatch) fn chain_end(
        &self,
        id: BatchId,
        batch: &Batch,
        first: u32,
        cost: Cost,
    ) -> u32 {
        let next = first + 1;
        let Some(links) =
            batch.links().filter(|_| self.waits(next) && may_chain(&batch.spec.policy))
        else {
            return next;
        };
        let follows = |index: &u32| {
            let before = TaskId { batch: id, index: index - 1 };
            let named = links.mentions.get(index);
            self.waits_for_one(*index)
                && named
                    .is_some_and(|all| all.iter().any(|(on, need)| *on == before && need.takes()))
        };
        let most = cost.target_tasks().min(CHAIN_TASKS_MAX);
        (next..first.saturating_add(most)).take_while(follows).last().map_or(next, |last| last + 1)
    }
}

/// Whether tasks of this policy may go along with the one before them: not where each is counted, put off or told
/// apart by itself.
fn may_chain(policy: &Policy) -> bool {
    policy.idempotent
        && policy.prefer == Prefer::Processes
        && policy.batch_size.is_none()
        && policy.recurs.is_none()
        && policy.equal_calls.is_none()
        && policy.delay_ms.is_none()
        && policy.queue_timeout_ms.is_none()
}
