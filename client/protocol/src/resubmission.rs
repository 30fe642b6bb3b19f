//! Plans what to resubmit after a lease has expired and the cluster has cancelled the program's
//! calls.

use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::policy::Policy;
use allhands_common::range::{RangeSet, TaskRange};

/// A new batch for consecutive tasks of a cancelled batch. A task's old index is its new one plus
/// `tasks.start`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resubmission {
    pub tasks: TaskRange,
    pub policy: Policy,
    /// Whether the batch takes no more tasks. The unsealed batch receives the tasks that the caller
    /// has not submitted yet.
    pub is_sealed: bool,
}

impl Resubmission {
    /// Plans the batches that replace a cancelled batch, which was opened `age` ago. `next` is the
    /// index of the old batch's next task, or `None` if it was sealed. Returns `None` if unfinished
    /// tasks are not idempotent, since any of them may already have started.
    pub fn plan(
        policy: &Policy,
        age: Duration,
        unfinished: &RangeSet,
        next: Option<u32>,
    ) -> Option<Vec<Self>> {
        if !policy.idempotent && !unfinished.is_empty() {
            return None;
        }
        let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        let deadline_ms = policy.deadline_ms.map(|limit| limit.saturating_sub(age_ms));
        let policy = Policy { deadline_ms, ..policy.clone() };
        let open = next.map(|next| {
            // The caller groups tasks into ranges of `batch_size`, counted from the old batch's
            // first task. If the new batch starts inside such a range, drop `batch_size`, or the
            // caller would wait for a range that never fills.
            let batch_size = policy.batch_size.filter(|size| next.is_multiple_of(*size));
            let policy = Policy { batch_size, ..policy.clone() };
            Self { tasks: TaskRange::new(next, next), policy, is_sealed: false }
        });
        let sealed = |tasks| Self { tasks, policy: policy.clone(), is_sealed: true };
        Some(unfinished.iter().map(sealed).chain(open).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AGE: Duration = Duration::from_secs(60);

    #[test]
    fn resubmitted_tasks_get_only_the_remainder_of_their_deadline() {
        let policy = Policy { deadline_ms: Some(61_000), batch_size: Some(4), ..Policy::default() };
        let mut unfinished = RangeSet::from_range(TaskRange::new(0, 10));
        unfinished.remove(TaskRange::new(4, 8));
        let planned = Resubmission::plan(&policy, AGE, &unfinished, Some(10)).unwrap();
        assert!(planned.iter().all(|again| again.policy.deadline_ms == Some(1000)));
        let shown =
            |it: &Resubmission| (it.tasks.start, it.tasks.end, it.policy.batch_size, it.is_sealed);
        let shown: Vec<_> = planned.iter().map(shown).collect();
        assert_eq!(shown, [(0, 4, Some(4), true), (8, 10, Some(4), true), (10, 10, None, false)]);
    }

    #[test]
    fn client_resubmits_a_non_idempotent_task_only_if_it_cannot_have_started() {
        let policy = Policy { idempotent: false, ..Policy::default() };
        assert_eq!(
            Resubmission::plan(&policy, AGE, &RangeSet::from_range(TaskRange::new(3, 4)), None),
            None
        );
        assert_eq!(Resubmission::plan(&policy, AGE, &RangeSet::new(), Some(4)).unwrap().len(), 1);
    }
}
