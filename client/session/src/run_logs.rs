//! Where named runs record what they write.

use std::path::PathBuf;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};

use allhands_common::net::host_port::run_logs_directory;
use allhands_store::scratch::Directory;

static ARE_TEMPORARY: AtomicBool = AtomicBool::new(false);

/// Lets the records end with this process, as the caches of its tests do.
pub fn make_temporary() {
    ARE_TEMPORARY.store(true, Ordering::Relaxed);
}

pub(crate) fn directory() -> PathBuf {
    // This is never dropped, so its remover removes it.
    static TEMPORARY: LazyLock<Option<Directory>> = LazyLock::new(|| Directory::temporary().ok());

    if ARE_TEMPORARY.load(Ordering::Relaxed)
        && let Some(temporary) = &*TEMPORARY
    {
        return temporary.path().to_owned();
    }
    run_logs_directory()
}
