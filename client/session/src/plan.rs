//! Tracks how many tasks a program expects to submit in total, and how the program exits. Both
//! appear in the job's status.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use allhands_common::wire::report::Exit;
use allhands_os::sync::{Mutex, MutexGuard};
use allhands_os::termination;

use super::Session;

/// The totals over all of a session's [`Plan`]s.
#[derive(Debug, Default)]
pub(super) struct PlanTotals {
    /// The total tasks of all plans of known size, including dropped ones. A `u128` cannot
    /// overflow.
    expected_tasks: u128,
    /// The number of plans of unknown size.
    unknown_size_plans: usize,
    /// Increases with each new job of the session, so that older plans are ignored. A session gets
    /// a new job after its lease expires.
    generation: u32,
    /// The number of single calls that were submitted in earlier jobs.
    calls_in_earlier_jobs: u64,
}

/// The expected number of tasks from one source of calls, such as a `Parallel`. A known number
/// stays in the job's total after the plan is dropped.
#[derive(Debug)]
pub struct Plan {
    session: Arc<Session>,
    generation: u32,
    expected_tasks: Option<u64>,
}

impl Plan {
    /// Sets how many tasks the source has in all; `None` if that is unknown.
    pub fn set(&mut self, tasks: Option<u64>) {
        let before = std::mem::replace(&mut self.expected_tasks, tasks);
        if before == tasks {
            return;
        }
        let mut plans = self.session.plans();
        if plans.generation != self.generation {
            return;
        }
        plans.expected_tasks =
            plans.expected_tasks + u128::from(tasks.unwrap_or(0)) - u128::from(before.unwrap_or(0));
        plans.unknown_size_plans =
            plans.unknown_size_plans + usize::from(tasks.is_none()) - usize::from(before.is_none());
    }
}

impl Drop for Plan {
    fn drop(&mut self) {
        self.set(self.expected_tasks.or(Some(0)));
    }
}

/// How this process exits, once that is known.
static PROGRAM_EXIT: Mutex<Option<Exit>> = Mutex::new(None);

/// Records how this process exits. Sessions that end afterwards report that to their clusters.
pub fn exit_with(exit: Option<Exit>) {
    *PROGRAM_EXIT.lock() = exit;
}

/// Records the `exit` that the process's status stands for, unless the reason for a failure is
/// known.
pub(crate) fn note_exit_status(exit: Exit) {
    let mut known = PROGRAM_EXIT.lock();
    if !matches!((&*known, &exit), (Some(Exit::Failed(_)), Exit::Failed(_))) {
        *known = Some(exit);
    }
}

static IS_EXITING: AtomicBool = AtomicBool::new(false);

/// Records that the process exits as soon as its sessions have ended.
pub(crate) fn note_exiting() {
    IS_EXITING.store(true, Ordering::SeqCst);
}

/// Whether the process is about to end, whatever its threads are doing.
pub(crate) fn is_ending_abruptly() -> bool {
    IS_EXITING.load(Ordering::SeqCst) || termination::pending_signal().is_some()
}

/// Corrects the record of a program that would have ended well.
pub(crate) fn fail_instead_of_succeeding(reason: &str) {
    if let Some(exit @ Exit::Succeeded) = &mut *PROGRAM_EXIT.lock() {
        *exit = Exit::Failed(reason.to_owned());
    }
}

/// How the program exits, if that is known. A panic is detected here, because it drops sessions
/// before anything can call `exit_with`.
pub(super) fn program_exit() -> Option<Exit> {
    // Ctrl-C also kills the program's subprocesses, which may make `main` fail meanwhile.
    if termination::pending_signal().is_some() {
        return Some(Exit::Interrupted);
    }

    let exit = PROGRAM_EXIT.lock().clone();
    exit.or_else(|| std::thread::panicking().then(|| Exit::Failed("the program panicked".into())))
}

impl Session {
    fn plans(&self) -> MutexGuard<'_, PlanTotals> {
        self.task_plans.lock()
    }

    /// Creates a plan with zero tasks.
    pub fn plan(self: &Arc<Self>) -> Plan {
        Plan {
            session: Arc::clone(self),
            generation: self.plans().generation,
            expected_tasks: Some(0),
        }
    }

    /// Resets the plans for a new job.
    pub(super) fn reset_plans(&self) {
        let calls_in_earlier_jobs = self.submits.total_calls();
        let mut plans = self.plans();
        *plans = PlanTotals {
            generation: plans.generation + 1,
            calls_in_earlier_jobs,
            ..PlanTotals::default()
        };
    }

    /// The job's expected total: the tasks of all plans, plus the calls that were submitted one by
    /// one. Returns `None` while any plan's size is unknown.
    pub(super) fn planned_tasks(&self) -> Option<u64> {
        let submitted = self.submits.total_calls();
        let plans = self.plans();
        u64::try_from(plans.expected_tasks + u128::from(submitted - plans.calls_in_earlier_jobs))
            .ok()
            .filter(|_| plans.unknown_size_plans == 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expected_task_count_of_a_job_is_the_sum_of_its_runs_or_unknown_if_any_is_unknown() {
        let session = Arc::new(Session::default());
        let mut first = session.plan();
        let mut second = session.plan();
        first.set(Some(5000));
        second.set(None);
        assert_eq!(session.planned_tasks(), None);
        second.set(Some(7));
        assert_eq!(session.planned_tasks(), Some(5007));
        first.set(Some(40));
        second.set(None);
        drop((first, second));
        assert_eq!(session.planned_tasks(), Some(40));
    }

    #[test]
    fn new_job_does_not_inherit_the_expected_task_total() {
        let session = Arc::new(Session::default());
        let mut old = session.plan();
        old.set(None);
        session.reset_plans();
        old.set(Some(9));
        session.plan().set(Some(3));
        assert_eq!(session.planned_tasks(), Some(3));
    }
}
