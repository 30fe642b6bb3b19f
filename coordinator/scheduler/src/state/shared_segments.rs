//! Segments with several owners. A segment normally belongs to one batch, but lineage and parked
//! sessions keep segments after their batch is gone.
//!
//! Each owner gives up a segment by emitting [`Effect::DeleteSegment`]. Only the last owner's
//! effect leaves the state.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use allhands_common::id::SegmentId;
use serde::{Deserialize, Serialize};

use crate::Effect;

/// For each shared segment, the number of its owners beyond the first.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct SharedSegments(BTreeMap<SegmentId, u32>);

impl SharedSegments {
    pub(super) fn add_owner(&mut self, segment: SegmentId) {
        *self.0.entry(segment).or_default() += 1;
    }

    /// Whether the counts are right for `owned`, which has each segment once for each owner.
    pub(super) fn matches(&self, owned: impl Iterator<Item = SegmentId>) -> bool {
        let mut owned: Vec<SegmentId> = owned.collect();
        owned.sort_unstable();
        let shared = owned.chunk_by(PartialEq::eq).filter(|same| same.len() > 1);
        let counted = self.0.iter().map(|(segment, others)| (*segment, *others as usize));
        shared.map(|same| (same[0], same.len() - 1)).eq(counted)
    }

    /// Removes the deletions from `effects[from..]` whose segments have further owners.
    pub(super) fn withhold_deletions(&mut self, effects: &mut Vec<Effect>, from: usize) {
        if self.0.is_empty() {
            return;
        }
        let is_shared = |effect: &mut Effect| {
            let Effect::DeleteSegment { segment } = effect else { return false };
            let Some(others) = self.0.remove(segment) else { return false };
            if others > 1 {
                self.0.insert(*segment, others - 1);
            }
            true
        };
        effects.extract_if(from.., is_shared).for_each(drop);
    }
}
