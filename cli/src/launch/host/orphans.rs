//! Handles orphaned processes that tasks have left behind, such as daemons. The supervisor process
//! becomes their parent, and kills them before it exits.

use allhands_os::proc::{self, Stat};
use rustix::process::{
    Pid, Signal, WaitOptions, getpid, kill_process, set_child_subreaper, waitpid,
};

use crate::launch::supervisor::Supervisor;

pub(super) fn become_subreaper() -> std::io::Result<()> {
    Ok(set_child_subreaper(Some(getpid()))?)
}

/// Reaps the orphans that have exited. `supervisor` reaps the daemons itself.
pub(super) fn reap(supervisor: &Supervisor) {
    for orphan in children().filter(|child| !supervisor.contains(*child)) {
        _ = waitpid(Some(orphan), WaitOptions::NOHANG);
    }
}

/// Kills all children, and then their children. Killing a process that `sudo` has started may fail.
pub(super) fn kill_all() {
    let kill = |child: &Pid| {
        kill_process(*child, Signal::KILL).is_ok()
            && waitpid(Some(*child), WaitOptions::empty()).is_ok()
    };
    while children().filter(kill).count() > 0 {}
}

fn children() -> impl Iterator<Item = Pid> {
    let own = getpid().as_raw_pid();
    let is_child = move |id: &i32| Stat::read(*id).is_some_and(|stat| stat.parent_pid == own);
    proc::processes().into_iter().flatten().filter(is_child).filter_map(Pid::from_raw)
}
