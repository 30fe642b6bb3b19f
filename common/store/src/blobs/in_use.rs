//! Protects chunks from eviction while they are being fetched or are about to be mapped.
//!
//! Over time, a worker's tasks may need more than its store holds. So a blob with only partial
//! handles ([`Store::reserve_part`](super::Store::reserve_part)) is evicted like one without
//! handles. Only the chunks under an [`InUse`] stay, and those that may be mapped (`mapped.rs`).

use std::ops::Range;

use super::Blob;

/// A guard that protects a range of a blob's chunks from eviction, including the space reserved for
/// chunks that have not arrived yet.
#[derive(Debug)]
pub struct InUse {
    blob: Blob,
    chunks: Range<u32>,
}

impl InUse {
    pub(super) fn new(blob: &Blob, chunks: Range<u32>) -> Self {
        blob.body.begin_use(chunks.clone());
        Self { blob: blob.clone(), chunks }
    }

    pub fn blob(&self) -> &Blob {
        &self.blob
    }
}

impl Drop for InUse {
    fn drop(&mut self) {
        self.blob.body.end_use(&self.chunks);
    }
}
