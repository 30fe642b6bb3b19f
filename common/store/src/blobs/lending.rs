//! Shares one file between two stores of a machine. A program and the workers beside it each have a
//! store, and a complete blob need not be copied between them.
//!
//! One store lends an open file ([`Blob::lend`]), and the other hard-links it
//! ([`Store::link_lent_file`]). Complete files are never written, and no holes are punched into a
//! file with several links (`body/space.rs`). The file is deleted with its last link, and counts
//! towards each store's quota.

use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use allhands_common::blob::Manifest;
use allhands_os::proc;

use super::body::{BlobBody, ChunkState};
use super::error::{ReadError, ReserveError};
use super::{Blob, Store};

impl Blob {
    /// Returns the blob as a read-only file, for another store of this machine; `None` if it is
    /// incomplete. No chunk is evicted while the file is open.
    ///
    /// # Errors
    /// The blob is gone, or the system refuses.
    pub fn lend(&self) -> Result<Option<OwnedFd>, ReadError> {
        let Some(file) = self.body.open_if_complete()? else { return Ok(None) };
        file.as_fd().try_clone_to_owned().map(Some).map_err(|source| ReadError::Io {
            id: self.id(),
            path: self.body.paths.data.clone(),
            source,
        })
    }
}

impl Store {
    /// Adds a blob that another store of this machine has lent, without copying it. Its chunks are
    /// checked at their first use. Returns `None` if this store already has some of the blob, or
    /// cannot link the file, as on another disk.
    ///
    /// # Errors
    /// There is no room, even after evicting everything possible.
    pub fn link_lent_file(
        &self,
        manifest: &Manifest,
        file: BorrowedFd<'_>,
    ) -> Result<Option<Blob>, ReserveError> {
        self.link_file(manifest, file, ChunkState::Claimed)
    }

    /// Like [`Store::link_lent_file`], but all chunks start in `state`.
    pub(super) fn link_file(
        &self,
        manifest: &Manifest,
        file: BorrowedFd<'_>,
        state: ChunkState,
    ) -> Result<Option<Blob>, ReserveError> {
        let id = manifest.id();
        let body = self.new_body(id, manifest.clone(), vec![state; manifest.chunks().len()]);
        if self.lock_index().get(&id).is_some() {
            return Ok(None);
        }
        // Link first, so that nothing is evicted in vain.
        let number = self.inner.next_incoming_number.fetch_add(1, Ordering::Relaxed);
        let linked = self.inner.layout.incoming_path(number);
        if let Err(error) = self.inner.disk.link(&proc::descriptor_path(file), &linked) {
            tracing::debug!(blob = %id, %error, "cannot hard-link a blob's existing file into this process's data directory");
            return Ok(None);
        }
        let shared = self.install_link(manifest, body, &linked);
        if !matches!(shared, Ok(Some(_))) {
            // If this fails, the next start removes it.
            _ = self.inner.disk.remove(&linked);
        }
        shared
    }

    /// Makes the complete file at `linked` the file of `body`, unless the blob was added meanwhile.
    fn install_link(
        &self,
        manifest: &Manifest,
        body: Arc<BlobBody>,
        linked: &Path,
    ) -> Result<Option<Blob>, ReserveError> {
        let mut index = self.make_room_and_lock(body.disk_bytes()).map_err(ReserveError::Full)?;
        if index.get(&body.id).is_some() {
            return Ok(None);
        }
        let used = index.tick();
        // Files at these paths are leftovers.
        self.remove_files(&body.paths);
        let named = self.inner.disk.rename(linked, &body.paths.data);
        if let Err(error) = named.and_then(|()| self.write_entry(&body.paths, manifest, used, true))
        {
            tracing::debug!(blob = %body.id, %error, "cannot move a hard-linked blob file into place in this process's data directory");
            self.remove_files(&body.paths);
            return Ok(None);
        }
        Ok(Some(self.add_to_index(&mut index, body, used, false)))
    }
}
