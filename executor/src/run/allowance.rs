//! How many calls an executor puts into words for the history: all that are slow, and a few of those that are quick.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// One more call is allowed so often. A text and its messages take a thousandth of that.
const EVERY: Duration = Duration::from_millis(50);

/// So many calls are allowed at once.
const BURST: u32 = 32;

/// A token bucket, as the moment at which it is full again.
#[derive(Default)]
pub(super) struct Allowance(Mutex<Option<Instant>>);

impl Allowance {
    /// Whether there may be one more.
    pub(super) fn take(&self, now: Instant) -> bool {
        let mut full = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let next = full.map_or(now, |full| full.max(now)) + EVERY;
        let may = next <= now + EVERY * BURST;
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
    fn a_burst_is_allowed_and_then_a_rate() {
        let (allowance, start) = (Allowance::default(), Instant::now());
        let taken = |now| (0..1000).filter(|_| allowance.take(now)).count() as u32;
        assert_eq!([0, 3, 1000].map(|times| taken(start + EVERY * times)), [BURST, 3, BURST]);
    }
}
