//! Overrides that a call, or its `#[task]`, applies to the policy of its batch.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use allhands_calls::inbox::CallNumber;
use allhands_common::function::FunctionName;
use allhands_common::options::BatchOptions;
use allhands_common::policy::{Backoff, EqualCalls, GROUP_BYTES_MAX, Policy};
use allhands_common::resources::Resources;

use super::Given;
use crate::function::judge::Judge;
use crate::function::registry::{Cached, TaskPolicy};

/// The options set on a call. `None` keeps the previous value.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Patch {
    pub(crate) retries: Option<u32>,
    /// First and longest wait, in milliseconds.
    pub(crate) backoff: Option<(u64, u64)>,
    pub(crate) retry_when: Option<Judge>,
    pub(crate) recurs: Option<Judge>,
    pub(crate) delay_ms: Option<u64>,
    pub(crate) timeout_ms: Option<u64>,
    pub(crate) queue_timeout_ms: Option<u64>,
    pub(crate) deadline_ms: Option<u64>,
    pub(crate) equal_calls: Option<EqualCalls>,
    pub(crate) cached: Option<Arc<Cached>>,
    /// Ignore a cached result.
    pub(crate) refresh: bool,
    pub(crate) group: Option<String>,
    pub(crate) detached: bool,
    pub(crate) priority: Option<i16>,
    pub(crate) resources: Option<Resources>,
    pub(crate) base: Option<Arc<ParallelOptions>>,
}

/// The options of a `Parallel` that submits its calls one by one. A `#[task]` and the call itself override them.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ParallelOptions {
    pub(crate) policy: Policy,
    pub(crate) options: BatchOptions,
    pub(crate) call: Option<CallNumber>,
    /// What goes into the keys of cached calls.
    pub(crate) given: Option<Given>,
}

impl ParallelOptions {
    /// Submitted calls share batches that stay open, so a batch has neither a deadline nor a range to fill.
    pub(crate) fn new(policy: &Policy, options: BatchOptions, call: Option<CallNumber>) -> Self {
        let task_deadline_ms = policy.deadline_ms;
        let policy =
            Policy { deadline_ms: None, task_deadline_ms, batch_size: None, ..policy.clone() };
        Self { policy, options, call, given: None }
    }
}

impl Patch {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The number under which the cluster counts this call together with others, for `n_jobs`.
    pub(crate) fn call(&self) -> Option<&OnceLock<u32>> {
        self.base.as_ref()?.call.as_deref()
    }

    /// Rejects options that are invalid on any cluster.
    pub(crate) fn check(&self) -> Result<(), &'static str> {
        self.resources.as_ref().map_or(Ok(()), check_resources)?;
        self.group.as_deref().map_or(Ok(()), check_group)
    }

    pub(crate) fn set_backoff(&mut self, first: Duration, max: Duration) {
        self.backoff = Some((millis(first), millis(max)));
    }

    /// Applies the options to `policy`.
    pub(crate) fn apply(&self, policy: &mut Policy) {
        if let Some((first_ms, max_ms)) = self.backoff {
            policy.backoff = Backoff { first_ms, max_ms };
        }
        set(&mut policy.retries, self.retries);
        set(&mut policy.priority, self.priority);
        set(&mut policy.resources, self.resources.clone());
        policy.retry_when = name(self.retry_when).or(policy.retry_when);
        policy.recurs = name(self.recurs).or(policy.recurs);
        set(&mut policy.equal_calls, self.equal_calls.clone().map(Some));
        set(&mut policy.group, self.group.clone().map(Some));
        policy.detached |= self.detached;
        policy.delay_ms = self.delay_ms.or(policy.delay_ms);
        policy.timeout_ms = self.timeout_ms.or(policy.timeout_ms);
        policy.queue_timeout_ms = self.queue_timeout_ms.or(policy.queue_timeout_ms);
        policy.task_deadline_ms = self.deadline_ms.or(policy.task_deadline_ms);
        if let Some(cached) = &self.cached {
            policy.caching = Some(cached.caching.clone());
        }
        // A recurrent call's result has another type than its function's, so it is not cached.
        policy.caching.take_if(|_| policy.recurs.is_some());
        if let Some(caching) = &mut policy.caching {
            caching.refresh |= self.refresh;
        }
    }
}

/// The name of a predicate between processes. The error can be dropped: `function_name` reports it before a policy is built.
fn name(judge: Option<Judge>) -> Option<FunctionName> {
    judge.and_then(|judge| judge.name().ok())
}

impl TaskPolicy {
    /// Applies the options to `policy`.
    pub(crate) fn apply(&self, policy: &mut Policy) {
        set(&mut policy.retries, self.retries);
        set(&mut policy.backoff, self.backoff);
        set(&mut policy.priority, self.priority);
        set(&mut policy.resources, self.resources.map(Resources::from));
        set(&mut policy.idempotent, self.idempotent);
        policy.retry_when = name(self.retry_when).or(policy.retry_when);
        set(&mut policy.equal_calls, self.equal_calls.clone().map(Some));
        set(&mut policy.group, self.group.map(|group| Some(group.to_owned())));
        policy.delay_ms = self.delay_ms.or(policy.delay_ms);
        policy.timeout_ms = self.timeout_ms.or(policy.timeout_ms);
        policy.queue_timeout_ms = self.queue_timeout_ms.or(policy.queue_timeout_ms);
        policy.task_deadline_ms = self.deadline_ms.or(policy.task_deadline_ms);
    }
}

fn set<T>(there: &mut T, value: Option<T>) {
    if let Some(value) = value {
        *there = value;
    }
}

/// Rejects a task that needs no cpu.
pub(crate) const fn check_resources(resources: &Resources) -> Result<(), &'static str> {
    match resources.cpus {
        0 => Err("a task needs at least one cpu: set `cpus` to 1 or more"),
        _ => Ok(()),
    }
}

/// Checks the length of a group's name.
pub(crate) const fn check_group(name: &str) -> Result<(), &'static str> {
    match name.len() {
        1..=GROUP_BYTES_MAX => Ok(()),
        _ => Err("a group name must be 1 to 128 bytes long"),
    }
}

/// Rounds `time` up to whole milliseconds, at least one. Saturates at `u64::MAX`, which means "for ever".
pub(crate) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX).max(1)
}
