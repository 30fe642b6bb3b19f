//! Notices that the kernel may have killed a task's subprocess for lack of memory.
//!
//! Such a task often returns a truncated result as if all were well. The kernel does not say whom it has killed, so every
//! executor that had a subprocess at the time is suspect. It kills itself before it sends an outcome or a call. Its worker
//! then treats it like one that the kernel has killed.

use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Mutex, PoisonError};

use allhands_store::{children, machine};
use rustix::time::{ClockId, clock_gettime};

/// Without a subprocess, the count of kills is read this rarely: that takes up to 100 µs. An old count can only make tasks run
/// again needlessly.
const RECOUNT_MS: i64 = 2000;

/// The kernel's counters, as of the last check.
pub(crate) struct Subprocesses {
    checked_ms: AtomicI64,
    counts: Mutex<Counts>,
}

struct Counts {
    at_ms: i64,
    kills: u64,
    page_faults: i64,
}

impl Counts {
    fn read() -> Self {
        // In this order, a child that is killed in between shows in the next page faults too.
        let page_faults = children::page_faults();
        Self { at_ms: coarse_ms(), page_faults, kills: machine::out_of_memory_kills() }
    }
}

impl Subprocesses {
    pub(crate) fn new() -> Self {
        Self { checked_ms: AtomicI64::new(0), counts: Mutex::new(Counts::read()) }
    }

    /// Whether the kernel has killed a process since the last check, while this one had a child.
    ///
    /// Short tasks pay for no system call: no process starts, fills the memory and dies within one tick of the clock.
    #[inline]
    pub(crate) fn may_be_killed(&self) -> bool {
        let now_ms = coarse_ms();
        now_ms != self.checked_ms.load(Ordering::Relaxed) && self.check(now_ms)
    }

    #[cold]
    fn check(&self, now_ms: i64) -> bool {
        let mut counts = self.counts.lock().unwrap_or_else(PoisonError::into_inner);
        let had_child = children::exist() || children::page_faults() != counts.page_faults;
        if had_child || now_ms - counts.at_ms >= RECOUNT_MS {
            let newer = Counts::read();
            if had_child && newer.kills > counts.kills {
                // The counts stay, so that the tasks of other threads get the same answer.
                return true;
            }
            *counts = newer;
        }
        self.checked_ms.store(now_ms, Ordering::Relaxed);
        false
    }
}

#[inline]
fn coarse_ms() -> i64 {
    let time = clock_gettime(ClockId::MonotonicCoarse);
    time.tv_sec * 1000 + time.tv_nsec / 1_000_000
}
