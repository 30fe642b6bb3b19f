//! Stores whole arrays and streams. Hashing and writing are CPU-bound, so several threads do both,
//! chunk by chunk.
//!
//! Bytes in memory are hashed first, because the store often has them already. A stream cannot be
//! read twice, so it is written to a temporary file while it is hashed, and renamed at the end.
//! Each thread holds two chunks at a time, so a put takes two mebibytes of memory per thread,
//! whatever the stream's size.

use std::io::{self, Read};
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Instant;

use allhands_common::blob::{BlobId, CHUNK_BYTES, CHUNKS_MAX, ChunkId, Manifest};
use allhands_os::disk::{DiskFile, is_full};
use allhands_os::sync::{Mutex, MutexGuard};

use super::body::ChunkState;
use super::checksums::{Checksum, HashedChunk};
use super::error::{PutError, ReserveError, WriteError};
use super::index::disk_bytes;
use super::{Blob, Store};
use crate::buffer::Buffer;
use crate::threads;

const CHUNK_BYTES_U64: u64 = CHUNK_BYTES as u64;
/// The size of the largest blob.
pub(super) const BLOB_BYTES_MAX: u64 = CHUNKS_MAX as u64 * CHUNK_BYTES_U64;
/// Most space that is allocated ahead for a stream of unknown length.
const PREALLOCATE_BYTES_MAX: u64 = 256 << 20;

impl Store {
    /// Stores all of `source`, and returns a handle. Not durable until [`Store::make_durable`].
    ///
    /// # Errors
    /// There is no room, the source fails, or the disk fails. Nothing is left behind then.
    pub fn put(&self, source: impl Read + Send) -> Result<Blob, PutError> {
        self.put_with_threads(usize::MAX, source)
    }

    /// As [`Store::put`], for a slow source: uses only the calling thread.
    ///
    /// # Errors
    /// As [`Store::put`].
    pub fn put_single_threaded(&self, source: impl Read + Send) -> Result<Blob, PutError> {
        self.put_with_threads(1, source)
    }

    fn put_with_threads(&self, threads: usize, source: impl Read + Send) -> Result<Blob, PutError> {
        let incoming = IncomingFile::new(self)?;
        let cursor = Mutex::new(StreamCursor { source, next_chunk: 0, ended: false });
        let hashed = Mutex::new(Vec::new());
        threads::run_in_parallel(threads, || {
            let mut pair = [Buffer::from_pool(), Buffer::from_pool()];
            while let Some(first) = read_next_pair(&cursor, &incoming, &mut pair)? {
                let offset = u64::from(first) * CHUNK_BYTES_U64;
                let written = incoming.file.write_pair_at([&pair[0], &pair[1]], offset);
                written.map_err(|source| {
                    // The other threads need not go on to the end.
                    cursor.lock().ended = true;
                    incoming.io_error(source)
                })?;
                let chunks = (first..).zip(&pair).filter(|(_, chunk)| !chunk.is_empty());
                let ids: Vec<_> = chunks.map(|(at, chunk)| (at, ChunkId::of(chunk))).collect();
                hashed.lock().extend(ids);
            }
            Ok(())
        })?;
        let mut hashed = hashed.into_inner();
        hashed.sort_unstable_by_key(|(index, _)| *index);
        incoming.finish(hashed.into_iter().map(|(_, id)| id).collect())
    }

    /// As [`Store::put`], for bytes in memory. They are hashed first, and chunks that are already
    /// here are not written.
    ///
    /// # Errors
    /// There is no room, the disk fails, or the bytes map a file that is being written. A partial
    /// blob may be left behind.
    pub fn put_bytes(&self, bytes: &[u8]) -> Result<Blob, PutError> {
        // Compute each checksum before the hash. If the bytes change in between, copying the chunk
        // detects it.
        let (manifest, checksums) = hash_chunks(bytes, Checksum::of)?;
        self.put_hashed(bytes, &manifest, &checksums)
    }

    fn put_hashed(
        &self,
        bytes: &[u8],
        manifest: &Manifest,
        checksums: &[Checksum],
    ) -> Result<Blob, PutError> {
        self.remove_external_if_corrupt(&manifest.id());
        let blob = self.reserve(manifest).map_err(to_put_error)?;
        let _in_use = blob.reserve(0..manifest.bytes()).map_err(to_put_error)?;
        let next = AtomicU32::new(0);
        let chunks = manifest.chunks().len() as u32;
        threads::run_in_parallel(chunks.div_ceil(2) as usize, || {
            let [mut one, mut two] = [Buffer::from_pool(), Buffer::from_pool()];
            loop {
                let first = next.fetch_add(2, Ordering::Relaxed);
                if blob.body.has_verified(first..chunks.min(first + 2)) {
                    continue;
                }
                let copied = |index, copy| copy_chunk(bytes, index, checksums, copy);
                let pair = (copied(first, &mut one)?, copied(first + 1, &mut two)?);
                let written = match pair {
                    (Some(one), Some(two)) => blob.body.write_pair(first, [one, two]),
                    (Some(one), None) => blob.body.write_hashed(first, one).map(drop),
                    (None, _) => return Ok(()),
                };
                written.map_err(PutError::WriteRemainder)?;
            }
        })?;
        Ok(blob)
    }

    /// Like [`Store::put_bytes`], for a `file` that is no longer written, where `map` is a memory
    /// map of the whole file. If the file is on the store's disk, it is hard-linked instead of
    /// copied.
    ///
    /// # Errors
    /// As [`Store::put_bytes`].
    pub fn put_file(&self, file: BorrowedFd<'_>, map: &[u8]) -> Result<Blob, PutError> {
        let (manifest, _) = hash_chunks(map, |_| ())?;
        match self.link_file(&manifest, file, ChunkState::Proven) {
            Ok(Some(blob)) => Ok(blob),
            // The blob is here already, or has to wait for room.
            Ok(None) | Err(_) => {
                let checksums: Vec<_> =
                    map.chunks(CHUNK_BYTES_U64 as usize).map(Checksum::of).collect();
                self.put_hashed(map, &manifest, &checksums)
            }
        }
    }

    /// Like [`Store::put_file`], but the blob gets a serial number in place of a hash. So it can be
    /// mapped, but not verified, sent or saved. Returns `None` if `file` is on another disk, or
    /// there is no room.
    pub fn put_unhashed(&self, file: BorrowedFd<'_>, bytes: u64) -> Option<Blob> {
        let number = |_| {
            let number =
                self.inner.next_incoming_number.fetch_add(1, Ordering::Relaxed).to_le_bytes();
            let mut id = ChunkId([0; 32]);
            id.0[..number.len()].copy_from_slice(&number);
            id
        };
        let manifest =
            Manifest::new(bytes, (0..bytes.div_ceil(CHUNK_BYTES_U64)).map(number).collect());
        let blob = self.link_file(&manifest.ok()?, file, ChunkState::Proven).ok()??;
        blob.body.never_recheck();
        Some(blob)
    }

    /// The store's directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.inner.layout.root
    }
}

fn to_put_error(error: ReserveError) -> PutError {
    match error {
        ReserveError::Full(full) => PutError::Full(full),
        ReserveError::DiskFull { dir, .. } => PutError::DiskFull { bytes: 0, dir },
        ReserveError::Io { path, source, .. } => PutError::Io { path, source },
    }
}

/// Computes the manifest of `bytes`. Also calls `before_hash` on each chunk before hashing it, and
/// returns those results.
pub(super) fn hash_chunks<T: Clone + Send>(
    bytes: &[u8],
    before_hash: fn(&[u8]) -> T,
) -> Result<(Manifest, Vec<T>), PutError> {
    let chunks = Manifest::chunk_count(bytes.len() as u64).or(Err(PutError::TooLarge))? as usize;
    let unknown = vec![(ChunkId([0; 32]), before_hash(&[])); chunks];
    let next = AtomicU32::new(0);
    let hashed = Mutex::new(unknown);
    threads::run_in_parallel(chunks, || {
        while let Some((index, chunk)) = next_chunk(bytes, &next) {
            let made = before_hash(chunk);
            let hashes = (ChunkId::of(chunk), made);
            hashed.lock()[index as usize] = hashes;
        }
        Ok(())
    })?;
    let hashed = hashed.into_inner();
    let (ids, made) = hashed.into_iter().unzip();
    let manifest = Manifest::new(bytes.len() as u64, ids).map_err(|_| PutError::TooLarge)?;
    Ok((manifest, made))
}

/// Copies chunk `index` of `bytes`, if there is one. Checks that the copy is what was hashed, since
/// another process may share the memory.
fn copy_chunk<'c>(
    bytes: &[u8],
    index: u32,
    checksums: &[Checksum],
    copy: &'c mut Buffer,
) -> Result<Option<HashedChunk<'c>>, PutError> {
    let Some(chunk) = chunk_at(bytes, index) else { return Ok(None) };
    copy.resize(chunk.len() as u64).copy_from_slice(chunk);
    let copy = HashedChunk::of(copy);
    match checksums.get(index as usize) == Some(&copy.checksum) {
        true => Ok(Some(copy)),
        false => Err(PutError::SourceChanged),
    }
}

/// Claims the next chunk for this thread.
fn next_chunk<'b>(bytes: &'b [u8], next: &AtomicU32) -> Option<(u32, &'b [u8])> {
    let index = next.fetch_add(1, Ordering::Relaxed);
    chunk_at(bytes, index).map(|chunk| (index, chunk))
}

fn chunk_at(bytes: &[u8], index: u32) -> Option<&[u8]> {
    let rest = bytes.get(index as usize * CHUNK_BYTES as usize..)?;
    let chunk = &rest[..rest.len().min(CHUNK_BYTES as usize)];
    (!chunk.is_empty()).then_some(chunk)
}

/// A stream, and the index of its next chunk.
struct StreamCursor<R> {
    source: R,
    next_chunk: u32,
    ended: bool,
}

/// Reads the next two chunks and allocates their space, one thread at a time. The second may be
/// empty. Returns the first one's index, or `None` at the end.
fn read_next_pair(
    cursor: &Mutex<StreamCursor<impl Read>>,
    incoming: &IncomingFile<'_>,
    [one, two]: &mut [Buffer; 2],
) -> Result<Option<u32>, PutError> {
    let mut cursor = cursor.lock();
    if cursor.ended {
        return Ok(None);
    }
    // Mark the stream as ended, so that the other threads stop if this function fails. The flag is
    // corrected below on success.
    cursor.ended = true;
    one.fill(&mut cursor.source).map_err(PutError::ReadSource)?;
    two.resize(0);
    if one.len() == CHUNK_BYTES as usize {
        two.fill(&mut cursor.source).map_err(PutError::ReadSource)?;
    }
    if one.is_empty() {
        return Ok(None);
    }
    let first = cursor.next_chunk;
    let end = u64::from(first) * CHUNK_BYTES_U64 + (one.len() + two.len()) as u64;
    if end > BLOB_BYTES_MAX {
        return Err(PutError::TooLarge);
    }
    incoming.ensure_allocated(end)?;
    cursor.next_chunk += 2;
    cursor.ended = two.len() < CHUNK_BYTES as usize;
    Ok(Some(first))
}

/// The temporary file of a stream. Removed on drop, unless it has become a blob.
struct IncomingFile<'s> {
    store: &'s Store,
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    space: Mutex<IncomingSpace>,
}

#[derive(Default)]
struct IncomingSpace {
    /// The file's length.
    allocated_bytes: u64,
    /// The part of the file that holds data of the stream.
    used_bytes: u64,
    /// The bytes counted towards the quota.
    charged_bytes: u64,
    is_published: bool,
}

impl<'s> IncomingFile<'s> {
    fn new(store: &'s Store) -> Result<Self, PutError> {
        let number = store.inner.next_incoming_number.fetch_add(1, Ordering::Relaxed);
        let path = store.inner.layout.incoming_path(number);
        match store.inner.disk.create(&path) {
            Ok(file) => Ok(Self { store, path, file, space: Mutex::default() }),
            Err(source) => Err(PutError::Io { path, source }),
        }
    }

    /// Allocates disk space for the first `bytes` bytes of the file, and preallocates more if there
    /// is room.
    fn ensure_allocated(&self, bytes: u64) -> Result<(), PutError> {
        let mut space = self.lock();
        space.used_bytes = bytes;
        if bytes <= space.allocated_bytes {
            return Ok(());
        }
        let ahead = space.allocated_bytes
            + space.allocated_bytes.clamp(CHUNK_BYTES_U64, PREALLOCATE_BYTES_MAX);
        match self.grow(&mut space, ahead.max(bytes), false) {
            Err(PutError::Full(_) | PutError::DiskFull { .. }) => {
                self.grow(&mut space, bytes, true)
            }
            grown => grown,
        }
    }

    /// Extends the file to `bytes`. With `waits`, waits for room that others are using.
    fn grow(&self, space: &mut IncomingSpace, bytes: u64, waits: bool) -> Result<(), PutError> {
        let more = disk_bytes(bytes).saturating_sub(space.charged_bytes);
        let charge = || {
            let index = self.store.make_room_and_lock(more).map_err(ReserveError::Full);
            index.map(|mut index| index.charge_quota(more))
        };
        let room = if waits { self.store.retry_while_full(more, charge) } else { charge() };
        room.map_err(to_put_error)?;
        let start = Instant::now();
        while let Err(source) = self.file.allocate(space.allocated_bytes..bytes) {
            // Undo a partial allocation.
            _ = self.file.set_length(space.allocated_bytes);
            let is_full = is_full(&source);
            // Other programs have filled the disk, so evict blobs although the store is within its
            // quota.
            if is_full && self.store.evict_one() {
                continue;
            }
            if is_full && waits && self.store.wait_for_disk_space(start) {
                continue;
            }
            self.store.lock_index().refund_quota(more);
            let dir = self.store.inner.layout.root.clone();
            return Err(match is_full {
                true => PutError::DiskFull { bytes: space.allocated_bytes, dir },
                false => self.io_error(source),
            });
        }
        space.charged_bytes += more;
        space.allocated_bytes = bytes;
        Ok(())
    }

    /// Turns the file into a blob. If the blob exists already, completes it from the file.
    fn finish(self, chunks: Vec<ChunkId>) -> Result<Blob, PutError> {
        let bytes = self.lock().used_bytes;
        let manifest = Manifest::new(bytes, chunks).map_err(|_| PutError::TooLarge)?;
        let id = manifest.id();
        self.store.remove_external_if_corrupt(&id);
        let existing = self.store.get(&id);
        if let Some(blob) = existing {
            return self.complete_existing(blob);
        }
        // Cut off the preallocated space that the stream did not need.
        if self.file.length().map_err(|source| self.io_error(source))? > bytes {
            self.file.set_length(bytes).map_err(|source| self.io_error(source))?;
        }
        self.file.make_read_only().map_err(|source| self.io_error(source))?;
        match self.publish(id, manifest)? {
            (blob, true) => Ok(blob),
            (blob, false) => self.complete_existing(blob),
        }
    }

    /// Renames the file to its blob's path. Returns the blob, and false if another thread added it
    /// first.
    fn publish(&self, id: BlobId, manifest: Manifest) -> Result<(Blob, bool), PutError> {
        let store = self.store;
        let mut index = store.lock_index();
        if let Some(body) = index.acquire_handle(&id, false) {
            let used = index.touch(&id);
            drop(index);
            return Ok((store.new_handle(body, used, false), false));
        }
        let paths = store.inner.layout.blob_paths(&id);
        let used = index.tick();
        let named = store.inner.disk.rename(&self.path, &paths.data);
        named
            .and_then(|()| store.write_entry(&paths, &manifest, used, true))
            .inspect_err(|_| store.remove_files(&paths))
            .map_err(|source| self.io_error(source))?;
        let mut space = self.lock();
        space.is_published = true;
        index.refund_quota(std::mem::take(&mut space.charged_bytes));
        let proven = vec![ChunkState::Proven; manifest.chunks().len()];
        Ok((
            store.add_to_index(&mut index, store.new_body(id, manifest, proven), used, false),
            true,
        ))
    }

    /// Writes the missing or damaged chunks of an existing blob from this file.
    fn complete_existing(&self, blob: Blob) -> Result<Blob, PutError> {
        let all = 0..blob.manifest().bytes();
        let _in_use = blob.reserve(all.clone()).map_err(to_put_error)?;
        blob.body.scrub(blob.manifest().chunks_covering(all)).map_err(PutError::VerifyExisting)?;
        let mut bytes = Buffer::from_pool();
        for index in blob.missing_chunks().into_iter().flatten() {
            let Range { start, end } = blob.manifest().chunk_byte_range(index).unwrap_or_default();
            let read = self.file.read_at(bytes.resize(end - start), start);
            read.map_err(|source| self.io_error(source))?;
            blob.write_chunk(index, &bytes).map_err(|error| match error {
                WriteError::NoSpace(error) => to_put_error(error),
                error => PutError::WriteRemainder(error),
            })?;
        }
        Ok(blob)
    }

    fn io_error(&self, source: io::Error) -> PutError {
        PutError::Io { path: self.path.clone(), source }
    }

    fn lock(&self) -> MutexGuard<'_, IncomingSpace> {
        self.space.lock()
    }
}

impl Drop for IncomingFile<'_> {
    fn drop(&mut self) {
        let mut index = self.store.lock_index();
        let space = self.lock();
        index.refund_quota(space.charged_bytes);
        if !space.is_published
            && let Err(error) = self.store.inner.disk.remove(&self.path)
        {
            tracing::warn!(path = ?self.path, %error, "cannot remove a partly written blob");
        }
    }
}
