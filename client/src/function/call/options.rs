//! The options of a call, and their encoding for the cluster.
//!
//! `Parallel`, `#[task]`, single calls and Python's keyword arguments all store their options in
//! [`CallOptions`].

use std::borrow::Cow;
use std::time::Duration;

use allhands_common::caching::Caching;
use allhands_common::function::FunctionName;
use allhands_common::limit::REPLICAS_MAX;
use allhands_common::options::BatchOptions;
use allhands_common::policy::{Backoff, EqualCalls, GROUP_NAME_BYTES_MAX, Policy, Prefer};
use allhands_common::resources::Resources;

use crate::backend::process;
use crate::function::predicate::Predicate;

/// When, where and how often a call runs. `None` means that the option is not set.
///
/// [`Policy`] and [`BatchOptions`] describe the fields.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CallOptions {
    pub retries: Option<u32>,
    pub backoff: Option<Backoff>,
    pub retry_when: Option<Predicate>,
    pub recurs: Option<Predicate>,
    pub group: Option<Cow<'static, str>>,
    pub detached: Option<bool>,
    pub equal_calls: Option<EqualCalls>,
    pub delay_ms: Option<u64>,
    pub timeout_ms: Option<u64>,
    pub queue_timeout_ms: Option<u64>,
    /// The deadline of a whole `Parallel`.
    pub deadline_ms: Option<u64>,
    /// The deadline of each call.
    pub task_deadline_ms: Option<u64>,
    pub priority: Option<i16>,
    pub resources: Option<CallResources>,
    pub idempotent: Option<bool>,
    pub speculate: Option<bool>,
    pub replicas: Option<u8>,
    pub prefer: Option<Prefer>,
    pub n_jobs: Option<i32>,
    pub batch_size: Option<u32>,
    pub fail_after: Option<u32>,
    pub errors_count: Option<bool>,
    pub record: Option<bool>,
}

impl CallOptions {
    /// The default as a constant, for the `static` that `#[task]` generates.
    pub const UNSET: Self = Self {
        retries: None,
        backoff: None,
        retry_when: None,
        recurs: None,
        group: None,
        detached: None,
        equal_calls: None,
        delay_ms: None,
        timeout_ms: None,
        queue_timeout_ms: None,
        deadline_ms: None,
        task_deadline_ms: None,
        priority: None,
        resources: None,
        idempotent: None,
        speculate: None,
        replicas: None,
        prefer: None,
        n_jobs: None,
        batch_size: None,
        fail_after: None,
        errors_count: None,
        record: None,
    };

    /// Merges two sets of options. Each option that `other` sets replaces the one in `self`.
    pub(crate) fn overridden_by(self, other: &Self) -> Self {
        Self {
            retries: other.retries.or(self.retries),
            backoff: other.backoff.or(self.backoff),
            retry_when: other.retry_when.or(self.retry_when),
            recurs: other.recurs.or(self.recurs),
            group: other.group.clone().or(self.group),
            detached: other.detached.or(self.detached),
            equal_calls: other.equal_calls.clone().or(self.equal_calls),
            delay_ms: other.delay_ms.or(self.delay_ms),
            timeout_ms: other.timeout_ms.or(self.timeout_ms),
            queue_timeout_ms: other.queue_timeout_ms.or(self.queue_timeout_ms),
            deadline_ms: other.deadline_ms.or(self.deadline_ms),
            task_deadline_ms: other.task_deadline_ms.or(self.task_deadline_ms),
            priority: other.priority.or(self.priority),
            resources: other.resources.clone().or(self.resources),
            idempotent: other.idempotent.or(self.idempotent),
            speculate: other.speculate.or(self.speculate),
            replicas: other.replicas.or(self.replicas),
            prefer: other.prefer.or(self.prefer),
            n_jobs: other.n_jobs.or(self.n_jobs),
            batch_size: other.batch_size.or(self.batch_size),
            fail_after: other.fail_after.or(self.fail_after),
            errors_count: other.errors_count.or(self.errors_count),
            record: other.record.or(self.record),
        }
    }

    /// Splits the options into the two types that the cluster reads. The wire format of `Policy` is
    /// frozen, so newer options go into `BatchOptions`.
    pub(crate) fn encode(
        self,
        mut caching: Option<Caching>,
        mut batch: BatchOptions,
    ) -> (Policy, BatchOptions) {
        let Self {
            retries,
            backoff,
            retry_when,
            recurs,
            group,
            detached,
            equal_calls,
            delay_ms,
            timeout_ms,
            queue_timeout_ms,
            deadline_ms,
            task_deadline_ms,
            priority,
            resources,
            idempotent,
            speculate,
            replicas,
            prefer,
            n_jobs,
            batch_size,
            fail_after,
            errors_count,
            record,
        } = self;

        // A cache step runs none of the user's code.
        if batch.cache_step.is_none() {
            process::set_recording(&mut batch, caching.as_mut());
        }

        let default = Policy::default();
        let policy = Policy {
            retries: retries.unwrap_or(default.retries),
            backoff: backoff.unwrap_or(default.backoff),
            retry_when: predicate_name(retry_when),
            repeat_until: predicate_name(recurs),
            group: group.map(Cow::into_owned),
            detached: detached.unwrap_or(default.detached),
            equal_calls,
            delay_ms,
            timeout_ms,
            queue_timeout_ms,
            deadline_ms,
            task_deadline_ms,
            priority: priority.unwrap_or(default.priority),
            resources: resources.map_or(default.resources, Resources::from),
            idempotent: idempotent.unwrap_or(default.idempotent),
            prefer: prefer.unwrap_or(default.prefer),
            n_jobs: n_jobs.unwrap_or(default.n_jobs),
            batch_size,
            fail_after,
            err_is_failure: errors_count.unwrap_or(default.err_is_failure),
            records_attempts: record.unwrap_or(default.records_attempts),
            caching,
        };
        batch.speculates = speculate.unwrap_or(batch.speculates);
        batch.replicas = replicas.or(batch.replicas);
        (policy, batch)
    }

    /// The policy of an uncached call that has only these options.
    pub(crate) fn policy(&self) -> Policy {
        self.clone().encode(None, BatchOptions::default()).0
    }

    pub(crate) fn set_backoff(&mut self, first: Duration, max: Duration) {
        self.backoff = Some(Backoff { first_ms: ceil_millis(first), max_ms: ceil_millis(max) });
    }

    /// Rejects options that are invalid on any cluster.
    pub(crate) fn validate(&self) -> Result<(), &'static str> {
        if self.speculate == Some(true) && self.idempotent == Some(false) {
            return Err("`speculate` starts a slow call a second time, which a call that is not \
                 `idempotent` forbids: remove one of the two options");
        }
        if let Some(CallResources::Owned(Resources { cpus: 0, .. })) = self.resources {
            return Err("a task needs at least one cpu: set `cpus` to 1 or more");
        }
        if !matches!(self.replicas, None | Some(1..=REPLICAS_MAX)) {
            return Err("`replicas` must be from 1 to 8");
        }
        self.group.as_deref().map_or(Ok(()), check_group_name)
    }
}

/// The resources that a call needs. `#[task]` uses the constant form, because a [`Resources`]
/// allocates and so cannot be built in a `static`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CallResources {
    Constant(TaskResources),
    Owned(Resources),
}

impl From<CallResources> for Resources {
    fn from(resources: CallResources) -> Self {
        match resources {
            CallResources::Constant(constant) => constant.into(),
            CallResources::Owned(owned) => owned,
        }
    }
}

/// A form of [`Resources`] that can be built at compile time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TaskResources {
    /// The number of slots that the task occupies.
    pub cpus: u32,
    /// The memory that the task needs, in bytes. Zero reserves none.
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

/// The name by which other processes find a predicate. An error is ignored here, because
/// `Call::function_name` reports it before a policy is built.
fn predicate_name(predicate: Option<Predicate>) -> Option<FunctionName> {
    predicate.and_then(|predicate| predicate.name().ok())
}

/// Checks the length of a group's name.
pub(crate) const fn check_group_name(name: &str) -> Result<(), &'static str> {
    match name.len() {
        1..=GROUP_NAME_BYTES_MAX => Ok(()),
        _ => Err("a group name must be 1 to 128 bytes long"),
    }
}

/// Rounds `time` up to whole milliseconds, at least one. Saturates at `u64::MAX`, which means "for
/// ever".
pub(crate) fn ceil_millis(time: Duration) -> u64 {
    u64::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX).max(1)
}
