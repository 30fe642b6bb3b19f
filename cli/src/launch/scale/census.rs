//! Counts the workers of a pool, and decides whether it needs another.
//!
//! Each starting worker is represented by a join token with the worker's name. The token exists
//! from before the start command runs until the worker has joined. All state is thus in the
//! cluster, and `allhands scale` may exit at any time.

use std::time::Duration;

use allhands_common::id::TokenId;
use allhands_common::trust::{Token, UnixSeconds};
use allhands_common::wire::admin::{Status, WorkerView};

/// The number of hexadecimal digits that follow the pool's name in a worker's name.
pub(super) const SUFFIX_DIGITS: usize = 8;

/// A snapshot of a pool's workers and pending starts.
#[derive(Debug, Default, PartialEq)]
pub(super) struct PoolCensus {
    /// The pending starts whose workers have joined.
    pub(super) joined_starts: Vec<(TokenId, String)>,
    /// Starts whose tokens have expired, each with whether its token was used.
    pub(super) expired_starts: Vec<(TokenId, String, bool)>,
    /// The number of pending starts that have neither joined nor expired.
    pub(super) starting_count: u64,
    /// The number of workers that have joined, including lost workers that may reconnect.
    pub(super) worker_count: u64,
    /// The slots and the memory of the largest worker.
    pub(super) largest_capacity: Option<(u32, u64)>,
}

impl PoolCensus {
    /// Counts the pool's workers. `tokens` must have been read before `status`, or a worker that
    /// has just joined may appear in neither. A lost worker is counted until `idle_timeout` has
    /// passed, since it exits by then.
    pub(super) fn take(
        pool: &str,
        idle_timeout: Duration,
        tokens: Vec<(TokenId, Token)>,
        status: &Status,
        now: UnixSeconds,
    ) -> Self {
        let is_in_pool = |name: &str| {
            let digits = name.rsplit_once('-').filter(|(of, _)| *of == pool);
            digits.is_some_and(|(_, digits)| {
                digits.len() == SUFFIX_DIGITS && u32::from_str_radix(digits, 16).is_ok()
            })
        };
        let pool_workers = || status.workers.iter().filter(|one| is_in_pool(&one.name));
        let counts = |one: &&WorkerView| {
            one.lost.as_ref().is_none_or(|lost| u128::from(lost.ago_ms) < idle_timeout.as_millis())
        };
        let mut census = Self {
            worker_count: pool_workers().filter(counts).count() as u64,
            largest_capacity: pool_workers()
                .map(|one| (one.resources.cpus, one.resources.memory_bytes))
                .max(),
            ..Self::default()
        };
        for (id, Token { name, expires_at, uses, .. }) in tokens {
            match name.filter(|name| is_in_pool(name)) {
                Some(name) if pool_workers().any(|one| one.name == name) => {
                    census.joined_starts.push((id, name))
                }
                Some(name) if expires_at < now => census.expired_starts.push((id, name, uses == 0)),
                Some(_) => census.starting_count += 1,
                None => {}
            }
        }
        census
    }

    pub(super) const fn size(&self) -> u64 {
        self.worker_count + self.starting_count
    }

    /// Whether to start another worker. `wanted` is the number of additional workers that the
    /// waiting tasks could use.
    pub(super) const fn needs_another_worker(&self, wanted: u64, max: u64) -> bool {
        self.size() < max && self.starting_count < wanted
    }
}

#[cfg(test)]
mod tests {
    use allhands_common::id::{CoordinatorId, Term, WorkerId};
    use allhands_common::resources::Resources;
    use allhands_common::wire::admin::WorkerLoss;

    use super::*;

    /// Each worker has two slots, and may have been lost some seconds ago.
    fn census(workers: &[(&str, Option<u64>)]) -> PoolCensus {
        let workers = workers.iter().map(|(name, lost)| WorkerView {
            worker: WorkerId(1),
            name: (*name).to_owned(),
            present: lost.is_none(),
            draining: false,
            resources: Resources::cpus(2),
            tasks: 0,
            refusal_reason: None,
            lost: lost.map(|seconds| WorkerLoss { ago_ms: 1000 * seconds, silent: true }),
        });
        let status = Status {
            term: Term(1),
            leader: CoordinatorId(1),
            coordinators: vec![],
            workers: workers.collect(),
            jobs: 1,
            pending: 0,
            running: 0,
            idle_slots: 0,
            protocol: 0,
        };
        PoolCensus::take("gpu", Duration::from_secs(60), vec![], &status, UnixSeconds(0))
    }

    #[test]
    fn autoscaler_counts_only_its_own_workers_including_recently_disconnected_ones() {
        let others = [("gpu-1", None), ("gpu-big-0000000a", None), ("gpu-0000000b", Some(61))];
        assert_eq!(census(&others).size(), 0);
        assert_eq!(census(&[("gpu-0000000a", None), ("gpu-0000000b", Some(59))]).size(), 2);
    }

    #[test]
    fn autoscaler_counts_workers_that_are_still_starting_before_it_starts_another() {
        let one = PoolCensus { starting_count: 1, worker_count: 1, ..PoolCensus::default() };
        assert!(one.needs_another_worker(2, 3));
        assert!(!one.needs_another_worker(1, 3) && !one.needs_another_worker(2, 2));
    }
}
