//! Lowers the processor priority of a daemon's tasks and transfers.
//!
//! They can keep hundreds of threads runnable. At an equal priority, a heartbeat of a worker or coordinator on the same machine
//! waits behind all of them, and a leader is replaced after 0.6 s. Tasks and transfers have the same priority, so neither starves
//! the other.

use rustix::process::{getpid, getpriority_process, setpriority_process};
use rustix::thread::gettid;

/// The default of `nice`: a ninth of the weight. At 5, sleeping tasks wake sooner on a saturated machine, but 128 workers
/// that fetch a program beside the coordinators unseat the leader.
const NICENESS: i32 = 10;

/// Puts the calling thread below its process's main thread. Threads and processes that it starts inherit that.
pub fn lower() {
    // On Linux a niceness belongs to one thread. A sandbox may refuse the calls, which costs only the precedence.
    if let Ok(main) = getpriority_process(Some(getpid())) {
        _ = setpriority_process(Some(gettid()), main + NICENESS);
    }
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
        assert_eq!(lowered.join().unwrap(), (before + NICENESS).min(19));
        assert_eq!(niceness(), before);
    }
}
