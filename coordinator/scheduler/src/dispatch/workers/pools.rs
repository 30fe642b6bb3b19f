//! Pools: the kinds of workers that `allhands scale` can start. A task that only a pool's workers
//! can run waits for such a worker instead of failing. A worker that is lost or drains counts as a
//! pool for a while, because a cloud will probably replace it.

use alloc::string::String;
use core::time::Duration;

use allhands_common::id::WorkerId;
use allhands_common::program::Platform;
use allhands_common::resources::Resources;
use allhands_common::time::Instant;

use super::Workers;

/// How long a pool is remembered after its last request. This gives `allhands scale` time to
/// restart or to reconnect.
const POOL_TTL: Duration = Duration::from_secs(30);

/// How long a cloud may take to replace a machine.
pub(in crate::dispatch) const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(600);

impl Workers {
    pub(in crate::dispatch) fn note_pool(
        &mut self,
        now: Instant,
        offer: &Resources,
        arch: Option<&str>,
    ) {
        self.expect_workers(now, (offer.clone(), arch.map(Into::into)), POOL_TTL);
    }

    pub(super) fn expect_replacement(&mut self, now: Instant, id: WorkerId) {
        if let Some(worker) = self.get(&id) {
            let kind = (worker.capacity.clone(), Some(worker.platform.arch.clone()));
            self.expect_workers(now, kind, REPLACEMENT_TIMEOUT);
        }
    }

    /// Like [`Self::expect_replacement`], for a worker that was lost together with the last leader.
    pub(super) fn expect_replacement_with(&mut self, now: Instant, capacity: Resources) {
        self.expect_workers(now, (capacity, None), REPLACEMENT_TIMEOUT);
    }

    fn expect_workers(&mut self, now: Instant, kind: (Resources, Option<String>), wait: Duration) {
        self.pools.retain(|_, until| now < *until);
        let until = self.pools.entry(kind).or_insert(now);
        *until = (*until).max(now + wait);
    }

    /// Whether a pool can start a worker with the resources or the processor architecture that all
    /// present workers lack. Returns `false` if the tasks cannot run for some other reason.
    pub(in crate::dispatch) fn can_pool_provide(
        &self,
        now: Instant,
        platform: &Platform,
        need: &Resources,
    ) -> bool {
        self.pools.iter().any(|((offer, arch), until)| {
            let mut able =
                self.values().filter(|worker| worker.is_usable() && need.fits(&worker.capacity));
            now < *until
                && need.fits(offer)
                && arch.as_ref().is_none_or(|arch| platform.runs_on(arch))
                && !able.any(|worker| arch.is_none() || platform.runs_on(&worker.platform.arch))
        })
    }
}
