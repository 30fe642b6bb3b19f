//! Counts the workers of a pool, and decides whether it needs another.
//!
//! A start is a token with the name of its worker, from before the command runs until that worker is seen. So the cluster has the
//! whole count, and `allhands scale` may end at any time.

use std::time::Duration;

use allhands_common::id::TokenId;
use allhands_common::trust::{Token, UnixSeconds};
use allhands_common::wire::admin::{Status, WorkerView};

/// The hexadecimal digits after the pool's name in that of a worker.
pub(super) const DIGITS: usize = 8;

/// A pool at one moment.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Census {
    /// Starts whose workers are there.
    pub(super) joined: Vec<(TokenId, String)>,
    /// Starts whose tokens have expired, each with whether its token was used.
    pub(super) expired: Vec<(TokenId, String, bool)>,
    /// The other starts.
    pub(super) starting: u64,
    /// Workers, including lost ones that may come back.
    pub(super) workers: u64,
    /// The slots of the largest of them.
    pub(super) slots: Option<u32>,
    /// Tasks without a slot. None while a worker has nothing to do: they wait for something else then.
    pub(super) waiting: u64,
}

impl Census {
    /// `tokens` must have been read before `status`, or a worker that has just joined may be in neither. A lost worker counts
    /// for `idle_timeout`, after which it leaves.
    pub(super) fn take(
        pool: &str,
        idle_timeout: Duration,
        tokens: Vec<(TokenId, Token)>,
        status: &Status,
        now: UnixSeconds,
    ) -> Self {
        let is_own = |name: &str| {
            let digits = name.rsplit_once('-').filter(|(of, _)| *of == pool);
            digits.is_some_and(|(_, digits)| {
                digits.len() == DIGITS && u32::from_str_radix(digits, 16).is_ok()
            })
        };
        let own = || status.workers.iter().filter(|one| is_own(&one.name));
        let counts = |one: &&WorkerView| {
            one.lost.as_ref().is_none_or(|lost| u128::from(lost.ago_ms) < idle_timeout.as_millis())
        };
        let ready = || status.workers.iter().filter(|one| one.state() == "ready");
        // Workers are given more tasks than they have slots.
        let queued: u64 =
            ready().map(|one| one.tasks.saturating_sub(one.resources.cpus.into())).sum();
        let has_idle = ready().any(|one| one.tasks == 0 && one.refuses.is_none());
        let mut census = Self {
            workers: own().filter(counts).count() as u64,
            slots: own().map(|one| one.resources.cpus).max(),
            waiting: if has_idle { 0 } else { status.pending + queued },
            ..Self::default()
        };
        for (id, Token { name, until, uses, .. }) in tokens {
            match name.filter(|name| is_own(name)) {
                Some(name) if own().any(|one| one.name == name) => census.joined.push((id, name)),
                Some(name) if until < now => census.expired.push((id, name, uses == 0)),
                Some(_) => census.starting += 1,
                None => {}
            }
        }
        census
    }

    pub(super) const fn size(&self) -> u64 {
        self.workers + self.starting
    }

    /// Whether `waiting` tasks can use another worker. While its `slots` are unknown, one starts at a time.
    pub(super) fn needs_another(&self, waiting: u64, slots: Option<u32>, max: u64) -> bool {
        let coming = self.starting.saturating_mul(slots.map_or(u64::MAX, u64::from));
        self.size() < max && waiting > coming
    }
}

#[cfg(test)]
mod tests {
    use allhands_common::id::{CoordinatorId, Term, WorkerId};
    use allhands_common::resources::Resources;
    use allhands_common::wire::admin::Loss;

    use super::*;

    /// Each worker has two slots, a number of tasks, and may have been lost some seconds ago.
    fn census(pending: u64, workers: &[(&str, u64, Option<u64>)]) -> Census {
        let workers = workers.iter().map(|(name, tasks, lost)| WorkerView {
            worker: WorkerId(1),
            name: (*name).to_owned(),
            present: lost.is_none(),
            draining: false,
            resources: Resources::cpus(2),
            tasks: *tasks,
            refuses: None,
            lost: lost.map(|seconds| Loss { ago_ms: 1000 * seconds, silent: true }),
        });
        let status = Status {
            term: Term(1),
            leader: CoordinatorId(1),
            coordinators: vec![],
            workers: workers.collect(),
            jobs: 1,
            pending,
            running: 0,
            idle_slots: 0,
            protocol: 0,
        };
        Census::take("gpu", Duration::from_secs(60), vec![], &status, UnixSeconds(0))
    }

    #[test]
    fn a_pool_has_its_own_workers_and_those_that_may_come_back() {
        let others =
            [("gpu-1", 2, None), ("gpu-big-0000000a", 2, None), ("gpu-0000000b", 0, Some(61))];
        assert_eq!(census(0, &others).size(), 0);
        assert_eq!(
            census(0, &[("gpu-0000000a", 2, None), ("gpu-0000000b", 0, Some(59))]).size(),
            2
        );
    }

    #[test]
    fn tasks_wait_for_slots_only_if_no_worker_is_idle() {
        assert_eq!(census(7, &[]).waiting, 7);
        assert_eq!(census(7, &[("a", 5, None), ("b", 0, Some(1))]).waiting, 10);
        assert_eq!(census(7, &[("a", 5, None), ("b", 0, None)]).waiting, 0);
    }

    #[test]
    fn starts_under_way_count_as_slots_and_against_the_most() {
        let one = Census { starting: 1, workers: 1, ..Census::default() };
        assert!(one.needs_another(5, Some(4), 3));
        assert!(!one.needs_another(4, Some(4), 3) && !one.needs_another(5, Some(4), 2));
        assert!(!one.needs_another(500, None, 3) && Census::default().needs_another(1, None, 3));
    }
}
