//! Finds tasks that exceed their timeout. The cell records when each task started, so no messages are needed.

use std::time::Duration;

use allhands_common::wire::executor::Begun;

use super::seat::{Doom, Seat};

/// The result of checking the cell for overdue tasks.
#[derive(Debug, PartialEq)]
pub(super) enum Look {
    /// Nothing has a timeout.
    Untimed,
    /// No task can be overdue before this time has passed.
    In(Duration),
    /// Tasks are overdue.
    Overdue(Doom),
}

/// Checks the executor's running tasks at the time `now_us` of the cell's clock.
pub(super) fn look(seat: &Seat, now_us: u64) -> Look {
    let mut next = None;
    let loads = seat.loads.borrow();
    let loads = loads.iter().filter_map(|load| Some((load.sequence, load.timeout_ms?)));
    // A resumed task is in no load, and its load may be over. A blocked task is in no lane; its `Resumed` triggers a check.
    let begun = seat.begun.borrow();
    let begun = seat.cell.running(seat.lanes).filter_map(|task| {
        let known = begun.get(&Begun { sequence: task.sequence, place: task.index })?;
        Some((task.sequence, known.timeout_ms?))
    });
    for (sequence, limit_ms) in loads.chain(begun) {
        let limit = Duration::from_millis(limit_ms);
        // A task that starts after this check is overdue one whole limit later at the earliest.
        let mut soonest = limit;
        let mut culprits = Vec::new();
        let lanes = seat.cell.running(seat.lanes);
        for task in lanes.filter(|task| task.sequence == sequence) {
            let runs = Duration::from_micros(now_us.saturating_sub(task.started_us));
            match limit.checked_sub(runs) {
                Some(left) if !left.is_zero() => soonest = soonest.min(left),
                _ => culprits.push((task.sequence, task.index)),
            }
        }
        if !culprits.is_empty() {
            return Look::Overdue(Doom::TimedOut { culprits, limit_ms });
        }
        next = next.map_or(Some(soonest), |before: Duration| Some(before.min(soonest)));
    }
    next.map_or(Look::Untimed, Look::In)
}
