//! Read-only copies of the files that a folder has gained since an executor's workspace was copied.
//! Executors link or copy them into their workspaces.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, fchown};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use allhands_common::sorted::SortedMap;
use allhands_os::sync::Mutex;
use allhands_store::folder::FileEntry;
use allhands_store::tree::stamp::User;

use super::Contents;
use crate::blocking::run_blocking;

/// Locked while its file is written.
type Entry = Arc<tokio::sync::Mutex<Weak<MasterCopy>>>;

#[derive(Debug)]
pub(super) struct MasterCopies {
    directory: PathBuf,
    user: Option<User>,
    by_number: Mutex<SortedMap<u32, Entry>>,
    created_count: AtomicU64,
}

/// A file that is removed when no executor shows it any more.
#[derive(Debug)]
pub(super) struct MasterCopy(pub(super) PathBuf);

impl Drop for MasterCopy {
    fn drop(&mut self) {
        _ = fs::remove_file(&self.0);
    }
}

impl MasterCopies {
    pub(super) fn new(directory: PathBuf, user: Option<User>) -> Self {
        Self { directory, user, by_number: Mutex::default(), created_count: AtomicU64::new(0) }
    }

    pub(super) async fn get(
        &self,
        contents: &Arc<Contents>,
        name: &OsStr,
        file: FileEntry,
    ) -> io::Result<Arc<MasterCopy>> {
        let entry = Arc::clone(self.by_number.lock().entry(file.number).or_default());
        let mut entry = entry.lock().await;
        if let Some(master_copy) = entry.upgrade() {
            return Ok(master_copy);
        }
        let path =
            self.directory.join(self.created_count.fetch_add(1, Ordering::Relaxed).to_string());
        let master_copy = Arc::new(MasterCopy(path.clone()));
        let copy = Arc::new(run_blocking(|| File::create_new(path)).await?);
        contents.copy(file, file.size_bytes, &copy).await.map_err(io::Error::other)?;
        let modified = file.modified(name);
        let (user, group) = self.user.unzip();
        run_blocking(move || {
            copy.set_modified(modified)?;
            copy.set_permissions(Permissions::from_mode(if file.is_executable {
                0o555
            } else {
                0o444
            }))?;
            // Only its owner may link to a read-only file.
            fchown(&copy, user, group)
        })
        .await?;
        *entry = Arc::downgrade(&master_copy);
        Ok(master_copy)
    }
}
