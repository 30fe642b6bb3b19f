//! Settings of a batch that travel among its environment variables.
//!
//! A [`BatchSpec`] is part of the released log and cannot grow. An earlier release sees ordinary variables, and runs the tasks.

use alloc::format;
use alloc::string::String;

use crate::limit::{PIECES_MAX, WIDE_PIECES_MAX};
use crate::policy::BatchSpec;

/// The variable that holds a batch's [`Isolation`].
pub const ISOLATION: &str = "ALLHANDS_ISOLATION";

/// The variable that holds a batch's [`CacheStep`].
pub const CACHE_STEP: &str = "ALLHANDS_CACHE_STEP";

/// The variable that holds a batch's [affinity](BatchSpec::affinity), in hexadecimal.
pub const AFFINITY: &str = "ALLHANDS_AFFINITY";

/// The variable by which a program says that its executors can have a wide cell, for many threads.
pub const MANY_THREADS: &str = "ALLHANDS_MANY_THREADS";

/// The variable that holds the function that prepares an executor, with its arguments.
pub const INITIALIZER: &str = "ALLHANDS_INITIALIZER";

/// The variable that names the [tree](crate::wire::tree) of the program's Python environment.
pub const PYTHON_TREE: &str = "ALLHANDS_PYTHON_TREE";

/// The variable that names the tree of the files that the program has listed.
pub const FILES_TREE: &str = "ALLHANDS_FILES_TREE";

/// The variable that has the blob of a tree's listing, for a job that does without its program.
pub fn listing_variable(tree: &str) -> String {
    format!("{tree}_LISTING")
}

/// The variable in which a worker tells an executor where a tree is. It is empty if the files are at their own paths.
pub fn root_variable(tree: &str) -> String {
    format!("{tree}_ROOT")
}

/// The most pieces of an executor with these variables and threads. Calls that arrive one by one are a piece each, and may all
/// have to run at once.
pub fn pieces_max(env: &[(String, String)], threads: u32) -> usize {
    let is_wide = threads as usize > PIECES_MAX && env.iter().any(|(name, _)| name == MANY_THREADS);
    if is_wide { WIDE_PIECES_MAX } else { PIECES_MAX }
}

/// What an executor's tasks have in common, beside their program. An interpreter's globals belong to the whole process.
///
/// Such an executor ends with its job, and its temporary files outlive it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Isolation {
    /// They are of one job.
    Job,
    /// They are of one job, and none starts while another waits.
    Task,
}

impl Isolation {
    /// Reads the value of [`ISOLATION`].
    pub fn parse(value: &str) -> Option<Self> {
        match value {
            "job" => Some(Self::Job),
            "task" => Some(Self::Task),
            _ => None,
        }
    }
}

/// A step of a cached call that its caller computes. Each step is a task with the call's key.
///
/// The task returns its first argument, which is encoded as its result. So the leader can end it without a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CacheStep {
    /// Ends with the cached result, if there is one.
    Find,
    /// Like `Find`, but waits while another caller has reserved the key. After a miss the key is reserved for this caller.
    Reserve,
    /// Ends the reservation without a result.
    Release,
    /// Ends the reservation, and caches the argument, which took `task_us` to compute.
    Store { task_us: u32 },
    /// Like `Store`, for a result with arrays. It runs on a worker, because workers keep those.
    Upload { task_us: u32 },
}

impl CacheStep {
    /// The value of [`CACHE_STEP`].
    pub fn value(self) -> String {
        match self {
            Self::Find => "find".into(),
            Self::Reserve => "reserve".into(),
            Self::Release => "release".into(),
            Self::Store { task_us } => format!("store {task_us}"),
            Self::Upload { task_us } => format!("upload {task_us}"),
        }
    }

    fn parse(value: &str) -> Option<Self> {
        match value.split_once(' ').unwrap_or((value, "")) {
            ("find", _) => Some(Self::Find),
            ("reserve", _) => Some(Self::Reserve),
            ("release", _) => Some(Self::Release),
            ("store", us) => Some(Self::Store { task_us: us.parse().ok()? }),
            ("upload", us) => Some(Self::Upload { task_us: us.parse().ok()? }),
            _ => None,
        }
    }

    /// How long the caller took to compute the result that this step caches.
    pub const fn task_us(self) -> Option<u32> {
        match self {
            Self::Store { task_us } | Self::Upload { task_us } => Some(task_us),
            Self::Find | Self::Reserve | Self::Release => None,
        }
    }
}

impl BatchSpec {
    /// `None`: its executors serve any job of the program, and run other tasks while one waits.
    pub fn isolation(&self) -> Option<Isolation> {
        Isolation::parse(self.variable(ISOLATION)?)
    }

    /// `None`: its tasks are computed by workers.
    pub fn cache_step(&self) -> Option<CacheStep> {
        self.policy.caching.as_ref()?;
        CacheStep::parse(self.variable(CACHE_STEP)?)
    }

    /// The calls of one job with equal numbers go to the same worker, and so find what the earlier ones have left there.
    pub fn affinity(&self) -> Option<u64> {
        u64::from_str_radix(self.variable(AFFINITY)?, 16).ok()
    }

    fn variable(&self, wanted: &str) -> Option<&str> {
        self.env.iter().rfind(|(name, _)| name == wanted).map(|(_, value)| value.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::CacheStep::{self, Find, Release, Reserve, Store, Upload};

    #[test]
    fn cache_operation_round_trips_as_text() {
        for step in [Find, Reserve, Release, Store { task_us: 7 }, Upload { task_us: u32::MAX }] {
            assert_eq!(CacheStep::parse(&step.value()), Some(step));
        }
        assert_eq!(CacheStep::parse("store"), None);
    }
}
