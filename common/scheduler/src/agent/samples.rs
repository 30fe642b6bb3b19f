//! Samples of what executors use, and what the leader is told of them.

use alloc::vec::Vec;

use allhands_common::id::{AttemptId, BatchId, ExecutorId};
use allhands_common::time::Instant;
use allhands_common::wire::measured::Measurement;

use super::executors::TaskKey;
use super::{Agent, AgentAction};
use crate::sorted::SortedMap;

/// Smaller needs decide nothing about placement, and are not sent.
const NEED_BYTES_MIN: u64 = 32 << 20;

/// A worker's machine and executors at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sample {
    /// The memory limit of the machine, or of its control group.
    pub total_bytes: u64,
    /// What is left of it. Caches that the kernel can drop count as free.
    pub free_bytes: u64,
    /// Whether the machine has free swap.
    pub may_swap: bool,
    pub executors: Vec<ExecutorSample>,
}

/// One executor with its descendants.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExecutorSample {
    pub executor: ExecutorId,
    /// Private memory: mapped files and shared arrays do not count.
    pub memory_bytes: u64,
    /// Processor time since its start.
    pub cpu_us: u64,
    /// The tasks that it runs.
    pub running: Vec<(AttemptId, u32)>,
}

/// The tasks that an executor ran at the last sample, each with the time at which a sample first showed it.
#[derive(Debug, Default)]
pub(super) struct Watched {
    tasks: SortedMap<TaskKey, Instant>,
}

impl Watched {
    pub(super) fn has(&self, task: TaskKey) -> bool {
        self.tasks.contains_key(&task)
    }

    /// When its oldest task began.
    pub(super) fn oldest(&self) -> Option<Instant> {
        self.tasks.values().min().copied()
    }

    fn update(&mut self, now: Instant, sample: &ExecutorSample) {
        let since = |task: &TaskKey| (*task, self.tasks.get(task).copied().unwrap_or(now));
        self.tasks = sample.running.iter().map(since).collect();
    }
}

impl Agent {
    /// Whether [`AgentEvent::Sampled`](super::AgentEvent::Sampled) is of use now.
    pub fn wants_samples(&self) -> bool {
        !self.attempts.is_empty()
    }

    pub(super) fn sampled(&mut self, now: Instant, sample: &Sample, out: &mut Vec<AgentAction>) {
        for one in &sample.executors {
            let known = self.executors.get_mut(&one.executor);
            if let Some(executor) = known.filter(|known| known.footprint.end.is_none()) {
                executor.watched.update(now, one);
            }
        }
        self.watch_memory(now, sample, out);
    }

    /// What the tasks of the batches here need, if any need much.
    pub(super) fn needs(&self) -> Option<Measurement> {
        let batches: SortedMap<BatchId, AttemptId> =
            self.attempts.iter().map(|(id, attempt)| (attempt.batch, *id)).collect();
        let need = |id: &AttemptId| Some((*id, self.memory.need_of(self.batch_of(*id)?)));
        let least = NEED_BYTES_MIN.min(self.memory.reserve_bytes());
        let needs = batches.values().filter_map(need).filter(|(_, bytes)| *bytes > least);
        let needs: Vec<_> = needs.collect();
        (!needs.is_empty()).then_some(Measurement::Needs(needs))
    }
}
