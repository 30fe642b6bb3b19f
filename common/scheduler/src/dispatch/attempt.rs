//! An attempt: a range of tasks assigned to one worker, as the leader sees it.

use core::time::Duration;

use allhands_common::id::{BatchId, JobId, WorkerId};
use allhands_common::range::RangeSet;
use allhands_common::resources::Resources;
use allhands_common::time::Instant;

use super::workers::classes::ClassId;

/// Greater than the number of any message.
pub(super) const UNSENT: u64 = u64::MAX;

/// Tasks assigned to a worker. Each task is in at most one of `open`, `owed` and `settling`. The attempt is removed when all
/// three are empty.
#[derive(Debug)]
pub(super) struct Attempt {
    pub(super) batch: BatchId,
    pub(super) job: JobId,
    pub(super) class: ClassId,
    pub(super) worker: WorkerId,
    /// Tasks that are queued or running on the worker, as far as the leader knows.
    pub(super) open: RangeSet,
    /// The open tasks that have started and wait for the outcomes of other tasks.
    pub(super) blocked: RangeSet,
    /// The resources that the attempt currently holds on its worker.
    pub(super) hold: Hold,
    /// Tasks that the worker has finished, and whose outcomes have not arrived yet.
    pub(super) owed: RangeSet,
    /// Tasks whose outcomes have arrived and are being committed.
    pub(super) settling: RangeSet,
    /// Number of the message that carried the range. [`UNSENT`] until its `Command::Start` is committed.
    pub(super) sent: u64,
    /// Whether the worker said that it runs.
    pub(super) running: bool,
    /// When the unanswered `Order::Retract` was sent, if there is one.
    pub(super) retract_sent: Option<Instant>,
    /// Since when balancing has left the tasks here because moving their data would take longer than waiting.
    pub(super) move_deferred: Option<Instant>,
    /// Whether some of its tasks were cancelled and may still be on the worker.
    pub(super) called_off: bool,
    /// When it was assigned.
    pub(super) since: Instant,
    /// Whether it was expected to finish within a message's round trip.
    pub(super) short: bool,
    /// Whether its tasks are a chain (`chains`).
    pub(super) chained: bool,
    /// Number of threads that share its tasks.
    pub(super) threads: u16,
    /// What it occupies on its worker while it runs.
    pub(super) need: Resources,
}

/// How much of its need an attempt holds on its worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Hold {
    /// Everything.
    All,
    /// Everything but slots, because all open tasks are blocked.
    AllButSlots,
    /// Nothing, because no task is open.
    Nothing,
}

/// How long to wait for the answer to an `Order::Retract`. No answer comes if all tasks have started, or if the order was
/// lost.
const ANSWER_PATIENCE: Duration = Duration::from_secs(1);

impl Attempt {
    /// When the next `Order::Retract` may be sent. Counts from `now` if none is unanswered.
    pub(super) fn next_retract(&self, now: Instant) -> Instant {
        self.retract_sent.unwrap_or(now) + ANSWER_PATIENCE
    }

    pub(super) fn may_retract(&self, now: Instant) -> bool {
        self.retract_sent.is_none() || self.next_retract(now) <= now
    }

    /// The value that `hold` should have, given the open and blocked tasks.
    pub(super) fn due(&self) -> Hold {
        match self.open.len() {
            0 => Hold::Nothing,
            open if open > self.blocked.len() => Hold::All,
            _ => Hold::AllButSlots,
        }
    }

    /// Whether it occupies slots.
    pub(super) fn occupies(&self) -> bool {
        self.hold == Hold::All
    }

    /// The part of `need` that is currently held.
    pub(super) fn held(&self) -> Resources {
        match self.hold {
            Hold::All => self.need.clone(),
            Hold::AllButSlots => self.need.kept(),
            Hold::Nothing => Resources::cpus(0),
        }
    }

    pub(super) fn is_over(&self) -> bool {
        self.open.is_empty() && self.owed.is_empty() && self.settling.is_empty()
    }
}
