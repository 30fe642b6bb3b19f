//! The options of a batch that have named fields, and so can grow.
//! [`Policy`](crate::policy::Policy) has the others, in a format that is frozen.
//!
//! | type | what it says | who fills it in |
//! |---|---|---|
//! | [`BatchOptions`] | how the leader and workers treat the batch | the caller |
//! | [`Surroundings`], a part of those | the files, variables and job of its tasks | the caller |
//! | [`Placement`] | where one executor finds those on its machine | the worker |
//! | [`RunContext`] | what the program of `allhands run` is told | its driver |
//!
//! To tell a task something new, add a field to one of them. [`encoding`] has the format, and
//! [`process`] gives a process its own.

pub mod encoding;
pub mod placement;
#[cfg(feature = "net")]
pub mod process;
pub mod released;
pub mod run_context;
pub mod surroundings;
#[cfg(test)]
mod tests;

use core::mem;

use serde::{Deserialize, Serialize};

pub use self::placement::Placement;
pub use self::run_context::RunContext;
pub use self::surroundings::{Surroundings, Tree, Trees, Variables};
use crate::id::TaskId;
use crate::limit::{EXECUTOR_RANGES_MAX, WIDE_EXECUTOR_RANGES_MAX};
use crate::named_fields::{Field, named_fields};

named_fields! {
    /// A batch's options for the leader, workers and executors.
    #[derive(Serialize, Deserialize)]
    #[serde(from = "Variables", into = "Variables")]
    pub struct BatchOptions {
        pub surroundings: Surroundings,
        /// Which tasks may share an executor with this batch. With `None`, an executor serves all
        /// jobs of the program, and runs other tasks while one task waits.
        pub isolation: Option<Isolation>,
        /// Calls of one job with the same affinity go to the same worker, so that they can reuse
        /// state from earlier calls.
        pub affinity: Option<u64>,
        /// Set if the batch's tasks are cache operations. Read it through
        /// [`BatchSpec::cache_step`](crate::policy::BatchSpec::cache_step).
        pub cache_step: Option<CacheStep>,
        /// Whether the batch's executors support the larger shared-memory layout (a wide cell) that
        /// many threads need.
        pub supports_many_threads: bool,
        /// Whether a task that takes far longer than the others is also started on an idle worker.
        pub speculates: bool,
        /// How many workers keep each large result of the batch's executions.
        pub replicas: Option<u8>,
        /// Whether the batch [repeats a finished call](crate::lineage), or was called by one that
        /// does.
        pub is_rerun: bool,
        /// In a rerun, the id that the task at index 0 had in its first run. Later tasks follow it.
        pub first_run: Option<TaskId>,
        /// Whether the batch's task is a [driver](crate::wire::driver), which runs a whole program.
        pub is_driver: bool,
        ..unknown
    }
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

    /// Takes from `outer` each option and each variable that is not set here.
    pub fn inherit(&mut self, outer: &Self) {
        // As one field, a single variable of our own would hide all of the outer ones.
        let own = mem::take(&mut self.surroundings.variables);
        self.fill_from(outer);

        let variables = &mut self.surroundings.variables;
        variables.retain(|(name, _)| own.iter().all(|(own_name, _)| own_name != name));
        variables.extend(own);
    }

    /// How many task ranges an executor may hold, given its thread count. Each singly submitted
    /// call is its own range, so an executor needs as many ranges as threads.
    pub const fn executor_ranges_max(&self, threads: u32) -> usize {
        let is_wide = self.supports_many_threads && threads as usize > EXECUTOR_RANGES_MAX;
        if is_wide { WIDE_EXECUTOR_RANGES_MAX } else { EXECUTOR_RANGES_MAX }
    }
}

impl From<Surroundings> for BatchOptions {
    fn from(surroundings: Surroundings) -> Self {
        Self { surroundings, ..Self::default() }
    }
}

/// Which tasks may share an executor process. This matters because an interpreter's globals belong
/// to the whole process.
///
/// An isolated executor exits when its job ends, but its temporary files are kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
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
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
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
