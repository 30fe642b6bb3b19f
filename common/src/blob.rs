//! Blobs: immutable bytes of any length, named by their hash.
//!
//! A blob is a sequence of chunks of 1 MiB. The last may be shorter, and an empty blob has none.
//! Each chunk is hashed separately, so chunks can be verified, fetched and shared one by one. An
//! array edited in one place shares all other chunks with its earlier version.
//!
//! ```text
//! chunk id = blake3(chunk's bytes)
//! blob id  = blake3-derive-key("allhands 2026 blob", length u64 LE | chunk id | chunk id | ...)
//! ```

use alloc::vec::Vec;
use core::fmt;
use core::ops::Range;

use serde::{Deserialize, Serialize};

pub use crate::id::{BlobId, ChunkId};

/// The chunk size. It is large enough that a chunk's id and request (about 100 bytes) are
/// negligible, and small enough that a worker can forward a blob while still receiving it.
pub const CHUNK_BYTES: u32 = 1 << 20;

/// The maximum number of chunks of a blob. That is 16 TiB, with a manifest of 512 MiB.
pub const CHUNKS_MAX: u32 = 1 << 24;

impl ChunkId {
    /// Hashes a chunk.
    pub fn of(bytes: &[u8]) -> Self {
        Self(blake3::hash(bytes).into())
    }
}

/// A blob's length and chunk ids: enough to verify each chunk separately.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    bytes: u64,
    chunks: Vec<ChunkId>,
}

/// Why a length and a list of chunks are not a valid manifest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    /// The number of chunks does not match the length.
    #[error("a blob of {bytes} bytes must have {wanted} chunks, but {chunks} are listed")]
    WrongChunkCount { bytes: u64, wanted: u64, chunks: usize },
    /// The blob exceeds [`CHUNKS_MAX`] chunks.
    #[error("the data has {0} bytes, the limit is {max}", max = u64::from(CHUNKS_MAX) * u64::from(CHUNK_BYTES))]
    TooLarge(u64),
}

impl Manifest {
    /// Makes the manifest of a blob with this length and these chunks.
    ///
    /// # Errors
    /// The number of chunks does not match the length, or the blob is too large.
    pub fn new(bytes: u64, chunks: Vec<ChunkId>) -> Result<Self, ManifestError> {
        let wanted = Self::chunk_count(bytes)?.into();
        if chunks.len() as u64 != wanted {
            return Err(ManifestError::WrongChunkCount { bytes, wanted, chunks: chunks.len() });
        }
        Ok(Self { bytes, chunks })
    }

    /// The number of chunks of a blob of this length. Call it before hashing, which takes hours at
    /// the limit.
    ///
    /// # Errors
    /// The blob is too large.
    pub fn chunk_count(bytes: u64) -> Result<u32, ManifestError> {
        let chunks = u32::try_from(bytes.div_ceil(CHUNK_BYTES.into())).ok();
        chunks.filter(|chunks| *chunks <= CHUNKS_MAX).ok_or(ManifestError::TooLarge(bytes))
    }

    /// Hashes a blob that is in memory.
    ///
    /// # Errors
    /// The blob is too large.
    pub fn from_data(bytes: &[u8]) -> Result<Self, ManifestError> {
        Self::chunk_count(bytes.len() as u64)?;
        let chunks = bytes.chunks(CHUNK_BYTES as usize).map(ChunkId::of).collect();
        Self::new(bytes.len() as u64, chunks)
    }

    /// Computes the blob's id.
    pub fn id(&self) -> BlobId {
        let mut hasher = blake3::Hasher::new_derive_key("allhands 2026 blob");
        hasher.update(&self.bytes.to_le_bytes());
        for chunk in &self.chunks {
            hasher.update(&chunk.0);
        }
        BlobId(hasher.finalize().into())
    }

    /// The blob's length.
    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The ids of the blob's chunks, in order.
    pub fn chunks(&self) -> &[ChunkId] {
        &self.chunks
    }

    /// The byte range of chunk `index`; `None` beyond the blob's end.
    pub fn chunk_byte_range(&self, index: u32) -> Option<Range<u64>> {
        let start = u64::from(index) * u64::from(CHUNK_BYTES);
        (start < self.bytes).then(|| start..self.bytes.min(start + u64::from(CHUNK_BYTES)))
    }

    /// The chunks that hold a byte range, clamped to the blob's length.
    pub fn chunks_covering(&self, bytes: Range<u64>) -> Range<u32> {
        chunks_covering(bytes.start.min(self.bytes)..bytes.end.min(self.bytes))
    }
}

/// Identifies a file and its version. A different value means another file, or a changed one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct FileRef {
    pub device: u64,
    pub inode: u64,
    pub bytes: u64,
    /// The file's `mtime`, in nanoseconds since 1970.
    pub modified_ns: i128,
    /// The file's `ctime`, which also changes with its attributes, in nanoseconds since 1970.
    pub changed_ns: i128,
}

impl FileRef {
    /// A pseudo blob id for the file, for places that accept only blobs. It never equals a real
    /// blob's id.
    pub fn pseudo_blob(&self) -> BlobRef {
        let mut hasher = blake3::Hasher::new_derive_key("allhands 2026 file in place");
        for number in &[self.device, self.inode, self.bytes] {
            hasher.update(&number.to_le_bytes());
        }
        for time in &[self.modified_ns, self.changed_ns] {
            hasher.update(&time.to_le_bytes());
        }
        BlobRef { id: BlobId(hasher.finalize().into()), bytes: self.bytes }
    }
}

/// Identifies the data behind a shared array: a blob, or a user's file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Content {
    Blob {
        id: BlobId,
        /// The blob's length, so that a receiver need not trust the length that a sender claims.
        bytes: u64,
    },
    /// A user's file that is mapped directly instead of being copied. It is hashed only when a blob
    /// id is needed.
    File(FileRef),
}

impl Content {
    /// The length of the blob or file.
    pub const fn bytes(&self) -> u64 {
        match self {
            Self::Blob { bytes, .. } => *bytes,
            Self::File(file) => file.bytes,
        }
    }
}

impl fmt::Display for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Blob { id, bytes } => write!(f, "blob {id} of {bytes} bytes"),
            Self::File(file) => {
                write!(
                    f,
                    "file (device {}, inode {}) of {} bytes",
                    file.device, file.inode, file.bytes
                )
            }
        }
    }
}

/// A blob's id and length. Replaces an argument or result that is too large to travel with its
/// task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BlobRef {
    pub id: BlobId,
    pub bytes: u64,
}

impl BlobRef {
    /// The encoded length: the id, then the blob's length in little-endian.
    pub const ENCODED_LEN: usize = 40;

    pub fn to_bytes(self) -> [u8; Self::ENCODED_LEN] {
        let mut bytes = [0; Self::ENCODED_LEN];
        bytes[..32].copy_from_slice(&self.id.0);
        bytes[32..].copy_from_slice(&self.bytes.to_le_bytes());
        bytes
    }

    /// The inverse of [`Self::to_bytes`]. Returns `None` if the length is wrong.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (id, length) = bytes.split_first_chunk::<32>()?;
        Some(Self { id: BlobId(*id), bytes: u64::from_le_bytes(length.try_into().ok()?) })
    }

    pub const fn content(self) -> Content {
        Content::Blob { id: self.id, bytes: self.bytes }
    }
}

/// The chunks that hold a byte range, which must be within the blob.
pub fn chunks_covering(range: Range<u64>) -> Range<u32> {
    if range.is_empty() {
        return 0..0;
    }
    let chunk = u64::from(CHUNK_BYTES);
    let index = |at: u64| u32::try_from(at).unwrap_or(CHUNKS_MAX);
    index(range.start / chunk)..index(range.end.div_ceil(chunk))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK: u64 = CHUNK_BYTES as u64;

    #[test]
    fn blob_id_depends_on_length_and_chunks() {
        let zeros = alloc::vec![0; CHUNK as usize + 1];
        let manifest = Manifest::from_data(&zeros).unwrap();
        assert_eq!(manifest.chunks(), [ChunkId::of(&zeros[1..]), ChunkId::of(&[0])]);
        let mut hasher = blake3::Hasher::new_derive_key("allhands 2026 blob");
        hasher.update(&(CHUNK + 1).to_le_bytes());
        hasher.update(blake3::hash(&zeros[1..]).as_bytes());
        hasher.update(blake3::hash(&[0]).as_bytes());
        assert_eq!(manifest.id().0, *hasher.finalize().as_bytes());
    }

    #[test]
    fn blob_ids_are_stable() {
        let id = |bytes: &[u8]| Manifest::from_data(bytes).unwrap().id().to_string();
        assert_eq!(id(b""), "8e0403b9a334302cc355400718e2e2e5c6b4168b29a8085456595ae762a6c486");
        assert_eq!(
            id(b"allhands"),
            "88829f6b135f3cff2e2d87a020291dc4dc287aacec21de40717bd2f9eeb2f75a"
        );
        assert_eq!(id(b"allhands").parse(), Ok(Manifest::from_data(b"allhands").unwrap().id()));
    }

    #[test]
    fn manifest_is_rejected_if_its_chunk_count_does_not_fit_the_blob_length() {
        assert!(Manifest::new(0, Vec::new()).is_ok());
        let one = || alloc::vec![ChunkId::of(b"")];
        assert!(Manifest::new(1, one()).is_ok());
        assert!(Manifest::new(CHUNK, one()).is_ok());
        let wrong = Manifest::new(CHUNK + 1, one());
        assert_eq!(
            wrong,
            Err(ManifestError::WrongChunkCount { bytes: CHUNK + 1, wanted: 2, chunks: 1 })
        );
        assert!(Manifest::new(0, one()).is_err());
        assert_eq!(Manifest::chunk_count(16 << 40), Ok(CHUNKS_MAX));
        assert!(Manifest::chunk_count((16 << 40) + 1).is_err());
        assert_eq!(Manifest::new(u64::MAX, one()), Err(ManifestError::TooLarge(u64::MAX)));
    }

    #[test]
    fn blob_reference_encodes_to_forty_bytes() {
        let reference = BlobRef { id: BlobId([7; 32]), bytes: 0x0102 };
        let bytes = reference.to_bytes();
        assert_eq!((bytes[31], &bytes[32..35]), (7, &[2, 1, 0][..]));
        assert_eq!(BlobRef::from_bytes(&bytes), Some(reference));
        assert_eq!(BlobRef::from_bytes(&bytes[1..]), None);
    }

    #[test]
    fn blob_manifest_converts_between_byte_ranges_and_chunk_indices() {
        let manifest = Manifest::from_data(&alloc::vec![0; 2 * CHUNK as usize + 7]).unwrap();
        assert_eq!(manifest.chunk_byte_range(2), Some(2 * CHUNK..2 * CHUNK + 7));
        assert_eq!(manifest.chunk_byte_range(3), None);
        assert_eq!(manifest.chunks_covering(0..1), 0..1);
        assert_eq!(manifest.chunks_covering(CHUNK - 1..CHUNK + 1), 0..2);
        assert_eq!(manifest.chunks_covering(CHUNK..CHUNK), 0..0);
        assert_eq!(manifest.chunks_covering(2 * CHUNK..u64::MAX), 2..3);
        assert_eq!(manifest.chunks_covering(9 * CHUNK..10 * CHUNK), 0..0);
    }
}
