//! Where tasks keep their temporary files (`TMPDIR`).
//!
//! In an embedded cluster, tasks use the program's own temporary directory. Otherwise each executor
//! has its own directory. Executors that are dedicated to one job share that job's directory
//! instead, which stays until the job and all its executors have ended.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;

use allhands_agent::SpawnParams;
use allhands_common::id::JobId;
use allhands_common::net::spawn::spawn_blocking;
use allhands_common::sorted::SortedMap;
use allhands_store::scratch::Directory;
use rustix::process::geteuid;

use super::{Launch, PoolConfig};

/// The temporary directories of jobs.
#[derive(Debug, Default)]
pub(super) struct JobDirectories(SortedMap<JobId, Arc<Directory>>);

impl JobDirectories {
    /// Returns the directory of `job`, and creates it if needed. Returns `None` in an embedded
    /// cluster.
    pub(super) fn get_or_create(
        &mut self,
        job: JobId,
        SpawnParams { executor, owner, .. }: &SpawnParams,
        config: &PoolConfig,
    ) -> io::Result<Option<Arc<Directory>>> {
        if matches!(config.launch, Launch::Embedded(_)) {
            return Ok(None);
        }
        // A cleaner such as systemd-tmpfiles may have removed the directory.
        if let Some(existing) = self.0.get(&job).filter(|existing| existing.path().exists()) {
            return Ok(Some(Arc::clone(existing)));
        }
        let new = Arc::new(make(format!("j{executor}"), owner, config)?);
        self.0.insert(job, Arc::clone(&new));
        Ok(Some(new))
    }

    /// Releases the directories of jobs that are not in `jobs`.
    pub(super) fn retain(&mut self, jobs: &[JobId]) {
        let ended: Vec<_> = self.0.extract_if(.., |job, _| !jobs.contains(job)).collect();
        if !ended.is_empty() {
            // Removing a large directory takes time.
            spawn_blocking(move || drop(ended));
        }
    }
}

/// Makes the pool's directory and its parent again, if a cleaner of old files has removed them.
fn recreate_pool_directory(directory: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    for path in directory.ancestors().take(2) {
        // Meanwhile another user may have taken the name.
        if ![geteuid().as_raw(), 0].contains(&path.symlink_metadata()?.uid()) {
            return Err(io::Error::other(format!("{} belongs to another user", path.display())));
        }
    }
    Ok(())
}

/// Creates a subdirectory of the pool's directory. It belongs to the Unix user that runs the tasks
/// of `owner`.
pub(super) fn make(name: String, owner: &str, config: &PoolConfig) -> io::Result<Directory> {
    if matches!(config.launch, Launch::Embedded(_)) {
        recreate_pool_directory(&config.directory)?;
    }
    let directory = Directory::create(config.directory.join(name))?;
    if let Launch::Daemon(stored) = &config.launch
        && let Some((user, group)) = stored.users.for_owner(owner)?
    {
        std::os::unix::fs::chown(directory.path(), Some(user), Some(group))?;
    }
    Ok(directory)
}
