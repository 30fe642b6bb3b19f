//! Pools: the kinds of workers that `allhands scale` can start. A task that only a pool's workers
//! can run waits for such a worker instead of failing.

use core::time::Duration;

use allhands_common::program::Platform;
use allhands_common::resources::Resources;
use allhands_common::time::Instant;

use super::Workers;

/// How long a pool is remembered after its last request. This gives `allhands scale` time to
/// restart or to reconnect.
const POOL_TTL: Duration = Duration::from_secs(30);

impl Workers {
    pub(in crate::dispatch) fn note_pool(
        &mut self,
        now: Instant,
        offer: &Resources,
        arch: Option<&str>,
    ) {
        self.pools.retain(|_, until| now < *until);
        self.pools.insert((offer.clone(), arch.map(Into::into)), now + POOL_TTL);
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
