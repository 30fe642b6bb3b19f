//! The errors of the blob store, with one enum for each operation. Their docs say whether a retry
//! can help.

use std::io;
use std::path::PathBuf;

use allhands_common::blob::BlobId;
use allhands_common::id::ClusterId;

use crate::map::MapError;

/// Why a store cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenStoreError {
    /// Another process has the store open. Trying again helps once that process has ended.
    #[error(
        "the store in {dir} is in use by another process: stop that process, or give this one a \
         directory of its own"
    )]
    InUse { dir: PathBuf },
    /// It belongs to another cluster. Trying again cannot help.
    #[error(
        "the store in {dir} belongs to cluster {found}, not to {wanted}: give each cluster a directory of its own"
    )]
    WrongCluster {
        dir: PathBuf,
        /// The cluster that the store belongs to.
        found: ClusterId,
        /// The cluster that it was opened for.
        wanted: ClusterId,
    },
    /// The store's marker file is damaged, or was written by another release or program. Trying
    /// again cannot help.
    #[error(
        "the data store's marker file {path} is damaged, or was written by another release of \
         allhands: remove {dir}; its data will be fetched again"
    )]
    BadMarkerFile { dir: PathBuf, path: PathBuf },
    /// An I/O error. Trying again may help.
    #[error("cannot open the store in {dir}: {what} failed")]
    Io {
        dir: PathBuf,
        /// The operation that failed.
        what: &'static str,
        #[source]
        source: io::Error,
    },
}

/// There is no room, and nothing may be evicted to make some. Trying again helps once pins are
/// released.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the data store is full: {needed_bytes} bytes are needed, but {held_bytes} of {quota_bytes} \
     bytes are taken, and {pinned_bytes} of these cannot be evicted; on a worker, raise \
     --store-bytes or wait for jobs to end"
)]
pub struct StoreFull {
    /// The requested size, with the file system's overhead.
    pub needed_bytes: u64,
    pub quota_bytes: u64,
    /// The space in use.
    pub held_bytes: u64,
    /// The part of `held_bytes` that cannot be evicted.
    pub pinned_bytes: u64,
}

/// Why no space was reserved. The failure does not remove chunks that are already stored.
#[derive(Debug, thiserror::Error)]
pub enum ReserveError {
    /// The reservation would exceed the store's quota.
    #[error(transparent)]
    Full(StoreFull),
    /// The disk is full although the quota allows more, and nothing may be evicted. Trying again
    /// helps once there is space.
    #[error("the disk of {dir} has no room for {bytes} more bytes: free space there")]
    DiskFull {
        id: BlobId,
        /// The additional bytes needed.
        bytes: u64,
        /// The store's directory.
        dir: PathBuf,
    },
    /// An I/O error. Trying again may help.
    #[error("cannot allocate space for {path}{}", file_system_hint(source))]
    Io {
        id: BlobId,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// Why a chunk was not stored. The blob is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// The blob has no such chunk. Trying again cannot help.
    #[error("received chunk {index} of a blob that has only {chunks} (this is a bug in allhands)")]
    OutOfRange { id: BlobId, index: u32, chunks: u32 },
    /// The sender sent wrong bytes. Trying again with other bytes helps.
    #[error("chunk {index} arrived damaged (checksum mismatch)")]
    HashMismatch {
        id: BlobId,
        index: u32,
        /// How many bytes were given.
        bytes: usize,
    },
    /// The blob was removed meanwhile. Trying again helps after it is reserved again.
    #[error("the blob was evicted or deleted while it was being written")]
    Gone { id: BlobId },
    /// No space was reserved for the chunk, and there is none now.
    #[error(transparent)]
    NoSpace(ReserveError),
    /// An I/O error. Trying again may help.
    #[error("cannot write to {path}")]
    Io {
        id: BlobId,
        index: u32,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// Why bytes of a blob cannot be read. Trying again helps once missing chunks are fetched and
/// written.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The position is beyond the blob's end. Trying again cannot help.
    #[error("offset {at} was requested, but the blob has only {bytes} bytes")]
    OutOfRange {
        id: BlobId,
        bytes: u64,
        /// The requested position.
        at: u64,
    },
    /// A needed chunk is not here.
    #[error("chunk {index} of blob {id} is not in the store")]
    Missing {
        id: BlobId,
        /// The first chunk that is missing.
        index: u32,
    },
    /// The disk gave back other bytes than were written, or none. The chunk counts as missing from
    /// now on.
    #[error("chunk {index} of blob {id} is damaged on disk")]
    Damaged {
        id: BlobId,
        index: u32,
        /// Set if the read itself failed.
        #[source]
        source: Option<io::Error>,
    },
    /// The blob was removed meanwhile.
    #[error("blob {id} is no longer in the store")]
    Gone { id: BlobId },
    /// The blob's file cannot be opened.
    #[error("cannot read {path}")]
    Io {
        id: BlobId,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The blob's file cannot be memory-mapped.
    #[error("cannot map blob {id}")]
    Map {
        id: BlobId,
        #[source]
        source: MapError,
    },
}

/// Why bytes were not stored.
#[derive(Debug, thiserror::Error)]
pub enum PutError {
    /// Storing the bytes would exceed the store's quota.
    #[error(transparent)]
    Full(StoreFull),
    /// The disk is full although the quota allows more, and nothing may be evicted. Trying again
    /// helps once there is space.
    #[error("the disk of {dir} is full")]
    DiskFull {
        /// The bytes allocated so far.
        bytes: u64,
        /// The store's directory.
        dir: PathBuf,
    },
    /// The source is a memory-mapped file, which changed while it was being stored. Trying again
    /// helps once nothing writes to the file.
    #[error(
        "a memory-mapped file changed while it was being copied; try again once nothing \
         writes to it"
    )]
    SourceChanged,
    /// There are more bytes than a blob may have. Trying again cannot help.
    #[error("a blob cannot be larger than {max} bytes: put the data in pieces", max = super::put::BLOB_BYTES_MAX)]
    TooLarge,
    /// The source of the bytes failed.
    #[error("cannot read the data to be stored")]
    ReadSource(#[source] io::Error),
    /// An I/O error. Trying again may help.
    #[error("cannot write to {path}{}", file_system_hint(source))]
    Io {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The blob was partly here, and the rest cannot be written. Trying again may help.
    #[error("part of the data is already on disk, but writing the rest failed")]
    WriteRemainder(#[source] WriteError),
    /// The store already has a copy of the blob, but cannot verify it. Trying again may help.
    #[error("the data is already on disk, but that copy cannot be read to verify it")]
    VerifyExisting(#[source] ReadError),
}

/// Why pinning, releasing or removing a blob failed.
#[derive(Debug, thiserror::Error)]
pub enum PinError {
    /// The blob is not in the store. Trying again helps after it is reserved.
    #[error("blob {id} is not in the store")]
    UnknownBlob { id: BlobId },
    /// It is pinned and cannot be removed. Trying again helps after it is released.
    #[error("the blob is still in use")]
    Pinned {
        id: BlobId,
        /// One of its owners.
        owner: super::Owner,
        /// The number of other owners.
        other_owners: usize,
    },
    /// An I/O error. Trying again may help.
    #[error("cannot update {path}, the file that protects a blob from eviction")]
    Io {
        id: BlobId,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// Why a blob is not known to be durable.
#[derive(Debug, thiserror::Error)]
pub enum SyncError {
    /// Chunks are missing or damaged. Trying again helps after they are written.
    #[error("blob {id} is not complete")]
    Incomplete {
        id: BlobId,
        #[source]
        source: ReadError,
    },
    /// The blob's file cannot be opened or read now: too many open files, no memory, or a disk
    /// error. Nothing is lost, and trying again may help.
    #[error("cannot flush {path} to disk")]
    Transient {
        id: BlobId,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The sync failed. It is unknown which data was lost, so the blob was removed. Trying again
    /// helps after it was fetched again.
    #[error("{path} was removed because the disk failed to write it")]
    Lost {
        id: BlobId,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// Advice for a file system that lacks `fallocate`.
fn file_system_hint(error: &io::Error) -> &'static str {
    if error.raw_os_error() == Some(rustix::io::Errno::OPNOTSUPP.raw_os_error()) {
        " (use a file system that can preallocate: ext4, xfs, btrfs or tmpfs)"
    } else {
        ""
    }
}
