//! Lowers the CPU priority of bulk work: the threads that read and write blob chunks, and CPU-bound
//! executors.
//!
//! Bulk work can keep hundreds of threads runnable. At equal priority, the heartbeats of a worker
//! or coordinator on the same machine would wait behind those threads, and a leader is replaced
//! after 0.6 s of silence. Both kinds of bulk work get the same priority, so neither starves the
//! other. Executors whose tasks mostly wait keep their priority: they delay nobody, and would only
//! wake later.

use rustix::process::{Pid, getpid, getpriority_process, setpriority_pgrp, setpriority_process};
use rustix::thread::{CapabilitySet, capabilities, gettid};

/// The same increment as the `nice` command's default, which gives a ninth of the scheduling
/// weight. An increment of 5 is too small: the Raft leader is then replaced when 128 workers on its
/// machine fetch a program.
const NICE_INCREMENT: i32 = 10;

/// Lowers the calling thread's priority below that of the main thread. New threads and child
/// processes inherit the lower priority.
pub fn lower() {
    // On Linux, each thread has its own niceness. If a sandbox refuses these calls, the priority
    // simply stays the same.
    if let Some(low) = target_niceness() {
        _ = setpriority_process(Some(gettid()), low);
    }
}

/// Lowers the priority of all threads in the process group of `leader`, unless the leader's is
/// already that low.
pub fn lower_group(leader: Pid) {
    if let Some(low) = target_niceness()
        && getpriority_process(Some(leader)).is_ok_and(|niceness| niceness < low)
    {
        _ = setpriority_pgrp(Some(leader), low);
    }
}

/// Whether [`lower_group`] works on processes of other users. Root in a container usually lacks
/// that capability.
pub fn can_lower_other_users() -> bool {
    capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::SYS_NICE))
}

fn target_niceness() -> Option<i32> {
    Some((getpriority_process(Some(getpid())).ok()? + NICE_INCREMENT).min(19))
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn lowering_affects_only_the_calling_thread_and_does_not_add_up() {
        let niceness = || getpriority_process(Some(gettid())).unwrap();
        let before = niceness();
        let lowered = thread::spawn(move || {
            lower();
            lower();
            niceness()
        });
        assert_eq!(lowered.join().unwrap(), (before + NICE_INCREMENT).min(19));
        assert_eq!(niceness(), before);
    }
}
