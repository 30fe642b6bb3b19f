//! Batch options that are not in [`Policy`](crate::policy::Policy), because that type's wire format
//! is frozen.
//!
//! Other code uses the fields of [`BatchOptions`]. Only [`variables`] deals with their encoding.

pub mod environment;
pub mod variables;

use alloc::string::String;

use allhands_variables::ALLHANDS_FOLDER_EPOCH;
use serde::{Deserialize, Serialize};

use crate::blob::BlobRef;
use crate::id::TaskId;
use crate::limit::{EXECUTOR_RANGES_MAX, WIDE_EXECUTOR_RANGES_MAX};
use variables::Variables;

/// A batch's options for the leader, workers and executors. To add an option, add a field here, and
/// add its name, encoding and size bound in [`variables`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Variables", into = "Variables")]
pub struct BatchOptions {
    /// Extra environment variables for the batch's executors. The leader does not read them.
    pub env: Variables,
    /// Which tasks may share an executor with this batch. With `None`, an executor serves all jobs
    /// of the program, and runs other tasks while one task waits.
    pub isolation: Option<Isolation>,
    /// Calls of one job with the same affinity go to the same worker, so that they can reuse state
    /// from earlier calls.
    pub affinity: Option<u64>,
    /// Set if the batch's tasks are cache operations. Read it through
    /// [`BatchSpec::cache_step`](crate::policy::BatchSpec::cache_step).
    pub cache_step: Option<CacheStep>,
    /// Whether the batch's executors support the larger shared-memory layout (a wide cell) that
    /// many threads need.
    pub supports_many_threads: bool,
    pub trees: Trees,
    /// Whether a task that takes far longer than the others is also started on an idle worker.
    pub speculates: bool,
    /// The files and directories that tasks send back to the program, as a hex-encoded list of
    /// absolute paths.
    pub output_paths_hex: Option<String>,
    /// How many workers keep each large result of the batch's executions.
    pub replicas: Option<u8>,
    /// Whether the batch [repeats a finished call](crate::lineage), or was called by one that does.
    pub is_rerun: bool,
    /// In a rerun, the id that the task at index 0 had in its first run. Later tasks follow it.
    pub first_run: Option<TaskId>,
    /// Whether the batch's task is a [driver](crate::wire::driver), which runs a whole program.
    pub is_driver: bool,
}

impl BatchOptions {
    /// A copy without the options that concern only the leader. Calls made by a task inherit this
    /// copy.
    #[must_use]
    pub fn for_executors(&self) -> Self {
        Self {
            cache_step: None,
            speculates: false,
            replicas: None,
            is_rerun: false,
            first_run: None,
            ..self.clone()
        }
    }

    /// Whether one executor can serve several versions of the batch's files. That needs a program
    /// which can be asked for the changes, so it excludes the stored files of a detached job.
    pub fn has_versioned_files(&self) -> bool {
        self.env_value(ALLHANDS_FOLDER_EPOCH).is_some() && self.trees.files.listing_blob.is_none()
    }

    /// How many task ranges an executor may hold, given its thread count. Each singly submitted
    /// call is its own range, so an executor needs as many ranges as threads.
    pub const fn executor_ranges_max(&self, threads: u32) -> usize {
        let is_wide = self.supports_many_threads && threads as usize > EXECUTOR_RANGES_MAX;
        if is_wide { WIDE_EXECUTOR_RANGES_MAX } else { EXECUTOR_RANGES_MAX }
    }
}

/// The [trees](crate::wire::tree) (sets of the program's files) that a batch's executors need.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Trees {
    /// The program's Python environment.
    pub python: Tree,
    /// The files that the program has listed in its `files` option.
    pub files: Tree,
    /// The shared libraries of a Rust program.
    pub libraries: Tree,
    /// The glibc of a Python program, for workers whose own is too old for its environment.
    pub glibc: Tree,
}

/// Identifies one set of the program's files, so that a worker can find or fetch them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tree {
    /// The tree's id, and fingerprints by which a worker checks whether it sees the same files.
    /// `None` if the batch has no such tree.
    pub id_and_fingerprints: Option<String>,
    /// The blob that lists the tree's files. A detached job needs it, because its program may be
    /// gone.
    pub listing_blob: Option<BlobRef>,
}

/// Which tasks may share an executor process. This matters because an interpreter's globals belong
/// to the whole process.
///
/// An isolated executor exits when its job ends, but its temporary files are kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Isolation {
    /// The executor runs only tasks of one job.
    Job,
    /// The executor runs only tasks of one job, and starts no other task while one is waiting.
    Task,
}

/// A cache operation, for a call that the caller computes in its own process. Each operation is
/// sent as a task with the call's cache key.
///
/// Such a task simply returns its first argument, so the leader can complete the task without a
/// worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CacheStep {
    /// Returns the cached result, if there is one.
    Find,
    /// Like `Find`, but waits while another caller has reserved the key. After a miss the key is
    /// reserved for this caller.
    Reserve,
    /// Ends the reservation without a result.
    Release,
    /// Ends the reservation, and caches the argument, which took `task_us` to compute.
    Store { task_us: u32 },
    /// Like `Store`, for a result that contains shared arrays. This step runs on a worker, because
    /// arrays are stored on workers.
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
