//! Finds tasks that exceed their timeout. The executor records each task's start time in the
//! *cell*, its shared memory, so no messages are needed.

use std::time::Duration;

use allhands_common::wire::executor::StartedTaskRef;

use super::handle::{ExecutorHandle, KillReason};

/// The result of checking the cell for overdue tasks.
#[derive(Debug, PartialEq)]
pub(super) enum TimeoutCheck {
    /// Nothing has a timeout.
    Untimed,
    /// No task can be overdue before this time has passed.
    RecheckIn(Duration),
    /// Tasks are overdue.
    Overdue(KillReason),
}

/// Checks the executor's running tasks at the time `now_us` of the cell's clock.
pub(super) fn check(handle: &ExecutorHandle, now_us: u64) -> TimeoutCheck {
    let mut next = None;
    let loads = handle.loads.borrow();
    let loads = loads.iter().filter_map(|load| Some((load.sequence, load.timeout_ms?)));
    // Resumed tasks are checked separately, because the load that they came with may have finished.
    // Blocked tasks need no check until they resume.
    let begun = handle.once_blocked.borrow();
    let begun = handle.cell.running_tasks(handle.lanes).filter_map(|task| {
        let running =
            begun.get(&StartedTaskRef { load_sequence: task.sequence, position: task.index })?;
        Some((task.sequence, running.timeout_ms?))
    });
    for (sequence, limit_ms) in loads.chain(begun) {
        let limit = Duration::from_millis(limit_ms);
        // A task that starts after this check cannot be overdue sooner than `limit` from now.
        let mut soonest = limit;
        let mut culprits = Vec::new();
        let lanes = handle.cell.running_tasks(handle.lanes);
        for task in lanes.filter(|task| task.sequence == sequence) {
            let runs = Duration::from_micros(now_us.saturating_sub(task.started_us));
            match limit.checked_sub(runs) {
                Some(left) if !left.is_zero() => soonest = soonest.min(left),
                _ => culprits.push((task.sequence, task.index)),
            }
        }
        if !culprits.is_empty() {
            return TimeoutCheck::Overdue(KillReason::TimedOut { culprits, limit_ms });
        }
        next = next.map_or(Some(soonest), |before: Duration| Some(before.min(soonest)));
    }
    next.map_or(TimeoutCheck::Untimed, TimeoutCheck::RecheckIn)
}
