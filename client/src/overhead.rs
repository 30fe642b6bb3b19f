//! Tells the program, once, if its loops spend more time on moving values than on computing.
//!
//! Only an executor can tell the two apart, so each of its threads keeps its own account.

use std::cell::Cell;
use std::time::{Duration, Instant};

use crate::backend::task;

/// The program spends as much again on the same values, and there are several executors. So by now
/// it has lost a few seconds.
const MOVING_TIME_MIN: Duration = Duration::from_millis(600);

/// What a task of a loop does, as far as the remedy depends on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LoopTask {
    Changes,
    Folds,
    /// All its time counts as overhead, since longer pieces would have fewer accumulators.
    MergesFolds,
    Other,
}

#[derive(Clone, Copy)]
struct Account {
    moving: Duration,
    bytes: u64,
}

const EMPTY: Account = Account { moving: Duration::ZERO, bytes: 0 };

thread_local! {
    static OF_TASK: Cell<Account> = const { Cell::new(EMPTY) };
    /// With the whole time of the tasks. `None` once the program has been told.
    static OF_ALL_LOOPS: Cell<Option<(Account, Duration)>> =
        const { Cell::new(Some((EMPTY, Duration::ZERO))) };
}

/// Runs `code`, which encodes or decodes.
pub(crate) fn moving<R>(code: impl FnOnce() -> R) -> R {
    let (before, begun) = (OF_TASK.get(), Instant::now());
    let result = code();
    OF_TASK.set(Account { moving: before.moving + begun.elapsed(), ..OF_TASK.get() });
    result
}

/// Counts bytes that the running task has decoded or encoded.
pub(crate) fn add_bytes(bytes: usize) {
    let before = OF_TASK.get();
    OF_TASK.set(Account { bytes: before.bytes + bytes as u64, ..before });
}

/// Measures one task of a loop.
pub(crate) struct Stopwatch {
    task: LoopTask,
    begun: Instant,
}

impl Stopwatch {
    pub(crate) fn start(task: LoopTask) -> Self {
        OF_TASK.set(EMPTY);
        Self { task, begun: Instant::now() }
    }

    pub(crate) fn stop(self) {
        let Some((mut all, mut total)) = OF_ALL_LOOPS.get() else { return };
        let (own, time) = (OF_TASK.get(), self.begun.elapsed());
        let moving = if self.task == LoopTask::MergesFolds { time } else { own.moving };
        all.moving += moving;
        all.bytes += own.bytes;
        total += time;
        let is_due = all.moving > MOVING_TIME_MIN.max(total / 2) && moving > time / 2;
        OF_ALL_LOOPS.set((!is_due).then_some((all, total)));
        if is_due {
            task::warn("overhead", |place| self.task.advice(place, all, total));
        }
    }
}

impl LoopTask {
    fn advice(self, place: &str, all: Account, total: Duration) -> String {
        let remedy = match self {
            Self::Changes => {
                "Each loop sends its items there and back. Do several steps in one loop, or keep \
                 the state on the workers, as the guide \"Step a simulation\" does"
            }
            Self::Folds | Self::MergesFolds => {
                "Each piece sends an accumulator. Make a few pieces for each core, as with \
                 `.with_min_len(items / (4 * cores))`"
            }
            Self::Other => {
                "Send less: `put` numbers once, let the closure read its own input, or `reduce` \
                 instead of collecting. Or leave this loop to rayon"
            }
        };
        format!(
            "the loop {place} moves more than it computes: one process has spent {:.1} s of {:.1} \
             s on {} MB of values, and the program handles the values of all. {remedy}",
            all.moving.as_secs_f64(),
            total.as_secs_f64(),
            all.bytes.div_ceil(1_000_000)
        )
    }
}
