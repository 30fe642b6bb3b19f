//! Replaces a file that has a damaged chunk. The old file may be mapped, so it is never
//! overwritten.
//!
//! Copying a large blob takes a while. Meanwhile intact chunks are read from the old file, and
//! queries do not wait.

use std::io;
use std::path::Path;
use std::sync::Arc;

use allhands_os::disk::{Access, DiskFile};
use allhands_os::sync::MutexGuard;

use super::super::blob::matching_ranges;
use super::{BlobBody, BodyState, ChunkState};
use crate::buffer::Buffer;

impl BlobBody {
    /// Copies the intact chunks into a new file, which replaces the old one. The quota does not
    /// count both files, because this is rare and brief.
    pub(super) fn renew_file<'a>(
        &'a self,
        mut state: MutexGuard<'a, BodyState>,
    ) -> io::Result<MutexGuard<'a, BodyState>> {
        let is_busy =
            |chunk: &ChunkState| matches!(chunk, ChunkState::Writing | ChunkState::Freeing);
        while state.renewing || state.chunks.iter().any(is_busy) {
            state = self.wait_for_io(state);
        }
        if state.removed || !state.chunks.contains(&ChunkState::Damaged) {
            return Ok(state);
        }
        state.renewing = true;
        let before = state.chunks.clone();
        drop(state);
        let path = &self.paths.renewed;
        let copied = self.copy_intact_chunks(&before, path);
        let mut state = self.lock();
        state.renewing = false;
        self.io_finished.notify_all();
        let placed = copied.and_then(|(new, whole)| {
            if state.removed {
                return Err(io::ErrorKind::NotFound.into());
            }
            // Some chunks were allocated during the copy.
            let taken = before.iter().zip(state.chunks.iter());
            let taken = taken.map(|(before, now)| {
                *before == ChunkState::Unallocated && *now != ChunkState::Unallocated
            });
            matching_ranges(taken, true)
                .iter()
                .try_for_each(|run| new.allocate(self.byte_range(run)))?;
            self.disk.rename(path, &self.paths.data)?;
            Ok(whole)
        });
        let whole = match placed {
            Ok(whole) => whole,
            Err(error) => {
                _ = self.disk.remove(path);
                return if state.removed { Ok(state) } else { Err(error) };
            }
        };
        for (index, whole) in (0..).zip(whole) {
            let now = match (whole, state.chunks[index as usize]) {
                (true, _) => ChunkState::Proven,
                (false, ChunkState::Unallocated) => ChunkState::Unallocated,
                (false, _) => ChunkState::Absent,
            };
            state.chunks.set(index, now);
        }
        state.generation += 1;
        state.sealed = false;
        Ok(state)
    }

    /// Returns the new file, and which chunks were intact and copied.
    fn copy_intact_chunks(
        &self,
        chunks: &[ChunkState],
        path: &Path,
    ) -> io::Result<(Arc<dyn DiskFile>, Vec<bool>)> {
        let old = self.disk.open(&self.paths.data, Access::Read)?;
        let new = match self.disk.create(path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                self.disk.remove(path)?;
                self.disk.create(path)?
            }
            new => new?,
        };
        new.set_length(self.manifest.bytes())?;
        for run in
            matching_ranges(chunks.iter().map(|chunk| *chunk != ChunkState::Unallocated), true)
        {
            new.allocate(self.byte_range(&run))?;
        }
        let mut bytes = Buffer::from_pool();
        let mut copied = vec![false; chunks.len()];
        for ((index, state), copied) in (0..).zip(chunks).zip(&mut copied) {
            let (Some(range), Some(chunk)) =
                (self.manifest.chunk_byte_range(index), self.chunk_id(index))
            else {
                break;
            };
            *copied = state.is_present()
                && old.read_at(bytes.resize(range.end - range.start), range.start).is_ok()
                && self.checksums.is_chunk_intact(index, &bytes, &chunk);
            if *copied {
                new.write_at(&bytes, range.start)?;
            }
        }
        // The old file may have been durable, so sync the new file before it takes its place.
        new.sync()?;
        Ok((new, copied))
    }
}
