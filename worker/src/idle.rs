//! Decides when a worker with an idle timeout leaves. It never does so with a blob or a result that only it has.

use std::time::Duration;

use tokio::time::Instant;

/// The longest pause between two checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How long a worker stays after its last blob has gone. The worker that took the blob may have begun to drain meanwhile, and
/// then the leader gives it back.
const SETTLE: Duration = Duration::from_secs(1);

/// What ties a worker to its cluster at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tie {
    NoLeader,
    Tasks,
    /// Blobs that it was told to keep, or results that nobody has fetched.
    Data,
    Nothing,
}

/// What a worker should do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wish {
    Stay,
    /// Ask the leader to move its blobs.
    HandOver,
    Leave,
}

#[derive(Debug)]
pub(crate) struct Idle {
    timeout: Duration,
    /// How long it waits for a leader.
    alone_max: Duration,
    /// When it last had a leader, had tasks, and had any tie.
    led: Instant,
    busy: Instant,
    tied: Instant,
    checked_at: Instant,
    wish: Wish,
}

impl Idle {
    pub(crate) fn new(timeout: Duration, alone_max: Duration, now: Instant) -> Self {
        let (alone_max, wish) = (alone_max.max(timeout), Wish::Stay);
        Self { timeout, alone_max, led: now, busy: now, tied: now, checked_at: now, wish }
    }

    pub(crate) fn next_check_at(&self) -> Instant {
        self.checked_at + CHECK_INTERVAL
    }

    /// Returns the wish if it has changed.
    pub(crate) fn check(&mut self, tie: Tie, now: Instant) -> Option<Wish> {
        self.checked_at = now;
        match tie {
            Tie::NoLeader => (self.busy, self.tied) = (now, now),
            Tie::Tasks => (self.led, self.busy, self.tied) = (now, now, now),
            Tie::Data => (self.led, self.tied) = (now, now),
            Tie::Nothing => self.led = now,
        }
        let wish = if now - self.led >= self.alone_max {
            Wish::Leave
        } else if now - self.busy < self.timeout {
            Wish::Stay
        } else if now - self.tied < SETTLE {
            Wish::HandOver
        } else {
            Wish::Leave
        };
        (std::mem::replace(&mut self.wish, wish) != wish).then_some(wish)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The changes of the wish, with a timeout of 10 s and 60 s without a leader.
    fn wishes(checks: &[(u64, Tie)]) -> Vec<(u64, Wish)> {
        let (start, seconds) = (Instant::now(), Duration::from_secs);
        let mut idle = Idle::new(seconds(10), seconds(60), start);
        let check = |(at, tie): &(u64, Tie)| Some((*at, idle.check(*tie, start + seconds(*at))?));
        checks.iter().filter_map(check).collect()
    }

    #[test]
    fn idle_timeout_counts_from_the_last_task() {
        let looks = [(5, Tie::Tasks), (14, Tie::Nothing), (15, Tie::Nothing)];
        assert_eq!(wishes(&looks), [(15, Wish::Leave)]);
    }

    #[test]
    fn worker_past_its_idle_timeout_accepts_tasks_until_its_blobs_are_copied_elsewhere() {
        let looks = [
            (10, Tie::Data),
            (900, Tie::Data),
            (901, Tie::Tasks),
            (911, Tie::Data),
            (912, Tie::Nothing),
        ];
        let expected =
            [(10, Wish::HandOver), (901, Wish::Stay), (911, Wish::HandOver), (912, Wish::Leave)];
        assert_eq!(wishes(&looks), expected);
    }

    #[test]
    fn idle_worker_waits_out_an_election_but_exits_if_the_cluster_is_gone() {
        let looks =
            [(59, Tie::NoLeader), (60, Tie::Nothing), (119, Tie::NoLeader), (120, Tie::NoLeader)];
        assert_eq!(wishes(&looks), [(120, Wish::Leave)]);
    }
}
