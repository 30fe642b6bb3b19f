//! A chunk with a verified hash, which need not be hashed again.

use allhands_common::blob::ChunkId;
use bytes::Bytes;

use crate::buffer::Buffer;

/// Bytes whose hash is `id`. Can only be made by hashing them, and is immutable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifiedChunk {
    id: ChunkId,
    bytes: Bytes,
}

impl VerifiedChunk {
    /// Returns `None` if the bytes are not the chunk `id`.
    pub fn check(bytes: Bytes, id: &ChunkId) -> Option<Self> {
        (ChunkId::of(&bytes) == *id).then_some(Self { id: *id, bytes })
    }

    /// As [`Self::check`], for bytes in pieces, which it concatenates.
    pub fn from_pieces(pieces: &[Bytes], id: &ChunkId) -> Option<Self> {
        let mut whole = Buffer::from_pool();
        let bytes = pieces.iter().map(Bytes::len).sum::<usize>();
        let mut rest = whole.resize(bytes as u64);
        for piece in pieces {
            // Fails if the pieces are longer than a chunk.
            let (next, behind) = rest.split_at_mut_checked(piece.len())?;
            next.copy_from_slice(piece);
            rest = behind;
        }
        Self::check(whole.freeze(), id)
    }

    pub fn id(&self) -> ChunkId {
        self.id
    }

    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }
}
