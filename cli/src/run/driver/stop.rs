//! Ends the program of a cancelled job: first with SIGTERM, and after its grace with SIGKILL.

use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process_group, test_kill_process_group};

#[derive(Debug)]
pub(super) struct Stopper {
    /// The program's process group.
    group: Pid,
    /// When it has got SIGTERM, and its grace.
    stop: Option<(Instant, Duration)>,
    pub(super) has_killed: bool,
}

impl Stopper {
    pub(super) const fn new(group: Pid) -> Self {
        Self { group, stop: None, has_killed: false }
    }

    /// Returns whether this order is the first. A later one may shorten the grace.
    pub(super) fn order(&mut self, grace: Duration) -> bool {
        let is_first = self.stop.is_none();
        self.stop.get_or_insert_with(|| (Instant::now(), grace)).1 = grace;
        if is_first && !grace.is_zero() {
            _ = kill_process_group(self.group, Signal::TERM);
            // A stopped process would not run its handler.
            _ = kill_process_group(self.group, Signal::CONT);
        }
        is_first
    }

    /// Kills the program if its grace is over, and returns whether it is still using that. A shell
    /// dies of the signal at once, while its command may be saving.
    pub(super) fn enforce(&mut self) -> bool {
        let Some((since, grace)) = self.stop.filter(|_| !self.has_killed) else { return false };
        if since.elapsed() >= grace {
            self.has_killed = kill_process_group(self.group, Signal::KILL).is_ok();
            return false;
        }
        test_kill_process_group(self.group).is_ok()
    }
}
