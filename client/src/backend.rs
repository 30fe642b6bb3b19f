//! The seam between the API and what runs its calls. A build has one of two back ends:
//!
//! * `cluster`, on Linux: a session with a cluster, and executors, which are other processes.
//! * `threads`, on other systems and with `--cfg allhands_threads`: a pool of the program's
//!   threads.
//!
//! Both have the same modules, with the same items. Those of `cluster` say what each is for.
//!
//! | module | what the API gets from it |
//! |---|---|
//! | `link` | a [`Link`], which is all that a `Cluster` holds |
//! | `task` | the task that runs on this thread, its calls and its waits |
//! | `process` | the start and the end of the program, and what identifies its build |
//! | `arrays` | stores for new arrays |
//! | `files` | the files that tasks are given |
//! | `jobs` | jobs that outlive the program |
//!
//! Above this seam, `cfg` only concerns how functions are listed and found, the check on statics,
//! the stack for deep values, and the interface for Python.

#[cfg(not(allhands_threads))]
mod cluster;
#[cfg(not(allhands_threads))]
use cluster as chosen;

#[cfg(allhands_threads)]
mod threads;
#[cfg(allhands_threads)]
use threads as chosen;

pub(crate) use chosen::link::{LEADER_TIMEOUT, Link};
pub(crate) use chosen::{arrays, files, jobs, link, process, task};

use std::path::PathBuf;
use std::time::Duration;

/// The settings of an embedded cluster.
pub(crate) struct Embedded {
    /// `None` for one slot on each core.
    pub(crate) slots: Option<u32>,
    pub(crate) cache_directory: Option<PathBuf>,
    /// Whether the user's own cache is used if there is no `cache_directory`.
    pub(crate) is_cache_lasting: bool,
    pub(crate) cache_bytes: Option<u64>,
}

/// The settings of a session with a real cluster.
#[derive(Debug, Clone)]
pub(crate) struct Remote {
    pub(crate) addresses: String,
    pub(crate) identity: PathBuf,
    pub(crate) patience: Option<Duration>,
    pub(crate) lease: Option<Duration>,
}
