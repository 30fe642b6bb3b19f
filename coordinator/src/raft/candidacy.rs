//! Decides whether this node may start an election.
//!
//! A node that hardly gets a core cannot tell a silent leader from its own unread messages, and would be no better as a leader.
//! An election then only adds load. So a starved node waits longer, as in Lifeguard (Dadgar, Phillips and Currey, 2018). It
//! still votes, so a healthy node replaces a dead leader as soon as ever.

use std::time::Duration;

use openraft::Instant as _;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::config::HEARTBEAT_MS;
use super::machine::Machine;
use super::types::TypeConfig;

type Raft = openraft::Raft<TypeConfig, Machine>;

/// A node is starved while its timers are this late on average.
const STARVED_LATENESS: Duration = Duration::from_millis(20);

/// The average is over about this many timers.
const TIMERS: u32 = 16;

/// No timer counts as later than this, so that one pause is not starvation.
const LATENESS_MAX: Duration = Duration::from_millis(200);

/// The election timeout of a starved node.
const STARVED_TIMEOUT: Duration = Duration::from_secs(10);

/// How late this thread's timers have been.
#[derive(Debug, Default)]
struct Lateness(Duration);

impl Lateness {
    fn add(&mut self, late: Duration) {
        self.0 = (self.0 * (TIMERS - 1) + late.min(LATENESS_MAX)) / TIMERS;
    }

    fn is_starved(&self) -> bool {
        self.0 >= STARVED_LATENESS
    }
}

/// Allows and forbids elections until openraft stops. None starts unless `may_stand` is true.
pub(super) async fn govern(raft: Raft, may_stand: watch::Receiver<bool>) {
    let mut lateness = Lateness::default();
    loop {
        let due = Instant::now() + Duration::from_millis(HEARTBEAT_MS);
        sleep_until(due).await;
        lateness.add(due.elapsed());
        let mut waits = false;
        if lateness.is_starved() {
            let heard = raft.with_raft_state(|state| state.vote_last_modified());
            let Ok(heard) = heard.await else { return };
            waits = heard.is_some_and(|at| at.elapsed() < STARVED_TIMEOUT);
        }
        raft.runtime_config().elect(*may_stand.borrow() && !waits);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coordinator_counts_as_short_of_cpu_only_while_its_timers_keep_firing_late() {
        let mut lateness = Lateness::default();
        lateness.add(Duration::from_mins(1));
        assert!(!lateness.is_starved());
        (0..4).for_each(|_| lateness.add(Duration::from_millis(100)));
        assert!(lateness.is_starved());
        (0..TIMERS).for_each(|_| lateness.add(Duration::from_millis(1)));
        assert!(!lateness.is_starved());
    }
}
