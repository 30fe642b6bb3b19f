//! The settings of a batch: how its tasks are to be run.

use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::caching::Caching;
use crate::function::FunctionName;
use crate::id::TaskId;
use crate::options::{BatchOptions, CacheStep, Isolation};
use crate::resources::Resources;

/// The maximum length of a group's name. Batch labels are truncated to the same length.
pub const GROUP_NAME_BYTES_MAX: usize = 128;

/// How the tasks of a batch are to be run. Times are milliseconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// How often a task that panicked, timed out or returned `Err` is run again.
    pub retries: u32,
    /// The delay before a retry.
    pub backoff: Backoff,
    /// A predicate in the user's program that decides whether an `Err` or a panic is retried. With
    /// `None`, every such failure is retried.
    pub retry_when: Option<FunctionName>,
    /// Makes the task recurring. This function of the user's program examines each result, and
    /// either returns the final result or asks for another *round*. A new round starts after the
    /// task's delay. Rounds are unlimited, and do not count as retries.
    pub repeat_until: Option<FunctionName>,
    /// A label for display, and for cancelling tasks together. At most [`GROUP_NAME_BYTES_MAX`]
    /// bytes.
    pub group: Option<String>,
    /// Whether a task continues when the task that called it is cancelled or runs out of time.
    pub detached: bool,
    /// How equal calls within a job are merged, if at all. This applies only to calls that return
    /// an `Execution`.
    pub equal_calls: Option<EqualCalls>,
    /// How the tasks' results are cached. `None` disables caching.
    pub caching: Option<Caching>,
    /// The minimum time between a task's submission and its start.
    pub delay_ms: Option<u64>,
    /// How long a task may run, from its start on the executor.
    pub timeout_ms: Option<u64>,
    /// How long a task may wait for a slot. Counts from when it is ready: it is submitted, its
    /// delay is over, and its dependencies have ended.
    pub queue_timeout_ms: Option<u64>,
    /// How long the whole batch may take, from its opening.
    pub deadline_ms: Option<u64>,
    /// How long each task may take from its submission, including all waits, tries and rounds.
    pub task_deadline_ms: Option<u64>,
    /// Tasks with a higher priority start first.
    pub priority: i16,
    /// The resources, such as cores and memory, that each task needs.
    pub resources: Resources,
    /// Whether a task that was started may be started again after its worker was lost.
    pub idempotent: bool,
    /// Whether the tasks run in processes or in threads.
    pub prefer: Prefer,
    /// The limit on tasks that run at once. -1 means all slots of the cluster, -2 all but one, and
    /// so on, but at least one.
    pub n_jobs: i32,
    /// How many tasks are sent to a worker at a time. With `None`, the number adapts to the tasks'
    /// run time.
    pub batch_size: Option<u32>,
    /// The remaining tasks are cancelled once this many have failed. `None` means no limit.
    pub fail_after: Option<u32>,
    /// Whether an `Err` that the user's function returns counts as a failure for `fail_after`.
    pub err_is_failure: bool,
    /// Whether the leader records the tasks' attempts and times.
    pub records_attempts: bool,
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            retries: 0,
            backoff: Backoff::default(),
            retry_when: None,
            repeat_until: None,
            group: None,
            detached: false,
            equal_calls: None,
            caching: None,
            delay_ms: None,
            timeout_ms: None,
            queue_timeout_ms: None,
            deadline_ms: None,
            task_deadline_ms: None,
            priority: 0,
            resources: Resources::default(),
            idempotent: true,
            prefer: Prefer::Processes,
            n_jobs: -1,
            batch_size: None,
            fail_after: None,
            err_is_failure: false,
            records_attempts: true,
        }
    }
}

/// The pause between rounds of a recurring task that has no delay. It prevents a busy loop.
const DEFAULT_ROUND_DELAY_MS: u64 = 100;

impl Policy {
    /// How long a recurring task waits before its next round, in milliseconds.
    pub fn round_wait_ms(&self) -> u64 {
        self.delay_ms.unwrap_or(DEFAULT_ROUND_DELAY_MS)
    }

    /// Whether this policy lets arguments and results go directly between program and worker, in a
    /// batch whose outcomes the cluster does not store. Cached calls may not, because the
    /// coordinators must see the data. Nor may non-idempotent tasks, which cannot be rerun if a
    /// direct link fails.
    pub const fn may_bypass_log(&self) -> bool {
        self.idempotent && self.caching.is_none()
    }

    /// Whether this policy rules out running tasks on the caller's thread. That thread cannot be
    /// interrupted, reserves no resources, and has no cache.
    pub fn needs_cluster(&self) -> bool {
        self.timeout_ms.or(self.deadline_ms).or(self.task_deadline_ms).is_some()
            || self.caching.is_some()
            || self.group.is_some()
            || self.detached
            || self.resources != Resources::default()
    }

    /// How many tasks may run at once, given the cluster's total number of `slots`.
    pub fn concurrency_limit(&self, slots: u32) -> u32 {
        match u32::try_from(self.n_jobs) {
            Ok(cap) => cap.max(1),
            Err(_) => slots.saturating_sub(self.n_jobs.unsigned_abs() - 1).max(1),
        }
    }
}

/// How equal calls of a job are merged.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum EqualCalls {
    /// Calls with the same function and arguments share the result of the first such call that
    /// succeeds.
    Memo,
    /// Among unstarted calls with the same function and key, only the newest runs, and the others
    /// share its result.
    Defer {
        /// A hash of the key. With `None`, the arguments are the key.
        key: Option<[u8; 16]>,
    },
}

/// What kind of executor runs the tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Prefer {
    /// A process for each slot.
    Processes,
    /// One process with a thread for each slot: for tasks that wait rather than compute.
    Threads,
}

/// How long to wait before a task is run again: doubling from `first_ms` up to `max_ms`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backoff {
    /// The delay before the second try.
    pub first_ms: u64,
    /// The longest delay.
    pub max_ms: u64,
}

impl Default for Backoff {
    fn default() -> Self {
        Self { first_ms: 100, max_ms: 30_000 }
    }
}

impl Backoff {
    /// The delay in milliseconds before the next try, given the number of failed tries so far.
    pub fn after(self, failures: u32) -> u64 {
        let doublings = failures.saturating_sub(1).min(32);
        self.first_ms.saturating_mul(1 << doublings).min(self.max_ms)
    }

    /// Like [`Self::after`], with a jitter of up to a quarter that depends on the task. Tasks that
    /// failed together are then not retried together.
    pub fn spread(self, failures: u32, task: TaskId) -> u64 {
        let wait = self.after(failures);
        // The index alone gives no jitter for calls made by tasks, because each is a batch of its
        // own. So the batch id is mixed in.
        let [a, b, c, d, e, f, g, h, ..] = task.batch.0;
        let number = u64::from_le_bytes([a, b, c, d, e, f, g, h]) ^ u64::from(task.index);
        let share = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56;
        wait.saturating_add((wait / 4).saturating_mul(share) / 256)
    }
}

/// What all tasks of a batch share.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchSpec {
    /// The name for display: the name that the user gave the call, or else the function's name.
    pub name: String,
    /// The batch's functions. Each task's tag in an argument segment holds an index into this list.
    pub functions: Vec<Function>,
    /// How to run the tasks.
    pub policy: Policy,
    pub options: BatchOptions,
}

impl BatchSpec {
    /// An upper bound on the length of the encoding, with room for the ids and numbers of the
    /// message or command that carries it.
    pub fn encoded_bytes_max(&self) -> usize {
        let Policy { group, caching, resources, .. } = &self.policy;
        let functions =
            self.functions.iter().map(|it| 40 + it.label.len() + it.return_type_name.len());
        let caching =
            caching.iter().map(|it| it.function.len() + it.version.len() + it.namespace.len());
        let resources = resources.custom.keys().map(|name| 16 + name.len());
        let names = group.iter().chain([&self.name]).map(String::len);
        let texts: usize = functions.chain(caching).chain(resources).chain(names).sum();
        512 + texts + self.options.encoded_bytes_max()
    }

    /// If the batch sends output files back, gives each task a process to itself, so that each file
    /// can be attributed to one task.
    pub const fn isolate_tasks_if_outputs(&mut self) {
        if self.options.surroundings.has_outputs() {
            self.options.isolation = Some(Isolation::Task);
            self.options.supports_many_threads = false;
            self.policy.prefer = Prefer::Processes;
        }
    }

    /// The cache operation that the batch's tasks stand for, or `None` for ordinary tasks.
    pub fn cache_step(&self) -> Option<CacheStep> {
        self.policy.caching.as_ref().and(self.options.cache_step)
    }

    /// The function's label, or the call's name if the batch has several functions. Truncated for
    /// display.
    pub fn label(&self) -> &str {
        let label = match self.functions.as_slice() {
            [only] => &only.label,
            _ => &self.name,
        };
        &label[..label.floor_char_boundary(LABEL_BYTES_MAX)]
    }
}

/// Longest displayed label.
const LABEL_BYTES_MAX: usize = 128;

/// A function of a batch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Function {
    /// The function's location in the program's binary.
    pub name: FunctionName,
    /// Display name.
    pub label: String,
    /// The name of the function's return type, for other programs that read the results.
    pub return_type_name: String,
    /// A hash of the return type's structure; 0 if no other program reads the results.
    pub return_type_hash: u64,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::BatchId;

    #[test]
    fn negative_n_jobs_counts_back_from_all_cores_and_gives_at_least_one() {
        let cap = |n_jobs| Policy { n_jobs, ..Policy::default() }.concurrency_limit(4);
        assert_eq!([cap(-1), cap(-2), cap(-4), cap(-9), cap(3), cap(9)], [4, 3, 1, 1, 3, 9]);
    }

    #[test]
    fn backoff_doubles_up_to_its_maximum() {
        let backoff = Backoff { first_ms: 10, max_ms: 35 };
        assert_eq!([1, 2, 3, 60].map(|failures| backoff.after(failures)), [10, 20, 35, 35]);
    }

    #[test]
    fn backoff_jitter_spreads_simultaneous_retries() {
        let backoff = Backoff { first_ms: 1000, max_ms: 4000 };
        let of_one_batch = |index| TaskId { batch: BatchId([7; 16]), index };
        // The delays should also be spread when each call is in its own batch, as the calls that a
        // task makes one by one are.
        let batch = |index: u32| BatchId::of_task(of_one_batch(0), &[index as u8; 32], 1);
        let of_their_own = |index| TaskId { batch: batch(index), index: 0 };
        for tasks in [&of_one_batch as &dyn Fn(u32) -> TaskId, &of_their_own] {
            let waits = (0..100).map(|index| backoff.spread(1, tasks(index)));
            let different: alloc::collections::BTreeSet<u64> = waits.collect();
            assert!(
                different.len() > 50,
                "100 tasks should get more than 50 different delays: {different:?}"
            );
            assert!(different.iter().all(|wait| (1000..1250).contains(wait)));
            let never = Backoff { first_ms: u64::MAX, max_ms: u64::MAX };
            assert_eq!(never.spread(1, tasks(1)), u64::MAX);
        }
    }
}
