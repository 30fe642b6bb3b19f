//! Key-value tables on disk, with one writer and any number of reading processes: LMDB, through
//! `heed`.
//!
//! Transactions are atomic and survive a crash at any point once committed. There is no daemon and
//! no log: a reader sees the file's pages as they were when its transaction began.

use std::io;
use std::path::{Path, PathBuf};

use allhands_os::file_system;
use heed::{Env, EnvOpenOptions, MdbError};
use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};

/// Map sizes to try, largest first. They only reserve addresses: the file grows with its contents.
const MAP_SIZES: [usize; 3] = [1 << 40, 1 << 36, 1 << 32];

/// If the process's address space is limited, the map allows the file to grow by only this fraction
/// of the limit (an eighth). The rest is left to the program.
const ADDRESS_SPACE_DIVISOR: u64 = 8;

/// The maximum number of tables in one directory.
const TABLES_MAX: u32 = 5;
/// The maximum number of concurrent readers across all processes.
const READERS_MAX: u32 = 1024;

/// The error for a shared file system. Processes of different machines do not see each other's
/// locks there, and would corrupt the tables.
const SHARED_FILE_SYSTEM_MESSAGE: &str = "the directory is on a network file system, which other \
     machines may use at the same time: choose a directory on a local disk";

/// The error for a process id collision. LMDB identifies readers by process id, and two containers
/// can have the same one.
const PID_COLLISION_MESSAGE: &str = "the directory is in use by a process with the same pid in another \
     container: give each container a directory of its own (ALLHANDS_CACHE)";

/// Why the tables in a directory cannot be opened.
#[derive(Debug, thiserror::Error)]
#[error("cannot open the database in {directory}")]
pub struct OpenError {
    pub directory: PathBuf,
    #[source]
    pub source: heed::Error,
}

/// Whether the error says that another process holds a lock.
fn is_lock_conflict(error: &io::Error) -> bool {
    let code = Errno::from_io_error(error);
    matches!(code, Some(Errno::AGAIN | Errno::ACCESS))
}

/// The map sizes to try for a file of `file_bytes`, if the process's address space is limited to
/// `limit` bytes.
fn map_sizes(limit: Option<u64>, file_bytes: u64) -> [usize; 3] {
    // LMDB wants whole pages, which have at most 1 MiB.
    let most = limit.map_or(u64::MAX, |limit| {
        (file_bytes + limit / ADDRESS_SPACE_DIVISOR).next_multiple_of(1 << 20)
    });
    MAP_SIZES.map(|size| size.min(most as usize))
}

/// Rewrites an error about the map's size to name `ulimit -v` as the cause, if that limit is set.
pub(super) fn explain_address_limit(error: heed::Error) -> heed::Error {
    let is_of_map = match &error {
        heed::Error::Io(error) => error.kind() == io::ErrorKind::OutOfMemory,
        error => matches!(error, heed::Error::Mdb(MdbError::MapFull | MdbError::MapResized)),
    };
    let Some(limit) = getrlimit(Resource::As).current.filter(|_| is_of_map) else { return error };
    heed::Error::Io(io::Error::other(format!(
        "its file needs more addresses than `ulimit -v {}` leaves it: raise that limit",
        limit >> 10
    )))
}

/// Opens the tables in `directory`, creating it if necessary. It must be on a local disk, because
/// the locks are in shared memory.
///
/// # Errors
/// It cannot be created or mapped, is already open in this process, holds something else, or is on
/// a network file system. Or a process in another container uses it and has the same process id.
#[expect(unsafe_code, reason = "a file's pages are seen through a pointer")]
pub(super) fn open(directory: &Path) -> Result<Env, OpenError> {
    let failed = |source| OpenError { directory: directory.to_owned(), source };
    std::fs::create_dir_all(directory).map_err(|error| failed(heed::Error::Io(error)))?;
    let refusal = |why| failed(heed::Error::Io(io::Error::new(io::ErrorKind::Unsupported, why)));
    if file_system::is_shared(directory) {
        return Err(refusal(SHARED_FILE_SYSTEM_MESSAGE));
    }
    let mut refused = heed::Error::Io(io::ErrorKind::OutOfMemory.into());
    let file_bytes = std::fs::metadata(directory.join("data.mdb")).map_or(0, |file| file.len());
    for map_size in map_sizes(getrlimit(Resource::As).current, file_bytes) {
        let mut options = EnvOpenOptions::new();
        options.map_size(map_size).max_dbs(TABLES_MAX).max_readers(READERS_MAX);
        // SAFETY: the files are written only through LMDB, which never truncates them and changes
        // no page that a reader can see. LMDB's locking is enabled, and none of its unsafe flags is
        // set.
        match unsafe { options.open(directory) } {
            Ok(env) => {
                return match env.read_txn().map(drop) {
                    Err(heed::Error::Io(error)) if is_lock_conflict(&error) => {
                        Err(refusal(PID_COLLISION_MESSAGE))
                    }
                    Ok(()) | Err(_) => Ok(env),
                };
            }
            // The address space may be limited, so try a smaller size.
            Err(heed::Error::Io(error)) if error.kind() == io::ErrorKind::OutOfMemory => {
                refused = heed::Error::Io(error);
            }
            Err(error) => return Err(failed(error)),
        }
    }
    Err(failed(explain_address_limit(refused)))
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::fd::AsFd as _;

    use allhands_common::chain::chain;

    use super::*;

    #[test]
    fn map_leaves_most_of_a_limited_address_space_to_the_program() {
        assert_eq!(map_sizes(None, 1 << 30), MAP_SIZES);
        assert_eq!(map_sizes(Some(8 << 30), 1), [1025 << 20; 3]);
    }

    #[test]
    fn lock_conflict_error_mentions_another_container_if_the_holder_has_the_same_pid() {
        let dir = tempfile::tempdir().unwrap();
        drop(open(dir.path()).unwrap());
        if let Some(closing) = heed::env_closing_event(dir.path().canonicalize().unwrap()) {
            closing.wait();
        }
        // Imitate that process: LMDB locks the byte whose offset is the process id.
        let locks = File::open(dir.path().join("lock.mdb")).unwrap();
        let number = u64::from(std::process::id());
        allhands_store::mapped::mark_as_mapped(locks.as_fd(), &(number..number + 1)).unwrap();
        let error = chain(&open(dir.path()).unwrap_err());
        assert!(error.contains("another container"), "{error}");
        drop(locks);
        open(dir.path()).unwrap();
    }
}
