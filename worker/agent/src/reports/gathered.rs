//! Joins the outcomes of neighbouring tasks, so that they need only one report.

use alloc::vec::Vec;

use allhands_common::limit::{DIRECT_BYTES_MIN, HEARTBEAT_MS, SEGMENT_BYTES_TARGET};
use allhands_common::range::TaskRange;
use allhands_common::segment::Segment;
use allhands_common::sorted::SortedMap;

use crate::holdings::{Attempt, UnacknowledgedOutcomes};

/// How many heartbeats the outcomes of a range may wait if it is spread over several slots. Such
/// outcomes have gaps between them, and cannot be joined until the gaps are filled.
const SPREAD_DELAY_HEARTBEATS: u64 = 5;

/// The outcomes of one attempt that wait to be joined.
#[derive(Debug)]
pub(super) struct GatheredOutcomes {
    /// The outcomes, keyed by the index of their first task.
    parts: SortedMap<u32, UnacknowledgedOutcomes>,
    /// From this heartbeat on, the outcomes are sent along with the next message to the leader.
    due_heartbeat: u64,
    /// The number of slots that the attempt is spread over.
    slots: u32,
    /// Outcomes whose run time reaches this are not joined, so that the history shows a slow task's
    /// own time.
    slow_threshold_us: u64,
}

impl GatheredOutcomes {
    /// Starts to gather the outcomes of `attempt`, at the heartbeat with this number.
    pub(super) fn new(attempt: &Attempt, heartbeat: u64) -> Self {
        let is_spread = attempt.slots > 1;
        let usual_us =
            if is_spread { attempt.estimated_ns_per_task.unwrap_or(0) / 1000 } else { 0 };
        Self {
            parts: SortedMap::new(),
            due_heartbeat: if is_spread { heartbeat + SPREAD_DELAY_HEARTBEATS } else { heartbeat },
            slots: attempt.slots,
            slow_threshold_us: 2 * usual_us.max(HEARTBEAT_MS * 1000),
        }
    }

    pub(super) const fn due_heartbeat(&self) -> u64 {
        self.due_heartbeat
    }

    pub(super) fn insert(&mut self, outcomes: UnacknowledgedOutcomes) {
        self.parts.insert(outcomes.range.start, outcomes);
    }

    pub(super) fn parts(&self) -> impl Iterator<Item = &UnacknowledgedOutcomes> {
        self.parts.values()
    }

    /// Returns the outcomes, with adjacent ranges joined.
    pub(super) fn into_joined(self) -> Vec<UnacknowledgedOutcomes> {
        let parts: Vec<UnacknowledgedOutcomes> =
            self.parts.into_iter().map(|(_, unacknowledged)| unacknowledged).collect();
        let bytes_max = (DIRECT_BYTES_MIN * self.slots as usize).min(SEGMENT_BYTES_TARGET);
        let mut bytes = 0;
        let neighbours = parts.chunk_by(|earlier, later| {
            bytes += earlier.segment.len();
            let may_join = earlier.range.end == later.range.start
                && earlier.run_us.max(later.run_us) < self.slow_threshold_us
                && bytes + later.segment.len() < bytes_max;
            bytes *= usize::from(may_join);
            may_join
        });
        neighbours
            .flat_map(|all| join(all).map_or_else(|| all.to_vec(), |one| alloc::vec![one]))
            .collect()
    }
}

fn join(neighbours: &[UnacknowledgedOutcomes]) -> Option<UnacknowledgedOutcomes> {
    let [first, .., last] = neighbours else { return None };
    Some(UnacknowledgedOutcomes {
        batch: first.batch,
        range: TaskRange::new(first.range.start, last.range.end),
        segment: Segment::concat(neighbours.iter().map(|unacknowledged| &unacknowledged.segment))?,
        run_us: neighbours.iter().map(|unacknowledged| unacknowledged.run_us).sum(),
        dependencies: neighbours
            .iter()
            .flat_map(|unacknowledged| &unacknowledged.dependencies)
            .copied()
            .collect(),
    })
}
