//! The kinds of workers that `allhands scale` can start. Tasks that only those can run wait for them.

use core::time::Duration;

use allhands_common::resources::Resources;
use allhands_common::time::Instant;

use super::Workers;

/// How long a pool counts after its last question: time for a restart, or for a new tunnel.
const SILENCE_MAX: Duration = Duration::from_secs(30);

impl Workers {
    pub(in crate::dispatch) fn note_pool(&mut self, now: Instant, offer: &Resources) {
        self.pools.retain(|_, until| now < *until);
        self.pools.insert(offer.clone(), now + SILENCE_MAX);
    }

    /// Whether a pool has the resources that all present workers lack. It is no help against other obstacles.
    pub(in crate::dispatch) fn awaits_pool(&self, now: Instant, need: &Resources) -> bool {
        self.pools.iter().any(|(offer, until)| now < *until && need.fits(offer))
            && !self.values().any(|worker| worker.usable() && need.fits(&worker.total))
    }
}
