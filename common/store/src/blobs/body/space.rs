//! A blob's disk space, which is allocated only for wanted chunks.
//!
//! The file has its full length from the start, with holes for the other chunks. So a slice of an
//! array takes only its own size.

use std::io;
use std::ops::Range;
use std::os::fd::AsFd as _;
use std::sync::Arc;

use allhands_os::disk::{Access, DiskFile};

use rustix::fs::fstat;

use super::super::blob::matching_ranges;
use super::super::entry::entry_bytes;
use super::super::index::round_to_blocks;
use super::{BlobBody, BodyState, ChunkState};
use crate::mapped;

/// Evicted chunks whose space is not yet freed.
#[derive(Debug)]
pub(in super::super) struct EvictedChunks {
    file: Arc<dyn DiskFile>,
    chunks: Vec<Range<u32>>,
}

impl BlobBody {
    /// The blob's disk usage, including its metadata file. It is 0 for an external blob, whose file
    /// was imported and does not count towards the quota.
    pub(in super::super) fn disk_bytes(&self) -> u64 {
        if self.is_external {
            return 0;
        }
        let state = self.lock();
        let taken = matching_ranges(
            state.chunks.iter().map(|chunk| *chunk != ChunkState::Unallocated),
            true,
        );
        drop(state);
        round_to_blocks(entry_bytes(self.manifest.bytes())) + self.disk_bytes_of(&taken)
    }

    /// The disk usage of these chunks, in bytes rounded up to whole blocks.
    pub(in super::super) fn disk_bytes_of(&self, runs: &[Range<u32>]) -> u64 {
        let bytes = runs.iter().map(|run| self.byte_range(run));
        bytes.map(|bytes| round_to_blocks(bytes.end - bytes.start)).sum()
    }

    pub(super) fn byte_range(&self, run: &Range<u32>) -> Range<u64> {
        let of = |index: u32| self.manifest.chunk_byte_range(index);
        match (of(run.start), run.end.checked_sub(1).and_then(of)) {
            (Some(first), Some(last)) => first.start..last.end,
            _ => 0..0,
        }
    }

    /// Returns the chunks in the range that have no space allocated. Called for each chunk that is
    /// written. Waits for chunks that are being freed.
    pub(in super::super) fn unallocated_chunks(&self, chunks: Range<u32>) -> Vec<Range<u32>> {
        let at = chunks.start as usize..chunks.end as usize;
        let mut state = self.lock();
        while state.chunks.get(at.clone()).unwrap_or_default().contains(&ChunkState::Freeing) {
            state = self.wait_for_io(state);
        }
        let of = state.chunks.get(at).unwrap_or_default();
        let mut unallocated =
            matching_ranges(of.iter().map(|chunk| *chunk == ChunkState::Unallocated), true);
        drop(state);
        for run in &mut unallocated {
            *run = chunks.start + run.start..chunks.start + run.end;
        }
        unallocated
    }

    /// Allocates space for chunks that have none. The caller holds `allocation_lock`.
    pub(in super::super) fn allocate_space(&self, unallocated: &[Range<u32>]) -> io::Result<()> {
        let state = self.lock();
        if state.removed {
            // The path may belong to another `BlobBody` now.
            return Ok(());
        }
        let file = self.disk.open(&self.paths.data, Access::Write);
        drop(state);
        match file {
            Ok(file) => {
                let mut bytes = unallocated.iter().map(|run| self.byte_range(run));
                let taken = bytes.try_for_each(|bytes| file.allocate(bytes));
                taken.inspect_err(|_| self.free_in_file(&*file, unallocated))?;
            }
            // The file was made read-only when it was complete, and then a crash lost the record of
            // some chunks. These chunks will go into a new file, which gets its own space.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
            Err(error) => return Err(error),
        }
        let mut state = self.lock();
        for index in unallocated.iter().cloned().flatten() {
            if state.chunks[index as usize] == ChunkState::Unallocated {
                state.chunks.set(index, ChunkState::Absent);
            }
        }
        Ok(())
    }

    /// Protects these chunks and their space from eviction.
    pub(in super::super) fn begin_use(&self, chunks: Range<u32>) {
        self.lock().in_use.push(chunks);
    }

    /// Undoes one [`Self::begin_use`].
    pub(in super::super) fn end_use(&self, chunks: &Range<u32>) {
        let mut state = self.lock();
        if let Some(at) = state.in_use.iter().position(|used| used == chunks) {
            state.in_use.swap_remove(at);
        }
    }

    /// Whether some process may have a part of the blob mapped. False if the file cannot be opened.
    pub(in super::super) fn is_mapped(&self) -> bool {
        let state = self.lock();
        self.open_for_reading(&state).is_ok_and(|file| {
            mapped::marked_ranges(file.as_fd(), 0..self.manifest.bytes())
                .is_ok_and(|all| !all.is_empty())
        })
    }

    /// The space that evicting the idle chunks would free.
    pub(in super::super) fn idle_bytes(&self) -> u64 {
        self.idle_chunks(&self.lock()).map_or(0, |idle| self.disk_bytes_of(&idle))
    }

    /// The chunks that occupy disk space, whether written or not, and are neither in use nor
    /// mapped.
    fn idle_chunks(&self, state: &BodyState) -> io::Result<Vec<Range<u32>>> {
        if self.is_external || state.removed || state.renewing {
            return Ok(Vec::new());
        }
        let takes = |chunk: &ChunkState| {
            !matches!(chunk, ChunkState::Unallocated | ChunkState::Writing | ChunkState::Freeing)
        };
        let mut idle: Vec<bool> = state.chunks.iter().map(takes).collect();
        let file = self.disk.open(&self.paths.data, Access::Read)?;
        if fstat(file.as_fd())?.st_nlink > 1 {
            // The file is shared through a hard link (`external.rs`, `lending.rs`).
            return Ok(Vec::new());
        }
        let mapped = mapped::marked_ranges(file.as_fd(), 0..self.manifest.bytes())?;
        let mapped = mapped.into_iter().map(|bytes| self.manifest.chunks_covering(bytes));
        for used in mapped.chain(state.in_use.iter().cloned()) {
            if let Some(used) = idle.get_mut(used.start as usize..used.end as usize) {
                used.fill(false);
            }
        }
        Ok(matching_ranges(idle, true))
    }

    /// Evicts the idle chunks; [`Self::free_evicted`] then frees their space. Returns `None` if
    /// there are none.
    pub(in super::super) fn evict_idle(&self) -> io::Result<Option<EvictedChunks>> {
        let mut state = self.lock();
        let chunks = self.idle_chunks(&state)?;
        if chunks.is_empty() {
            return Ok(None);
        }
        if state.sealed {
            self.disk.open(&self.paths.data, Access::Read)?.make_writable()?;
            state.sealed = false;
        }
        let file = self.disk.open(&self.paths.data, Access::Write)?;
        // Makes concurrent readers of these chunks check again.
        state.generation += 1;
        for index in chunks.iter().cloned().flatten() {
            state.chunks.set(index, ChunkState::Freeing);
        }
        for run in &chunks {
            for index in (run.start / 8 * 8..run.end).step_by(8) {
                self.write_claim_bits(&state, index);
            }
        }
        Ok(Some(EvictedChunks { file, chunks }))
    }

    /// Frees the space of evicted chunks, which may be slow. Returns the bytes freed.
    pub(in super::super) fn free_evicted(
        &self,
        EvictedChunks { file, chunks }: EvictedChunks,
    ) -> u64 {
        let mut free_bytes = 0;
        for run in chunks {
            let freed = file.punch_hole(self.byte_range(&run)).inspect_err(|error| {
                tracing::warn!(blob = %self.id, %error, "cannot free the disk space of evicted chunks");
            });
            let now = if freed.is_ok() { ChunkState::Unallocated } else { ChunkState::Absent };
            if freed.is_ok() {
                free_bytes += self.disk_bytes_of(std::slice::from_ref(&run));
            }
            let mut state = self.lock();
            for index in run {
                state.chunks.set(index, now);
            }
        }
        self.io_finished.notify_all();
        free_bytes
    }

    /// Frees space that a crash has left allocated for chunks that are not here.
    pub(in super::super) fn free_leftover_space(&self, unallocated: &[Range<u32>]) {
        match self.disk.open(&self.paths.data, Access::Write) {
            Ok(file) => self.free_in_file(&*file, unallocated),
            Err(error) => self.warn_cannot_free(&error),
        }
    }

    /// Like [`Self::free_leftover_space`], but takes the open file, because its path may belong to
    /// another `BlobBody` by now.
    fn free_in_file(&self, file: &dyn DiskFile, unallocated: &[Range<u32>]) {
        let free = || {
            // The file is shared through a hard link. The other store may have these chunks, and
            // have them mapped.
            if fstat(file.as_fd())?.st_nlink > 1 {
                return Ok(());
            }
            unallocated.iter().try_for_each(|run| file.punch_hole(self.byte_range(run)))
        };
        if let Err(error) = free() {
            self.warn_cannot_free(&error);
        }
    }

    fn warn_cannot_free(&self, error: &io::Error) {
        tracing::warn!(blob = %self.id, %error, "cannot free the disk space reserved for missing chunks");
    }
}
