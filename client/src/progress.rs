//! The progress of a running call.

mod display;
mod items;

pub(crate) use display::{Callback, ProgressDisplay};
pub(crate) use items::ItemCounter;

use std::time::Duration;

/// The progress of a call. In a [loop](crate::iter), `done` and `total` count items, not tasks.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Progress {
    /// Tasks that have ended.
    pub done: u64,
    /// Tasks that have failed. These are included in `done`.
    pub failed: u64,
    /// The total number of tasks, if the iterator of calls knows its length or has ended.
    pub total: Option<u64>,
    /// The time since the call began.
    pub elapsed: Duration,
}

impl Progress {
    /// Tasks that ended per second, so far.
    pub fn rate(&self) -> f64 {
        let seconds = self.elapsed.as_secs_f64();
        if seconds > 0.0 { self.done as f64 / seconds } else { 0.0 }
    }

    /// The remaining time at the current rate, if it can be estimated.
    pub fn remaining(&self) -> Option<Duration> {
        let left = self.total?.saturating_sub(self.done) as f64;
        Duration::try_from_secs_f64(left / self.rate()).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remaining_time_is_estimated_from_the_rate() {
        let progress =
            Progress { done: 20, failed: 0, total: Some(50), elapsed: Duration::from_secs(2) };
        assert_eq!(progress.remaining(), Some(Duration::from_secs(3)));
        let nothing = Progress { done: 0, total: Some(5), ..progress };
        assert_eq!(nothing.remaining(), None);
    }
}
