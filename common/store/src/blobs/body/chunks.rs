//! The state of each chunk of a blob.
//!
//! ```text
//!  Unallocated ◄─── its space is free ────── Freeing ◄─── nobody uses it, and room is needed
//!     │                                           └─── it cannot be freed: Absent
//!     │ space taken
//!     ▼         bytes with its hash          written                       (by the entry, at open)
//!   Absent ────────────────────────► Writing ─────────► Proven ◄─── hash right ─── Claimed
//!     ▲ ▲                               │                  │                          │
//!     │ └───────── disk refused ────────┘                  │ hash wrong               │ hash wrong
//!     │                                                    ▼                          │
//!     │◄──────────── renew: a new file ──────────────── Damaged                       │
//!     └──────────────────────────── (of a sealed file: Damaged) ──────────────────────┘
//! ```

use std::ops::Deref;

/// The state of one chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum ChunkState {
    /// The chunk is missing, and no disk space is allocated for it.
    Unallocated,
    /// The chunk is missing, but disk space is allocated for it.
    Absent,
    /// A thread writes it.
    Writing,
    /// Evicted. A thread is freeing its space.
    Freeing,
    /// The blob's metadata file says that the chunk is on disk, but it has not been verified yet.
    Claimed,
    /// Here and verified: this process has written it or checked it.
    Proven,
    /// Verified a while ago, and due for another check.
    Stale,
    /// The disk returned wrong bytes. The chunk is never overwritten in place: repairing it takes a
    /// new file.
    Damaged,
}

impl ChunkState {
    /// Whether the chunk is present but must be checked before it is handed out.
    pub(super) const fn needs_check(self) -> bool {
        self.is_present() && !matches!(self, Self::Proven)
    }

    /// Whether the chunk is believed to be on disk, verified or not.
    pub(super) const fn is_present(self) -> bool {
        match self {
            Self::Claimed | Self::Proven | Self::Stale => true,
            Self::Unallocated | Self::Absent | Self::Writing | Self::Freeing | Self::Damaged => {
                false
            }
        }
    }
}

/// The states of all chunks of a blob. The number of present chunks is cached, because completeness
/// is tested after each write and a blob may have a million chunks.
#[derive(Debug, Clone)]
pub(super) struct ChunkStates {
    states: Vec<ChunkState>,
    present_count: usize,
}

impl ChunkStates {
    pub(super) fn new(states: Vec<ChunkState>) -> Self {
        let present_count = states.iter().filter(|chunk| chunk.is_present()).count();
        Self { states, present_count }
    }

    pub(super) fn set(&mut self, index: u32, chunk: ChunkState) {
        let state = &mut self.states[index as usize];
        self.present_count += usize::from(chunk.is_present());
        self.present_count -= usize::from(state.is_present());
        *state = chunk;
    }

    pub(super) fn are_all_present(&self) -> bool {
        self.present_count == self.states.len()
    }

    /// Marks all verified chunks for another check.
    pub(super) fn expire_verification(&mut self) {
        let proven = self.states.iter_mut().filter(|chunk| **chunk == ChunkState::Proven);
        for chunk in proven {
            *chunk = ChunkState::Stale;
        }
    }
}

impl Deref for ChunkStates {
    type Target = [ChunkState];

    fn deref(&self) -> &[ChunkState] {
        &self.states
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blob_counts_as_complete_only_while_every_chunk_is_present() {
        let mut chunks = ChunkStates::new(vec![
            ChunkState::Claimed,
            ChunkState::Unallocated,
            ChunkState::Damaged,
        ]);
        for (index, chunk, all) in [
            (1, ChunkState::Absent, false),
            (1, ChunkState::Proven, false),
            (2, ChunkState::Proven, true),
            (0, ChunkState::Proven, true),
            (0, ChunkState::Freeing, false),
            (0, ChunkState::Unallocated, false),
            (0, ChunkState::Proven, true),
        ] {
            chunks.set(index, chunk);
            assert_eq!(chunks.are_all_present(), all, "{index}: {chunk:?}");
        }
        chunks.expire_verification();
        assert!(chunks.are_all_present() && chunks.iter().all(|chunk| chunk.needs_check()));
        assert!(ChunkStates::new(Vec::new()).are_all_present());
    }
}
