//! Ends the jobs of a Rust program that a signal or `process::exit` ends, so that they do not keep
//! their slots until their leases expire.
//!
//! The program's threads still run meanwhile. Those that wait for calls are not woken, or they
//! would act on an error that only says that the process is ending.

use std::sync::OnceLock;
use std::sync::mpsc::channel;
use std::thread::Builder;
use std::time::Duration;

use allhands_common::wire::report::Exit;
use allhands_os::exit_status::{self, Step};
use allhands_os::{proc, termination};
use allhands_protocol::JobKind;
use rustix::process::Signal;

use crate::plan;
use crate::thread::{has_sessions, running_sessions};

/// How long a cluster that does not answer may delay Ctrl-C. The lease then ends the job.
const SIGNAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The same for an exit, which also has to print what tasks have printed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(4);

/// The status with which a program says that it was interrupted, by the shell's convention.
const INTERRUPTED_STATUS: u8 = 130;

/// The threads that run the user's loggers and listeners, and without which calls cannot end. The
/// kernel keeps 15 bytes of a name.
const VITAL_THREADS: [&str; 3] = ["allhands-sessio", "allhands-print", "allhands-listen"];

static BEFORE_EXIT: OnceLock<fn(bool)> = OnceLock::new();

/// Makes a signal or an exit end this process's jobs. Call this before each session starts: a
/// program that has none keeps its signals to itself.
pub fn watch() {
    termination::watch(on_signal);
    exit_status::add_step(Step::Sessions, on_exit);
}

/// Has `finish` do what the end of `main` does before the sessions end, if the program exits
/// without getting there. Its argument says whether it should wait for the program's calls.
pub fn finish_with(finish: fn(bool)) {
    BEFORE_EXIT.get_or_init(|| finish);
}

fn on_signal(signal: Signal) {
    // Nobody has asked to cancel anything if a terminal is closed or a machine shuts down.
    let cancels_named_runs = signal == Signal::INT;
    end_sessions_within(SIGNAL_TIMEOUT, cancels_named_runs);
}

fn on_exit(status: Option<u8>) {
    if !has_sessions() {
        return;
    }

    // This thread's thread-locals are destroyed, so another stands in for it. That gets the same
    // name, by which it knows not to wait for this one.
    let name = proc::thread_name();
    let name = String::from_utf8_lossy(&name).trim_end_matches(['\0', '\n']).to_owned();
    let may_wait = status == Some(0) && !VITAL_THREADS.contains(&name.as_str());

    let stand_in = Builder::new().name(name).spawn(move || {
        if let Some(status) = status {
            plan::note_exit_status(exit_of(status));
        }
        if let Some(finish) = BEFORE_EXIT.get() {
            finish(may_wait);
        }

        plan::note_exiting();
        end_sessions_within(EXIT_TIMEOUT, status == Some(INTERRUPTED_STATUS));
    });
    if let Ok(stand_in) = stand_in {
        _ = stand_in.join();
    }
}

fn exit_of(status: u8) -> Exit {
    match status {
        0 => Exit::Succeeded,
        INTERRUPTED_STATUS => Exit::Interrupted,
        _ => Exit::Failed(format!("the program exited with status {status}")),
    }
}

/// Gives up after `timeout`, since any step may need a lock that a stopped thread holds.
fn end_sessions_within(timeout: Duration, cancels_named_runs: bool) {
    let (working, has_ended) = channel::<()>();
    _ = Builder::new().name("allhands-end".into()).spawn(move || {
        end_sessions(cancels_named_runs);
        drop(working);
    });

    _ = has_ended.recv_timeout(timeout);
}

fn end_sessions(cancels_named_runs: bool) {
    let sessions = running_sessions();

    // All are closed first, so that a cluster that does not answer delays no other.
    for running in &sessions {
        if cancels_named_runs && running.session.job_kind() == JobKind::NamedRuns {
            running.session.cancel_job("the program was interrupted".into());
        }
        running.close();
    }

    sessions.iter().for_each(|running| running.end());
}
