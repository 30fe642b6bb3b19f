//! Asks whether a leader answers, and whether it has slots.

use std::time::{Duration, Instant};

use allhands_calls::error::{Error, ErrorKind, Result};

use crate::Session;

/// How often a leader without slots is asked again.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Session {
    /// Waits until a leader answers and has slots, and returns their number.
    ///
    /// # Errors
    /// That has not happened within `timeout`, or the session has ended.
    pub fn check_ready(&self, timeout: Duration) -> Result<u32> {
        let began = Instant::now();
        let left = || timeout.saturating_sub(began.elapsed());

        if !self.ping(left())? {
            let fatal_error = self.fatal_error();
            return Err(Error::new(ErrorKind::NoAnswer { waited: timeout, fatal_error }));
        }

        // A leader tells of each change of its slots at once, and its answer has followed those
        // messages. A new leader has no slots until the workers have found it.
        loop {
            if let slots @ 1.. = self.slots() {
                return Ok(slots);
            }

            self.pause(POLL_INTERVAL.min(left()));
            if left().is_zero() || !self.ping(left())? {
                return Err(Error::new(ErrorKind::NoSlots { waited: timeout }));
            }
        }
    }
}
