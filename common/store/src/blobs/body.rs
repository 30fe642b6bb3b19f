//! One blob's files, and the [state](ChunkState) of each of its chunks.
//!
//! Only verified chunks are handed out. Such a chunk is never overwritten in that file, because it
//! may be mapped. A complete file is sealed (made read-only). To repair a damaged chunk, the intact
//! chunks are copied into a new file (`body/renewal.rs`).
//!
//! When room is needed, a chunk that is neither in use nor mapped becomes `Unallocated` again
//! (`body/space.rs`).
//!
//! A *claim* is the entry's bit that says a chunk is there. It is set after the chunk was written,
//! and nothing is synced, so some claims are wrong after a crash. A claimed chunk is hashed at its
//! first use. After [`RECHECK_AFTER`], a chunk is checked again by its checksum, because disks
//! corrupt data silently.

use std::io;
use std::ops::Range;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use allhands_common::blob::{BlobId, CHUNK_BYTES, ChunkId, Manifest};
use allhands_os::disk::{Access, Disk, DiskFile, is_resource_shortage};
use allhands_os::sync::{Condvar, Mutex, MutexGuard};

use super::checksums::{Checksums, HashedChunk};
use super::entry;
use super::error::{ReadError, WriteError};
use super::layout::BlobPaths;
use super::verified::VerifiedChunk;
use crate::buffer::Buffer;
use crate::mapped;
use crate::threads;

mod chunks;
mod renewal;
mod space;

pub(super) use chunks::ChunkState;
use chunks::ChunkStates;
pub(super) use space::EvictedChunks;

/// How long a verified chunk is handed out without another check. Rereading a gibibyte takes about
/// 0.2 s of a core.
pub(super) const RECHECK_AFTER: Duration = Duration::from_secs(600);

/// A blob's files and chunk states, shared by the index and all handles.
#[derive(Debug)]
pub(super) struct BlobBody {
    pub(super) id: BlobId,
    pub(super) manifest: Arc<Manifest>,
    pub(super) paths: BlobPaths,
    /// Whether the blob's file was imported from outside the store (`external.rs`). Such a blob has
    /// no metadata file.
    pub(super) is_external: bool,
    disk: Arc<dyn Disk>,
    checksums: Checksums,
    /// Held while writing to the file. The kernel admits one writer at a time, and makes the others
    /// spin.
    write_lock: Mutex<()>,
    state: Mutex<BodyState>,
    /// Wakes waiting threads after a chunk has been written or evicted, or after a damaged file has
    /// been replaced.
    io_finished: Condvar,
    /// Held while allocating space for chunks.
    pub(super) allocation_lock: Mutex<()>,
}

#[derive(Debug)]
struct BodyState {
    chunks: ChunkStates,
    /// Increases when the file is replaced or chunks are evicted. A read that began in an earlier
    /// generation does not count as a verification.
    generation: u64,
    /// The start of the current [`RECHECK_AFTER`] period. `None` if the chunks have no hashes.
    verified_since: Option<Instant>,
    /// The file is being replaced. Meanwhile chunks can be read, but not written or evicted.
    renewing: bool,
    /// The file became complete and was made read-only.
    sealed: bool,
    /// The files were unlinked. Their paths may now belong to another `BlobBody`.
    removed: bool,
    /// Chunks protected from eviction: one range per `InUse`.
    in_use: Vec<Range<u32>>,
}

/// The result of writing a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The chunk was written.
    Written,
    /// The chunk was already in the store, so nothing was written.
    AlreadyPresent,
}

impl BlobBody {
    /// The blob's files must exist.
    pub(super) fn new(
        disk: Arc<dyn Disk>,
        paths: BlobPaths,
        id: BlobId,
        manifest: Manifest,
        chunks: Vec<ChunkState>,
    ) -> Self {
        let chunks = ChunkStates::new(chunks);
        let sealed = chunks.are_all_present();
        let state = Mutex::new(BodyState {
            chunks,
            generation: 0,
            renewing: false,
            verified_since: Some(Instant::now()),
            sealed,
            removed: false,
            in_use: Vec::new(),
        });
        let checksums = Checksums::all_unknown(manifest.chunks().len());
        let manifest = Arc::new(manifest);
        let is_external = false;
        let io_finished = Condvar::new();
        let write_lock = Mutex::new(());
        let allocation_lock = Mutex::new(());
        Self {
            id,
            manifest,
            paths,
            is_external,
            disk,
            checksums,
            write_lock,
            state,
            io_finished,
            allocation_lock,
        }
    }

    /// Marks the blob as external: its file was imported, and it has no metadata file.
    pub(super) fn into_external(self) -> Self {
        Self { is_external: true, ..self }
    }

    /// For each chunk, whether it is on disk.
    pub(super) fn chunk_presence(&self) -> Vec<bool> {
        self.lock().chunks.iter().map(|chunk| chunk.is_present()).collect()
    }

    pub(super) fn is_complete(&self) -> bool {
        self.lock().chunks.are_all_present()
    }

    /// Whether all of these chunks are here.
    pub(super) fn has_chunks(&self, chunks: Range<u32>) -> bool {
        self.all_chunks_match(chunks, ChunkState::is_present)
    }

    /// Whether all of these chunks are here and need no check before they are handed out.
    pub(super) fn has_verified(&self, chunks: Range<u32>) -> bool {
        self.expire_verification(Instant::now());
        self.all_chunks_match(chunks, |chunk| chunk == ChunkState::Proven)
    }

    fn all_chunks_match(&self, chunks: Range<u32>, predicate: impl Fn(ChunkState) -> bool) -> bool {
        let state = self.lock();
        let of = state.chunks.get(chunks.start as usize..chunks.end as usize);
        of.is_some_and(|of| of.iter().all(|chunk| predicate(*chunk)))
    }

    /// Checks `bytes` against the length and hash of chunk `index`.
    pub(super) fn check_chunk(&self, index: u32, bytes: &[u8]) -> Result<(), WriteError> {
        self.check_length_and_hash(index, bytes, || ChunkId::of(bytes))
    }

    /// [`BlobBody::check_chunk`] of a chunk that was hashed before.
    pub(super) fn check_verified(
        &self,
        index: u32,
        verified: &VerifiedChunk,
    ) -> Result<(), WriteError> {
        self.check_length_and_hash(index, verified.bytes(), || verified.id())
    }

    fn check_length_and_hash(
        &self,
        index: u32,
        bytes: &[u8],
        hash: impl FnOnce() -> ChunkId,
    ) -> Result<(), WriteError> {
        let id = self.id;
        let Some(chunk) = self.chunk_id(index) else {
            let chunks = self.manifest.chunks().len() as u32;
            return Err(WriteError::OutOfRange { id, index, chunks });
        };
        match self.has_expected_length(index, bytes) && hash() == chunk {
            true => Ok(()),
            false => Err(WriteError::HashMismatch { id, index, bytes: bytes.len() }),
        }
    }

    /// Whether `bytes` has the length that chunk `index` must have. A matching hash does not prove
    /// this, since the manifest's author may have hashed a chunk of another length.
    pub(super) fn has_expected_length(&self, index: u32, bytes: &[u8]) -> bool {
        let range = self.manifest.chunk_byte_range(index);
        range.is_some_and(|range| range.end - range.start == bytes.len() as u64)
    }

    /// Writes a chunk, unless it is here. Waits while another thread writes or frees it.
    pub(super) fn write_hashed(
        &self,
        index: u32,
        chunk: HashedChunk<'_>,
    ) -> Result<WriteOutcome, WriteError> {
        let id = self.id;
        let io = |source| WriteError::Io { id, index, path: self.paths.data.clone(), source };
        let mut denied = false;
        let mut state = self.lock();
        let file = loop {
            if state.removed {
                return Err(WriteError::Gone { id });
            }
            match state.chunks[index as usize] {
                ChunkState::Proven => return Ok(WriteOutcome::AlreadyPresent),
                ChunkState::Writing | ChunkState::Freeing => state = self.wait_for_io(state),
                ChunkState::Damaged | ChunkState::Unallocated | ChunkState::Absent
                    if state.renewing =>
                {
                    state = self.wait_for_io(state);
                }
                ChunkState::Claimed | ChunkState::Stale => {
                    drop(state);
                    match self.read_chunk(index, &mut Buffer::from_pool()) {
                        Ok(()) => return Ok(WriteOutcome::AlreadyPresent),
                        Err(ReadError::Io { source, .. }) => return Err(io(source)),
                        // The chunk or the blob is gone now.
                        Err(_) => state = self.lock(),
                    }
                }
                ChunkState::Damaged => state = self.renew_file(state).map_err(io)?,
                // If no space was allocated, the write allocates it or fails.
                ChunkState::Unallocated | ChunkState::Absent => match self
                    .disk
                    .open(&self.paths.data, Access::Write)
                {
                    Ok(file) => {
                        state.chunks.set(index, ChunkState::Writing);
                        break file;
                    }
                    // The file was made read-only when it was complete, and then a crash lost some
                    // of the bits that mark its chunks as present.
                    Err(error) if error.kind() == io::ErrorKind::PermissionDenied && !denied => {
                        denied = true;
                        state.chunks.set(index, ChunkState::Damaged);
                    }
                    Err(error) => return Err(io(error)),
                },
            }
        };
        drop(state);
        self.write_chunks(index, &[chunk], &*file).map(|()| WriteOutcome::Written)
    }

    /// Like [`Self::write_hashed`], for two consecutive chunks. Uses a single system call if both
    /// are missing.
    pub(super) fn write_pair(
        &self,
        first: u32,
        pair: [HashedChunk<'_>; 2],
    ) -> Result<(), WriteError> {
        let mut state = self.lock();
        let is_free = |index: u32| {
            matches!(state.chunks[index as usize], ChunkState::Unallocated | ChunkState::Absent)
        };
        let are_free = is_free(first) && is_free(first + 1) && !state.renewing && !state.removed;
        // If the file cannot be opened, `write_hashed` below reports the error.
        let file = are_free.then(|| self.disk.open(&self.paths.data, Access::Write).ok()).flatten();
        if let Some(file) = file {
            for index in first..first + 2 {
                state.chunks.set(index, ChunkState::Writing);
            }
            drop(state);
            return self.write_chunks(first, &pair, &*file);
        }
        drop(state);
        (first..).zip(pair).try_for_each(|(index, chunk)| self.write_hashed(index, chunk).map(drop))
    }

    /// Writes one or two chunks that this thread has marked `Writing`.
    fn write_chunks(
        &self,
        first: u32,
        chunks: &[HashedChunk<'_>],
        file: &dyn DiskFile,
    ) -> Result<(), WriteError> {
        let indices = first..first + chunks.len() as u32;
        for (index, it) in indices.clone().zip(chunks) {
            self.checksums.record(index, it.checksum);
        }
        let offset = u64::from(first) * u64::from(CHUNK_BYTES);
        let turn = self.write_lock.lock();
        let written = match chunks {
            [one, two] => file.write_pair_at([one.bytes, two.bytes], offset),
            chunks => chunks.iter().try_for_each(|one| file.write_at(one.bytes, offset)),
        };
        drop(turn);
        let mut state = self.lock();
        let now = if written.is_ok() { ChunkState::Proven } else { ChunkState::Absent };
        for index in indices.clone() {
            state.chunks.set(index, now);
        }
        self.io_finished.notify_all();
        let id = self.id;
        written.map_err(|source| WriteError::Io {
            id,
            index: first,
            path: self.paths.data.clone(),
            source,
        })?;
        if state.removed {
            return Err(WriteError::Gone { id });
        }
        for index in indices {
            self.write_claim_bits(&state, index);
        }
        if state.chunks.are_all_present() {
            state.sealed = true;
            self.seal(file);
        }
        Ok(())
    }

    /// Reads a chunk into `bytes` if it is here and intact.
    pub(super) fn read_chunk(&self, index: u32, bytes: &mut Buffer) -> Result<(), ReadError> {
        let id = self.id;
        let (Some(range), Some(chunk)) =
            (self.manifest.chunk_byte_range(index), self.chunk_id(index))
        else {
            let at = u64::from(index) * u64::from(CHUNK_BYTES);
            return Err(ReadError::OutOfRange { id, bytes: self.manifest.bytes(), at });
        };
        loop {
            let state = self.lock();
            let seen = (state.chunks[index as usize], state.generation);
            if !seen.0.is_present() {
                return Err(ReadError::Missing { id, index });
            }
            let file = self.open_for_reading(&state)?;
            drop(state);
            let read = match file.read_at(bytes.resize(range.end - range.start), range.start) {
                // A shortage of resources is no sign of damage.
                Err(source) if is_resource_shortage(&source) => return Err(self.read_error(source)),
                read => read,
            };
            let is_intact = read.is_ok() && self.checksums.is_chunk_intact(index, bytes, &chunk);

            let mut state = self.lock();
            let now = (state.chunks[index as usize], state.generation);
            if is_intact {
                if now == seen {
                    state.chunks.set(index, ChunkState::Proven);
                }
                return Ok(());
            }
            if now != seen {
                // The chunk has changed meanwhile: read it again.
                continue;
            }
            let new_state = match seen.0 {
                // This process never handed the chunk to a reader, so the chunk can be overwritten
                // in place.
                ChunkState::Claimed if !state.sealed => ChunkState::Absent,
                _ => ChunkState::Damaged,
            };
            state.chunks.set(index, new_state);
            tracing::warn!(blob = %id, chunk = index, "a chunk is damaged on disk; treating it as missing");
            self.write_claim_bits(&state, index);
            return Err(ReadError::Damaged { id, index, source: read.err() });
        }
    }

    /// Opens the file for reading, if these chunks are all here and intact. Checks those that need
    /// it first. They are protected from eviction while the file is open or mapped.
    pub(super) fn open_verified(&self, chunks: Range<u32>) -> Result<Arc<dyn DiskFile>, ReadError> {
        self.expire_verification(Instant::now());
        loop {
            let state = self.lock();
            let of = |index: &u32| state.chunks[*index as usize];
            if let Some(index) = chunks.clone().find(|index| !of(index).is_present()) {
                return Err(ReadError::Missing { id: self.id, index });
            }
            let unverified: Vec<u32> =
                chunks.clone().filter(|index| of(index).needs_check()).collect();
            if unverified.is_empty() {
                let file = self.open_for_reading(&state)?;
                let marked = mapped::mark_as_mapped(file.as_fd(), &self.byte_range(&chunks));
                return marked.map(|()| file).map_err(|source| self.read_error(source));
            }
            drop(state);
            self.verify_chunks(&unverified)?;
        }
    }

    /// Opens the file for reading if all chunks are here, checked or not. They are protected while
    /// it is open.
    pub(super) fn open_if_complete(&self) -> Result<Option<Arc<dyn DiskFile>>, ReadError> {
        let state = self.lock();
        if !state.chunks.are_all_present() {
            return Ok(None);
        }
        let file = self.open_for_reading(&state)?;
        let marked = mapped::mark_as_mapped(file.as_fd(), &(0..self.manifest.bytes()));
        marked.map(|()| Some(file)).map_err(|source| self.read_error(source))
    }

    /// Verifies each chunk in the range that needs a check. A damaged chunk becomes missing, which
    /// is not an error.
    pub(super) fn scrub(&self, chunks: Range<u32>) -> Result<(), ReadError> {
        self.expire_verification(Instant::now());
        let state = self.lock();
        let unverified: Vec<u32> =
            chunks.filter(|index| state.chunks[*index as usize].needs_check()).collect();
        drop(state);
        let next = AtomicU32::new(0);
        threads::run_in_parallel(unverified.len(), || {
            let mut bytes = Buffer::from_pool();
            while let Some(index) = unverified.get(next.fetch_add(1, Ordering::Relaxed) as usize) {
                match self.read_chunk(*index, &mut bytes) {
                    Ok(()) | Err(ReadError::Missing { .. } | ReadError::Damaged { .. }) => {}
                    Err(error) => return Err(error),
                }
            }
            Ok(())
        })
    }

    /// If [`RECHECK_AFTER`] has passed, marks all verified chunks for another check.
    pub(super) fn expire_verification(&self, now: Instant) {
        let mut state = self.lock();
        if state.verified_since.is_some_and(|since| since + RECHECK_AFTER <= now) {
            state.verified_since = Some(now);
            state.chunks.expire_verification();
        }
    }

    pub(super) fn never_recheck(&self) {
        self.lock().verified_since = None;
    }

    fn verify_chunks(&self, claimed: &[u32]) -> Result<(), ReadError> {
        let next = AtomicU32::new(0);
        threads::run_in_parallel(claimed.len(), || {
            let mut bytes = Buffer::from_pool();
            while let Some(index) = claimed.get(next.fetch_add(1, Ordering::Relaxed) as usize) {
                // Another thread may have checked it meanwhile.
                if self.lock().chunks[*index as usize] != ChunkState::Proven {
                    self.read_chunk(*index, &mut bytes)?;
                }
            }
            Ok(())
        })
    }

    /// Writes the claim (presence) bits of the group of eight chunks that contains `index` to the
    /// entry file. A failure is harmless: at worst the chunk is fetched again after a restart.
    fn write_claim_bits(&self, state: &BodyState, index: u32) {
        if state.removed {
            return;
        }
        let first = index as usize / 8 * 8;
        let eight = state.chunks[first..].iter().take(8);
        let byte = eight.rev().fold(0, |byte, chunk| byte << 1 | u8::from(chunk.is_present()));
        let offset = entry::claim_offset(state.chunks.len(), index);
        if let Err(error) = self.write_to_entry(&[byte], offset) {
            tracing::warn!(blob = %self.id, %error, "cannot record which chunks of a blob are stored");
        }
    }

    /// Notes when the blob was last used.
    pub(super) fn record_use(&self, used: u64) {
        let state = self.lock();
        if !state.removed {
            // A failure only affects the eviction order.
            _ = self.write_to_entry(&used.to_le_bytes(), entry::LAST_USE_OFFSET);
        }
    }

    /// Writes to the blob's entry (metadata) file. Does nothing for an external blob, which has no
    /// such file.
    fn write_to_entry(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        match self.is_external {
            true => Ok(()),
            false => self.disk.open(&self.paths.entry, Access::Write)?.write_at(bytes, offset),
        }
    }

    /// Makes the complete file read-only.
    fn seal(&self, file: &dyn DiskFile) {
        if let Err(error) = file.make_read_only() {
            tracing::warn!(blob = %self.id, %error, "cannot make a complete blob's file read-only");
        }
    }

    /// Syncs the bytes and entry of a complete blob. An error names the file that failed.
    pub(super) fn sync(&self) -> Result<(), (PathBuf, io::Error)> {
        let state = self.lock();
        if state.removed {
            return Err((self.paths.data.clone(), io::ErrorKind::NotFound.into()));
        }
        if self.is_external {
            // The caller of `add_external` is responsible for syncing an external blob.
            return Ok(());
        }
        let open = |path: &Path| {
            self.disk.open(path, Access::Read).map_err(|error| (path.to_owned(), error))
        };
        let bytes = open(&self.paths.data)?;
        let entry = open(&self.paths.entry)?;
        drop(state);
        bytes.sync().map_err(|error| (self.paths.data.clone(), error))?;
        entry.sync().map_err(|error| (self.paths.entry.clone(), error))
    }

    /// Unlinks the files. Returns the open data file: dropping it frees the space, which may be
    /// slow.
    pub(super) fn remove(&self) -> Option<Arc<dyn DiskFile>> {
        let mut state = self.lock();
        state.removed = true;
        let file = self.disk.open(&self.paths.data, Access::Read).ok();
        // Remove the entry file first: a data file without an entry is an orphan, which the next
        // start removes.
        let entry = (!self.is_external).then_some(&self.paths.entry);
        for path in entry.into_iter().chain([&self.paths.data]) {
            if let Err(error) = self.disk.remove(path) {
                tracing::warn!(?path, %error, "cannot remove a blob's file");
            }
        }
        file
    }

    fn open_for_reading(&self, state: &BodyState) -> Result<Arc<dyn DiskFile>, ReadError> {
        if state.removed {
            return Err(ReadError::Gone { id: self.id });
        }
        self.disk.open(&self.paths.data, Access::Read).map_err(|source| self.read_error(source))
    }

    fn read_error(&self, source: io::Error) -> ReadError {
        ReadError::Io { id: self.id, path: self.paths.data.clone(), source }
    }

    fn chunk_id(&self, index: u32) -> Option<ChunkId> {
        self.manifest.chunks().get(index as usize).copied()
    }

    /// Waits until a chunk is written or freed, or the file is renewed.
    fn wait_for_io<'a>(&self, state: MutexGuard<'a, BodyState>) -> MutexGuard<'a, BodyState> {
        self.io_finished.wait(state)
    }

    fn lock(&self) -> MutexGuard<'_, BodyState> {
        self.state.lock()
    }
}
