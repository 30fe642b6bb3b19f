//! The program's `#[task]` functions, and this process's state for each function that it calls.
//!
//! `#[task]` puts a [`Task`] into a slice that the linker collects. So `delayed(heavy)` can find, by the type of
//! `heavy`, the name and policy from its attribute. The result is kept per entry in a [`KnownFunction`]: consecutive
//! calls of one function pay for one comparison each.

mod cached;
mod state;

pub(crate) use cached::Cached;
pub(crate) use state::{described, state_of};

use std::any::TypeId;
use std::collections::HashMap;
use std::sync::LazyLock;

use allhands_common::policy::{Backoff, EqualCalls};
use allhands_common::resources::Resources;

use crate::function::entry::BeginFn;
use crate::function::judge::Judge;
use crate::source::Digest;

/// All `#[task]` functions of the program.
#[linkme::distributed_slice]
pub static TASKS: [Task];

/// The data that `#[task(...)]` generates for a function.
#[derive(Debug)]
pub struct Task {
    /// Its stable name: the path of the function, or `name = "..."`.
    pub name: &'static str,
    /// Digest of its source.
    pub digest: Digest,
    /// The options in the attribute.
    pub policy: TaskPolicy,
    /// A bit for each argument whose executions must end before the task starts.
    pub wait: u8,
    /// Its whole path, with the functions that it is inside of.
    pub path: fn() -> &'static str,
    /// Types of the functions that this task applies to. Empty for a generic function.
    pub functions: &'static [TypeId],
    /// For an `async fn`: returns the function that starts a call, if the future is `Send`.
    pub begin: Option<fn() -> Option<BeginFn>>,
}

/// The part of the policy that `#[task(...)]` gives; `None` leaves the default.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct TaskPolicy {
    /// `retries = 3`
    pub retries: Option<u32>,
    /// `backoff = "100ms"`, or `backoff(first = "100ms", max = "30s")`
    pub backoff: Option<Backoff>,
    /// `when = predicate`
    pub retry_when: Option<Judge>,
    /// `memo`, `defer`
    pub equal_calls: Option<EqualCalls>,
    /// `group = "..."`
    pub group: Option<&'static str>,
    /// `delay = "2s"`
    pub delay_ms: Option<u64>,
    /// `timeout = "30s"`
    pub timeout_ms: Option<u64>,
    /// `queue_timeout = "5m"`
    pub queue_timeout_ms: Option<u64>,
    /// `deadline = "1h"`
    pub deadline_ms: Option<u64>,
    /// `priority = 10`
    pub priority: Option<i16>,
    /// `resources(cpus = 2, memory = "2GiB", gpu = 1)`
    pub resources: Option<TaskResources>,
    /// `idempotent = false`
    pub idempotent: Option<bool>,
    /// `speculate`
    pub speculates: bool,
    /// `cache`, `cache(...)`
    pub caching: Option<TaskCaching>,
}

/// `cache(...)`
#[derive(Debug, PartialEq, Eq)]
pub struct TaskCaching {
    /// `version = 2`, `key = "program"`
    pub version: Version,
    /// `namespace = "fx"`
    pub namespace: &'static str,
    /// `max_age = "1h"`
    pub max_age_ms: Option<u64>,
    /// `ignore(...)`: a bit for each argument that is left out of the key.
    pub ignored: u8,
}

/// How the cache tells versions of a function apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Version {
    /// The digest of its source.
    Source,
    /// An explicit version.
    Number {
        /// `version = 2`
        number: u32,
        /// The digest of the sources in `depends_on`.
        depends_on: Option<Digest>,
    },
    /// The hash of the executable: each build is a new version.
    Program,
}

/// Resources as a constant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TaskResources {
    /// Slots.
    pub cpus: u32,
    /// Memory, in bytes; 0 = not counted.
    pub memory_bytes: u64,
    /// Custom resources: name and count.
    pub custom: &'static [(&'static str, u32)],
}

impl From<TaskResources> for Resources {
    fn from(constant: TaskResources) -> Self {
        let plain = Self::cpus(constant.cpus).memory(constant.memory_bytes);
        constant.custom.iter().fold(plain, |all, (name, count)| all.with(*name, *count))
    }
}

/// The `TypeId` of a function item.
pub const fn type_id_of<F: 'static>(_: &F) -> TypeId {
    TypeId::of::<F>()
}

/// Finds the `#[task]` of the function with this type.
pub(crate) fn task_of(function: TypeId) -> Option<&'static Task> {
    static BY_TYPE: LazyLock<HashMap<TypeId, &'static Task>> = LazyLock::new(|| {
        let pairs = |task: &'static Task| task.functions.iter().map(move |id| (*id, task));
        TASKS.iter().flat_map(pairs).collect()
    });
    BY_TYPE.get(&function).copied()
}
