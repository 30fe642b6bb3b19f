//! Decides how an executor gets the files that its program has named: in place, mounted or copied.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use allhands_agent::SpawnParams;
use allhands_common::id::JobId;
use allhands_common::sorted::SortedMap;
use allhands_common::wire::measurement::PathMode;
use allhands_store::folder::{Entry, FolderId, split_tree_id, tree_id};
use allhands_store::tree::stamp::{self, User};
use tokio::sync::Mutex;

use super::download::Download;
use super::{ProgramDirectory, TreeError, Trees};
use crate::blocking::run_blocking;
use crate::directories;
use crate::folder::mount::Mounter;
use crate::folder::{Folder, FolderAccess, Requester, Way};

/// The folders that executors use now.
#[derive(Debug)]
pub(crate) struct Folders {
    directory: PathBuf,
    mounter: Option<Mounter>,
    open: Mutex<SortedMap<(JobId, FolderId), Weak<Folder>>>,
    opened_count: AtomicU64,
}

impl Folders {
    pub(crate) fn new(directory: PathBuf, mounter: Option<Mounter>) -> Self {
        Self { directory, mounter, open: Mutex::default(), opened_count: AtomicU64::new(0) }
    }

    async fn get(&self, requester: Requester, user: Option<User>) -> io::Result<Arc<Folder>> {
        let key = (requester.job, requester.folder);
        let mut open = self.open.lock().await;
        open.retain(|_, folder| folder.strong_count() > 0);
        if let Some(folder) = open.get(&key).and_then(Weak::upgrade) {
            return Ok(folder);
        }
        let path =
            self.directory.join(format!("f{}", self.opened_count.fetch_add(1, Ordering::Relaxed)));
        let create = move || {
            let directory = directories::create(path)?;
            directories::admit(directory.path(), user).map(|()| directory)
        };
        let folder = Arc::new(Folder::new(requester, run_blocking(create).await?, user));
        open.insert(key, Arc::downgrade(&folder));
        Ok(folder)
    }
}

impl Trees {
    /// Returns `None` if the executor serves only one version of the files, or sees the program's
    /// own.
    pub(super) async fn open_folder(
        &self,
        spawn: &SpawnParams,
        directory: Option<&ProgramDirectory>,
        stamp: &str,
    ) -> Result<Option<FolderAccess>, TreeError> {
        let surroundings = &spawn.options.surroundings;
        let Some(directory) = directory.filter(|_| surroundings.has_versioned_files()) else {
            return Ok(None);
        };
        let user = self.users.for_owner(&spawn.owner)?;
        let (id, version) = split_tree_id(stamp::tree_id(stamp).unwrap_or_default());
        let stamp = stamp.to_owned();
        if run_blocking(move || stamp::is_tree_shared(&stamp, user)).await {
            return Ok(None);
        }
        let requester = Requester {
            fetcher: self.fetcher.clone(),
            responses: self.responses.clone(),
            job: spawn.first_job,
            folder: id,
        };
        let folder = self.folders.get(requester, user).await?;
        folder.contents.fetch_history(version).await.map_err(TreeError::SendFailed)?;
        let access = |way| Ok(Some(FolderAccess { folder: Arc::clone(&folder), version, way }));
        // A folder that has changed is likely to change again, and this machine's copy will not.
        let may_be_equal = version == 0
            && !surroundings.has_outputs()
            && !folder.has_diverged.load(Ordering::Relaxed);
        let probed = Arc::clone(&folder);
        if may_be_equal && run_blocking(move || probed.may_exist_here(version)).await {
            let listing =
                Download::new(self, spawn, tree_id(id, version)).fetch_listing(None).await?;
            if self.has_identical_files(&listing.into(), user).await {
                return access(Way::InPlace);
            }
        }
        // Outputs alone are written faster to a plain directory.
        let is_input = |(_, entry): &(_, Entry)| {
            matches!(entry, Entry::File(_) | Entry::Directory { is_whole: true, .. })
        };
        let has_inputs =
            !surroundings.files.shared.is_empty() || folder.outline(version).iter().any(is_input);
        let mounter = self.folders.mounter.as_ref();
        if let Some(mounter) =
            mounter.filter(|_| has_inputs && directory.path_mode == PathMode::Same)
        {
            match folder.mount(mounter).await {
                Ok(mount) => return access(Way::Mounted(mount)),
                Err(error) => {
                    tracing::warn!(%error, "cannot mount a program's files; copying them")
                }
            }
        }
        access(Way::Copied)
    }
}
