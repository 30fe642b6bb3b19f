//! The options of a batch beyond its [`Policy`](crate::policy::Policy), whose released layout
//! cannot grow.
//!
//! Everybody reads and writes the fields of [`BatchOptions`]. Only [`variables`] knows how they are
//! encoded.

pub mod environment;
pub mod variables;

use alloc::string::String;

use serde::{Deserialize, Serialize};

use crate::blob::BlobRef;
use crate::limit::{EXECUTOR_RANGES_MAX, WIDE_EXECUTOR_RANGES_MAX};
use variables::Variables;

/// What a batch asks of the leader, of workers and of executors. A new option is a field here, with
/// its name, its text and its size in [`variables`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Variables", into = "Variables")]
pub struct BatchOptions {
    /// Extra environment variables of its executors. The leader reads none of them.
    pub env: Variables,
    /// How the batch's executors are isolated. With `None`, they serve any job of the program, and
    /// run other tasks while one waits.
    pub isolation: Option<Isolation>,
    /// Calls of one job with the same number go to the same worker, where they find the state that
    /// earlier ones have left.
    pub affinity: Option<u64>,
    /// See [`BatchSpec::cache_step`](crate::policy::BatchSpec::cache_step).
    pub cache_step: Option<CacheStep>,
    /// Whether its executors can have a wide cell, for many threads.
    pub supports_many_threads: bool,
    pub trees: Trees,
    /// Whether a task that takes far longer than its peers starts again on an idle worker.
    pub speculates: bool,
    /// The files and directories that come back from its tasks: a list of absolute paths, in
    /// hexadecimal.
    pub output_paths_hex: Option<String>,
}

impl BatchOptions {
    /// These options without those that are only for the leader. The calls of tasks inherit the
    /// rest.
    #[must_use]
    pub fn for_executors(&self) -> Self {
        Self { cache_step: None, speculates: false, ..self.clone() }
    }

    /// The maximum number of task ranges that an executor with this many threads holds. Calls that
    /// arrive one by one are a range each, and may all have to run at once.
    pub const fn executor_ranges_max(&self, threads: u32) -> usize {
        let is_wide = self.supports_many_threads && threads as usize > EXECUTOR_RANGES_MAX;
        if is_wide { WIDE_EXECUTOR_RANGES_MAX } else { EXECUTOR_RANGES_MAX }
    }
}

/// The [trees](crate::wire::tree) that the executors of a batch need.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Trees {
    /// The program's Python environment.
    pub python: Tree,
    /// The files that the program has listed.
    pub files: Tree,
    /// The shared libraries of a Rust program.
    pub libraries: Tree,
}

/// How a worker finds a tree.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tree {
    /// The tree's id, and fingerprints by which a worker checks whether it sees the same files.
    /// `None` if the batch has no such tree.
    pub id_and_fingerprints: Option<String>,
    /// The blob with the tree's listing, for a job that runs on without its program.
    pub listing_blob: Option<BlobRef>,
}

/// Which tasks may share an executor process. This matters because an interpreter's globals belong
/// to the whole process.
///
/// An isolated executor ends with its job, and its temporary files outlive it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Isolation {
    /// The executor runs only tasks of one job.
    Job,
    /// The executor runs only tasks of one job, and starts none while another waits.
    Task,
}

/// A step of a cached call that its caller computes. Each step is a task with the call's key.
///
/// The task returns its first argument, which is encoded as its result. So the leader can end it
/// without a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CacheStep {
    /// Ends with the cached result, if there is one.
    Find,
    /// Like `Find`, but waits while another caller has reserved the key. After a miss the key is
    /// reserved for this caller.
    Reserve,
    /// Ends the reservation without a result.
    Release,
    /// Ends the reservation, and caches the argument, which took `task_us` to compute.
    Store { task_us: u32 },
    /// Like `Store`, for a result with arrays. It runs on a worker, because workers keep those.
    Upload { task_us: u32 },
}

impl CacheStep {
    /// How long the caller took to compute the result that this step caches.
    pub const fn task_us(self) -> Option<u32> {
        match self {
            Self::Store { task_us } | Self::Upload { task_us } => Some(task_us),
            Self::Find | Self::Reserve | Self::Release => None,
        }
    }
}
