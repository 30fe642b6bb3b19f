//! Rate-limits the logging of a recurring error: once when it is new, then at intervals.

use std::time::{Duration, Instant};

/// The interval at which the same error is logged again, so that a truncated log still shows it.
const REPEAT_AFTER: Duration = Duration::from_secs(30);

/// The last logged error, and when it was logged.
#[derive(Debug, Default)]
pub struct LogThrottle(Option<(String, Instant)>);

impl LogThrottle {
    /// Whether to log `cause` now: it differs from the last one, or was not logged recently.
    pub fn should_log(&mut self, cause: &str, now: Instant) -> bool {
        let is_repeat =
            |(logged, at): &(String, Instant)| logged == cause && now - *at < REPEAT_AFTER;
        if self.0.as_ref().is_some_and(is_repeat) {
            return false;
        }
        self.0 = Some((cause.to_owned(), now));
        true
    }

    /// Forgets the last logged error, after a recovery. Returns whether there was one.
    pub fn clear(&mut self) -> bool {
        self.0.take().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_warnings_are_throttled_and_new_ones_are_not() {
        let now = Instant::now();
        let mut complaint = LogThrottle::default();
        assert!(!complaint.clear());
        assert!(complaint.should_log("a", now) && !complaint.should_log("a", now));
        assert!(complaint.should_log("b", now) && complaint.should_log("a", now));
        let later = now + REPEAT_AFTER;
        assert!(complaint.should_log("a", later) && !complaint.should_log("a", later));
        assert!(complaint.clear());
        assert!(complaint.should_log("a", later));
    }
}
