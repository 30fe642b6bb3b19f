//! Spaces the handshakes of workers and programs, so that a thousand that dial at once leave time for those that are connected.

use std::sync::Arc;
use std::time::Duration;

use allhands_common::net::endpoint::HANDSHAKES_MAX;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};

/// The time between the starts of two handshakes: about twice what one costs.
const INTERVAL: Duration = Duration::from_millis(1);

/// Newcomers that wait or shake hands. Further ones are refused and dial again. The rest of the endpoint's limit is left to other
/// coordinators, which have three connections each.
const NEWCOMERS_MAX: usize = HANDSHAKES_MAX - 32;

#[derive(Debug)]
pub(crate) struct Pace {
    next: Instant,
    room: Arc<Semaphore>,
}

/// A newcomer's place in the queue. Drop it once the handshake is over.
#[derive(Debug)]
pub(crate) struct Turn {
    at: Instant,
    _room: OwnedSemaphorePermit,
}

impl Pace {
    pub(crate) fn new(now: Instant) -> Self {
        Self { next: now, room: Arc::new(Semaphore::new(NEWCOMERS_MAX)) }
    }

    /// The next free turn; `None` if too many newcomers wait.
    pub(crate) fn turn(&mut self, now: Instant) -> Option<Turn> {
        let _room = Arc::clone(&self.room).try_acquire_owned().ok()?;
        let at = self.next.max(now);
        self.next = at + INTERVAL;
        Some(Turn { at, _room })
    }
}

impl Turn {
    pub(crate) async fn wait(&self) {
        // Even a timer that is due takes up to a millisecond.
        if self.at > Instant::now() {
            sleep_until(self.at).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn simultaneous_dials_are_paced_and_a_single_one_is_not() {
        let now = Instant::now();
        let mut pace = Pace::new(now);
        let turns: Vec<Turn> = (0..1000).filter_map(|_| pace.turn(now)).collect();
        assert_eq!(turns.len(), NEWCOMERS_MAX);
        assert!(turns.iter().zip(0..).all(|(turn, before)| turn.at == now + INTERVAL * before));
        drop(turns);
        let later = now + Duration::from_secs(1);
        assert_eq!(pace.turn(later).unwrap().at, later);
    }
}
