//! The end of a program that has ended well: it waits for the calls that it has submitted.
//!
//! A handle on a cluster may be dropped before it is known how the program ends. Its session then
//! *lingers*, until its calls have ended or the program has.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use allhands_calls::language;
use allhands_common::wire::report::Exit;
use allhands_os::exit_status;
use allhands_os::sync::Mutex;
use allhands_protocol::JobKind;

use crate::Session;
use crate::notice::notice;
use crate::plan::{self, program_exit};
use crate::thread::{RunningSession, running_sessions};

/// How long a program waits before it says why it has not ended.
const NOTICE_DELAY: Duration = Duration::from_secs(2);

/// How long the leader has to say whether tasks have left calls behind.
const SUMMARY_TIMEOUT: Duration = Duration::from_secs(3);

/// How often it is asked again. Each question makes it scan every batch.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

static IS_END_EXPECTED: AtomicBool = AtomicBool::new(false);

static LINGERING: Mutex<Vec<Arc<RunningSession>>> = Mutex::new(Vec::new());

/// Notes that this process is a Rust program, which will say when it ends. A test does not.
pub fn expect_end() {
    IS_END_EXPECTED.store(true, Ordering::Relaxed);
}

/// Waits for the submitted calls of all sessions, unless the program is failing. `is_last` means
/// that the program will ask for no more results.
pub fn wait_for_calls(is_last: bool) {
    if is_failing() {
        return;
    }

    let mut notice_at = Some(Instant::now() + NOTICE_DELAY);
    for running in running_sessions() {
        running.session.wait_for_wanted_calls(is_last, &mut |count| {
            if notice_at.take_if(|at| *at <= Instant::now()).is_some() {
                notice(format_args!(
                    "the program has ended, and waits for its unfinished calls: {count}. Ctrl-C \
                     cancels them"
                ));
            }
        });
    }
}

/// Makes a program that would have ended well fail, for this `reason`.
pub fn fail(reason: &str) {
    exit_status::fail_at_exit();
    plan::fail_instead_of_succeeding(reason);
}

fn is_failing() -> bool {
    program_exit().is_some_and(|exit| exit != Exit::Succeeded)
}

/// Ends the sessions that have outlived their handles.
pub fn end_lingering() {
    let all = std::mem::take(&mut *LINGERING.lock());
    all.iter().for_each(|running| running.end());
}

impl Drop for RunningSession {
    fn drop(&mut self) {
        match self.session.must_linger() {
            true => linger(self.heir()),
            false => self.end(),
        }
    }
}

/// Keeps `running` until its calls have ended.
fn linger(running: Arc<RunningSession>) {
    LINGERING.lock().push(Arc::clone(&running));

    // Without this thread, the session stays until the program ends.
    let thread = std::thread::Builder::new().name("allhands-linger".into());
    _ = thread.spawn(move || {
        running.session.wait_for_wanted_calls(true, &mut |_| ());
        running.end();
        LINGERING.lock().retain(|other| !Arc::ptr_eq(other, &running));
    });
}

impl Session {
    /// Whether a failure of a call that nobody has read makes the program fail.
    pub(crate) fn is_strict(&self) -> bool {
        IS_END_EXPECTED.load(Ordering::Relaxed)
            && !language::is_python()
            && self.job_kind() == JobKind::Ordinary
    }

    /// Whether this session, which has lost its last handle, has calls to wait for.
    fn must_linger(&self) -> bool {
        let is_open = || !self.state().is_closing;
        self.is_strict() && !is_failing() && is_open() && self.count_wanted_calls() > 0
    }

    /// Waits for the calls that the program has submitted so far, and for those that its tasks have
    /// left behind. Tells `waiting` their number now and then.
    fn wait_for_wanted_calls(&self, is_last: bool, waiting: &mut dyn FnMut(u64)) {
        if self.job_kind() != JobKind::Ordinary {
            return;
        }
        let submitted = self.submits.total_calls();
        self.submits.wait_for_wanted(POLL_INTERVAL, waiting);

        // The leader counts all open calls alike. Some may be meant to go on for ever, and another
        // thread may keep adding more.
        let are_all_wanted = || {
            !self.has_abandoning_tasks.load(Ordering::Relaxed)
                && (is_last || self.count_running() == 0)
                && self.submits.total_calls() == submitted
        };
        while self.has_any_task_ended.load(Ordering::Relaxed)
            && are_all_wanted()
            && let Ok(summary) = self.job_summary(SUMMARY_TIMEOUT)
            && summary.open_executions > self.count_running() as u64
        {
            // The program's own are unwanted by now. They take their children with them.
            self.cancel_running_calls();
            waiting(summary.open_executions);
            self.pause(POLL_INTERVAL);
        }
    }
}
