//! The worker and thread count of a range. A call that prefers threads has one executor per worker. Its `n_jobs` is divided
//! among the workers and never exceeded.

use allhands_common::id::{BatchId, WorkerId};
use allhands_common::policy::Prefer;

use crate::dispatch::backlog::cap::CallUsage;
use crate::dispatch::handlers::Placer;
use crate::dispatch::workers::classes::ClassId;

/// Where the next range of a batch goes.
#[derive(Debug, Clone, Copy)]
pub(in crate::dispatch) struct Assignment {
    pub(in crate::dispatch) class: ClassId,
    pub(in crate::dispatch) batch: BatchId,
    pub(in crate::dispatch) worker: WorkerId,
    /// Number of threads that share the range.
    pub(in crate::dispatch) threads: u16,
}

impl Placer<'_> {
    /// Assigns the next range of a batch to `worker`, which has room for its class. If the call has no threads left for it,
    /// chooses a worker that already runs the call. `None` if those have no room.
    pub(in crate::dispatch) fn assignment(
        &self,
        class: ClassId,
        id: BatchId,
        worker: WorkerId,
    ) -> Option<Assignment> {
        let batch = self.state.batches.get(&id)?;
        let policy = &batch.spec.policy;
        let assign = |worker, threads| Assignment { class, batch: id, worker, threads };
        let cpus = self.workers.get(&worker)?.total.cpus;
        if policy.prefer == Prefer::Processes {
            return Some(assign(worker, 1));
        }
        if policy.n_jobs == -1 {
            return Some(assign(worker, thread_count(cpus)));
        }
        let class = self.workers.class(class)?;
        let CallUsage { ranges, lanes } = self.backlog.call_usage(self.attempts, batch);
        let cap = policy.cap(self.workers.slots()).saturating_sub(ranges);
        let out: u32 = lanes.values().sum();
        let others = class.able.len().saturating_sub(lanes.len()).max(1);
        let share = cap.saturating_sub(out).div_ceil(u32::try_from(others).unwrap_or(u32::MAX));
        // A negative `n_jobs` is relative to the slots, so a worker gets at most one thread per slot.
        let share = if policy.n_jobs < 0 { share.min(cpus) } else { share };
        if share > 0 && !lanes.contains_key(&worker) {
            return Some(assign(worker, thread_count(share)));
        }
        // A worker that runs the call may take another range with as many threads. It gets fewer if a new leader has
        // overestimated them, so that the total returns to the cap.
        let choices = lanes.iter().filter_map(|(worker, threads)| {
            let threads = (*threads).min(cap.saturating_sub(out - threads));
            let worker_state =
                self.workers.get(worker).filter(|worker_state| worker_state.usable())?;
            // Its threads may belong to another batch of the call that needs less.
            let able = worker_state.suits(&class.need, &class.program);
            let room =
                able && threads > 0 && worker_state.has_room(&class.need, Some(batch.job), false);
            room.then_some(assign(*worker, thread_count(threads)))
        });
        // Otherwise a task that comes late could queue behind others that wait for it.
        choices.min_by_key(|choice| !self.has_idle_thread(choice))
    }

    /// Whether the chosen worker has more threads than unfinished tasks.
    fn has_idle_thread(&self, choice: &Assignment) -> bool {
        let held = self.workers.get(&choice.worker).into_iter().flat_map(|it| &it.attempts);
        let attempts = held.filter_map(|id| self.attempts.get(id)).filter(|it| it.occupies());
        attempts.map(|attempt| u64::from(attempt.open.len())).sum::<u64>() < choice.threads.into()
    }
}

fn thread_count(threads: u32) -> u16 {
    u16::try_from(threads).unwrap_or(u16::MAX).max(1)
}
