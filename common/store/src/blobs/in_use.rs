//! Protects chunks from eviction while they are being fetched or are about to be mapped.
//!
//! Over time, a worker's tasks may need more than its store holds. So a blob with only partial
//! handles ([`Store::reserve_part`](super::Store::reserve_part)) is evicted like one without
//! handles. Only the chunks under an [`InUse`] stay, and those that may be mapped (`mapped.rs`).

use std::ops::Range;

use super::Blob;

/// Keeps some chunks of a blob, and the space of those that are not here yet, until it is dropped.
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
