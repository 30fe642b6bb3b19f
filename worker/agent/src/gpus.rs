//! GPU assignment: an executor sees as many GPUs as its tasks ask for, and shares none with another
//! executor.

use alloc::vec::Vec;

use allhands_common::resources::Resources;
use allhands_common::sorted::SortedSet;

use super::executors::Executor;
use super::{Agent, AgentAction};

/// The custom resource that counts GPUs.
const GPU_RESOURCE: &str = "gpu";

/// How many GPUs are among `resources`.
pub(crate) fn count(resources: &Resources) -> u32 {
    resources.custom.get(GPU_RESOURCE).copied().unwrap_or(0)
}

impl Agent {
    /// Picks `wanted` unassigned GPUs. If there are too few, returns `None` and stops the
    /// longest-idle executor that has GPUs, so that its GPUs become free when it exits.
    pub(crate) fn pick_free_gpus(
        &mut self,
        wanted: u32,
        out: &mut Vec<AgentAction>,
    ) -> Option<Vec<u32>> {
        let seen = |executor: &Executor| executor.gpus.clone();
        let taken: SortedSet<u32> = self.executors.values().flat_map(seen).collect();
        let all = 0..count(&self.config.resources);
        let free: Vec<u32> = all.filter(|gpu| !taken.contains(gpu)).take(wanted as usize).collect();
        if free.len() == wanted as usize {
            return Some(free);
        }
        let ending = self.executors.values().filter(|executor| executor.is_stopping).flat_map(seen);
        if free.len() + ending.count() < wanted as usize {
            let spare = self.executors.iter_mut();
            let spare = spare
                .filter(|(_, executor)| executor.can_be_stopped() && !executor.gpus.is_empty());
            let (id, executor) = spare.min_by_key(|(_, executor)| executor.work_changed_at)?;
            executor.is_stopping = true;
            out.push(AgentAction::Stop { executor: *id });
        }
        None
    }
}
