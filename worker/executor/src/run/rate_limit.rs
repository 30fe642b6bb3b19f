//! Limits how many calls an executor describes for the history: all slow calls, and a sample of the
//! quick ones.

use std::time::{Duration, Instant};

use allhands_os::sync::Mutex;

/// The interval between tokens. It is about a thousand times the cost of formatting and sending one
/// description.
const TOKEN_INTERVAL: Duration = Duration::from_millis(50);

/// The bucket's capacity.
const BURST: u32 = 32;

/// A token bucket, stored as the time at which it is full again.
#[derive(Default)]
pub(super) struct RateLimit(Mutex<Option<Instant>>);

impl RateLimit {
    /// Takes a token. Returns `false` if there is none.
    pub(super) fn take(&self, now: Instant) -> bool {
        let mut full = self.0.lock();
        let next = full.map_or(now, |full| full.max(now)) + TOKEN_INTERVAL;
        let may = next <= now + TOKEN_INTERVAL * BURST;
        if may {
            *full = Some(next);
        }
        may
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limit_allows_a_burst_then_a_steady_rate() {
        let rate_limit = RateLimit::default();
        let start = Instant::now();
        let taken = |now| (0..1000).filter(|_| rate_limit.take(now)).count() as u32;
        assert_eq!(
            [0, 3, 1000].map(|times| taken(start + TOKEN_INTERVAL * times)),
            [BURST, 3, BURST]
        );
    }
}
