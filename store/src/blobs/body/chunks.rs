//! The state of each chunk of a blob.
//!
//! ```text
//!    Bare ◄──────── its space is free ──────── Going ◄─── nobody uses it, and room is needed
//!     │                                           └─── it cannot be freed: Absent
//!     │ space taken
//!     ▼         bytes with its hash          written
//!   Absent ────────────────────────► Writing ─────────► Proven ◄─── hash right ─── Claimed (by the entry, at open)
//!     ▲ ▲                               │                  │                          │
//!     │ └───────── disk refused ────────┘                  │ hash wrong               │ hash wrong
//!     │                                                    ▼                          │
//!     │◄──────────── renew: a new file ──────────────── Damaged                       │
//!     └──────────────────────────── (of a sealed file: Damaged) ──────────────────────┘
//! ```

use std::ops::Deref;

/// The state of one chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum Chunk {
    /// Not here, and no space is allocated.
    Bare,
    /// Not here, but space is allocated.
    Absent,
    /// A thread writes it.
    Writing,
    /// Evicted. A thread is freeing its space.
    Going,
    /// Here according to the entry, but not yet verified.
    Claimed,
    /// Here and verified: this process has written it or checked it.
    Proven,
    /// Verified a while ago, and due for another check.
    Doubted,
    /// The disk returned wrong bytes. It is never overwritten in this file.
    Damaged,
}

impl Chunk {
    /// Whether it counts as here but must be checked before it is handed out.
    pub(super) const fn is_open(self) -> bool {
        self.is_here() && !matches!(self, Self::Proven)
    }

    /// Whether it counts as here.
    pub(super) const fn is_here(self) -> bool {
        match self {
            Self::Claimed | Self::Proven | Self::Doubted => true,
            Self::Bare | Self::Absent | Self::Writing | Self::Going | Self::Damaged => false,
        }
    }
}

/// The states of all chunks of a blob. Counts those that are here, because completeness is tested after each write and
/// a blob may have a million chunks.
#[derive(Debug, Clone)]
pub(super) struct Chunks {
    known: Vec<Chunk>,
    here: usize,
}

impl Chunks {
    pub(super) fn new(known: Vec<Chunk>) -> Self {
        let here = known.iter().filter(|chunk| chunk.is_here()).count();
        Self { known, here }
    }

    pub(super) fn set(&mut self, index: u32, chunk: Chunk) {
        let known = &mut self.known[index as usize];
        self.here += usize::from(chunk.is_here());
        self.here -= usize::from(known.is_here());
        *known = chunk;
    }

    pub(super) fn are_all_here(&self) -> bool {
        self.here == self.known.len()
    }

    /// Marks all verified chunks for another check.
    pub(super) fn doubt(&mut self) {
        let proven = self.known.iter_mut().filter(|chunk| **chunk == Chunk::Proven);
        proven.for_each(|chunk| *chunk = Chunk::Doubted);
    }
}

impl Deref for Chunks {
    type Target = [Chunk];

    fn deref(&self) -> &[Chunk] {
        &self.known
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_knows_when_all_are_here() {
        let mut chunks = Chunks::new(vec![Chunk::Claimed, Chunk::Bare, Chunk::Damaged]);
        for (index, chunk, all) in [
            (1, Chunk::Absent, false),
            (1, Chunk::Proven, false),
            (2, Chunk::Proven, true),
            (0, Chunk::Proven, true),
            (0, Chunk::Going, false),
            (0, Chunk::Bare, false),
            (0, Chunk::Proven, true),
        ] {
            chunks.set(index, chunk);
            assert_eq!(chunks.are_all_here(), all, "{index}: {chunk:?}");
        }
        chunks.doubt();
        assert!(chunks.are_all_here() && chunks.iter().all(|chunk| chunk.is_open()));
        assert!(Chunks::new(Vec::new()).are_all_here());
    }
}
