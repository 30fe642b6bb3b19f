//! This node's outstanding requests: what each must deliver, and the manifest pages received so
//! far.

use std::collections::VecDeque;

use allhands_common::blob::{BlobId, ChunkId};
use allhands_common::sorted::SortedMap;
use bytes::Bytes;

use crate::exchange::{FetchRequestId, Peer};

/// How many cancelled requests are remembered, so that their late responses can still be used. This
/// is twice the limit of requests in flight.
const CANCELLED_REQUESTS_MAX: usize = 128;

/// A request that was sent to a peer and has no response yet.
#[derive(Debug)]
pub(super) struct PendingRequest {
    pub(super) peer: Peer,
    pub(super) blob: BlobId,
    pub(super) part: ExpectedPart,
}

#[derive(Debug)]
pub(super) enum ExpectedPart {
    Chunk { chunk: u32, id: ChunkId },
    Manifest(PartialManifest),
}

/// A partly received manifest.
#[derive(Debug, Default)]
pub(super) struct PartialManifest {
    blob_bytes: Option<u64>,
    chunk_ids: Vec<ChunkId>,
}

/// The state of a manifest after a page was added.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ManifestProgress {
    /// Another page is needed, starting at this chunk index.
    NeedsPage(u32),
    Complete(u64, Vec<ChunkId>),
    /// The page does not fit the earlier ones.
    Invalid,
}

impl PartialManifest {
    pub(super) fn add_page(&mut self, bytes: u64, first: u32, page: &Bytes) -> ManifestProgress {
        let wanted = bytes.div_ceil(allhands_common::blob::CHUNK_BYTES.into());
        let fits = *self.blob_bytes.get_or_insert(bytes) == bytes
            && self.chunk_ids.len() == first as usize
            && page.len().is_multiple_of(32)
            && (self.chunk_ids.len() + page.len() / 32) as u64 <= wanted
            && (wanted == 0 || !page.is_empty());
        if !fits {
            return ManifestProgress::Invalid;
        }
        let (ids, _) = page.as_chunks::<32>();
        self.chunk_ids.extend(ids.iter().map(|id| ChunkId(*id)));
        if self.chunk_ids.len() as u64 == wanted {
            return ManifestProgress::Complete(bytes, core::mem::take(&mut self.chunk_ids));
        }
        u32::try_from(self.chunk_ids.len())
            .map_or(ManifestProgress::Invalid, ManifestProgress::NeedsPage)
    }
}

#[derive(Debug, Default)]
pub(super) struct Requests {
    pending: SortedMap<FetchRequestId, PendingRequest>,
    cancelled: VecDeque<FetchRequestId>,
}

impl Requests {
    pub(super) fn insert(&mut self, request: FetchRequestId, pending: PendingRequest) {
        self.pending.insert(request, pending);
    }

    /// Removes and returns the request with this id, if it was sent to `peer`.
    pub(super) fn take(&mut self, peer: Peer, request: u64) -> Option<PendingRequest> {
        let request = FetchRequestId(request);
        self.pending.get(&request).is_some_and(|pending| pending.peer == peer).then_some(())?;
        self.pending.remove(&request)
    }

    /// Marks a request as cancelled. If its response still arrives, it is used.
    pub(super) fn cancel(&mut self, request: FetchRequestId) {
        self.cancelled.push_back(request);
        if self.cancelled.len() > CANCELLED_REQUESTS_MAX
            && let Some(oldest) = self.cancelled.pop_front()
        {
            self.pending.remove(&oldest);
        }
    }

    /// Drops all requests to `peer`.
    pub(super) fn remove_peer(&mut self, peer: Peer) {
        self.pending.retain(|_, pending| pending.peer != peer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn ids(count: usize) -> Bytes {
        (0..count).flat_map(|at| [at as u8; 32]).collect::<Vec<_>>().into()
    }

    #[test]
    fn blob_manifest_is_assembled_from_its_pages() {
        let mut pages = PartialManifest::default();
        assert_eq!(pages.add_page(3 * MIB, 0, &ids(2)), ManifestProgress::NeedsPage(2));
        let whole = ManifestProgress::Complete(
            3 * MIB,
            vec![ChunkId([0; 32]), ChunkId([1; 32]), ChunkId([0; 32])],
        );
        assert_eq!(pages.add_page(3 * MIB, 2, &ids(1)), whole);
        assert_eq!(
            PartialManifest::default().add_page(0, 0, &Bytes::new()),
            ManifestProgress::Complete(0, Vec::new())
        );
    }

    #[test]
    fn inconsistent_pages_of_a_blob_manifest_are_rejected() {
        let after_two = |bytes, first, page: Bytes| {
            let mut pages = PartialManifest::default();
            assert_eq!(pages.add_page(3 * MIB, 0, &ids(2)), ManifestProgress::NeedsPage(2));
            pages.add_page(bytes, first, &page)
        };
        for (bytes, first, page) in [
            (3 * MIB, 2, ids(2)),
            (3 * MIB, 2, Bytes::new()),
            (3 * MIB, 1, ids(1)),
            (4 * MIB, 2, ids(1)),
            (3 * MIB, 2, ids(1).slice(1..)),
        ] {
            assert_eq!(
                after_two(bytes, first, page.clone()),
                ManifestProgress::Invalid,
                "{first} {page:?}"
            );
        }
    }
}
