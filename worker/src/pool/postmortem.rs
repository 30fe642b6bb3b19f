//! After an executor's death: what it was running, and why it died.

use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::ExitStatus;

use allhands_common::failure::Cause;
use allhands_common::id::{AttemptId, TaskId};
use allhands_common::wire::executor::Begun;
use allhands_store::machine;
use rustix::process::Signal;

use super::seat::{Doom, Seat, Suspended};

/// Exit code of a program that cannot run on this machine and has said why: `EX_CONFIG` of sysexits.h.
const REFUSES: i32 = 78;

/// A task of an attempt, by its index in the batch.
type Task = (AttemptId, u32);

/// The tasks that were running when the executor died, and the one that timed out, if any. Tasks whose outcome
/// arrived do not count.
pub(super) fn running(seat: &Seat) -> (Vec<Task>, Option<Task>) {
    let doom = seat.doom.borrow();
    let mut running = Vec::new();
    let mut culprit = None;
    for task in seat.cell.running(seat.lanes) {
        let begun = Begun { sequence: task.sequence, place: task.index };
        let Some(Suspended { attempt, task: TaskId { index, .. }, .. }) = seat.find(begun) else {
            continue;
        };
        running.push((attempt, index));
        if let Some(Doom::TimedOut { culprits, .. }) = &*doom
            && culprits.contains(&(task.sequence, task.index))
        {
            culprit.get_or_insert((attempt, index));
        }
    }
    (running, culprit)
}

/// Why the executor died. `status` is `None` if it never started. `changed` finds a mapped file in place that was modified.
pub(super) fn cause(
    doom: Option<Doom>,
    status: Option<ExitStatus>,
    was_ready: bool,
    last_words: String,
    changed: impl FnOnce() -> Option<PathBuf>,
) -> Cause {
    let words = match doom {
        Some(Doom::Told) => {
            return Cause::Cancelled { reason: "its executor was ended".to_owned() };
        }
        Some(Doom::TimedOut { limit_ms, .. }) => return Cause::TimedOut { limit_ms },
        Some(Doom::Broken(words)) => words,
        None if was_ready || status.and_then(|status| status.code()) == Some(REFUSES) => String::new(),
        None => "it did not come to allhands::init(): call that first in main, before arguments are read, or put \
                 #[allhands::main] on main"
            .to_owned(),
    };
    let signal = status.and_then(|status| status.signal());
    // Reading past the end of a truncated mapped file raises SIGBUS.
    if signal == Some(Signal::BUS.as_raw())
        && let Some(path) = changed()
    {
        return Cause::SourceChanged { path: path.display().to_string() };
    }
    let words = match signal == Some(Signal::KILL.as_raw()) {
        // The kernel's out-of-memory killer leaves no other trace.
        true => format!(
            "{words} Memory may have run out, of which there are {:.1} GiB for all tasks of this machine: say with \
             `resources` how much one takes",
            machine::memory_bytes() as f64 / f64::from(1 << 30)
        ),
        false => words,
    };
    // Also for a program that does not start: the agent decides after several tries that it cannot run.
    Cause::ExecutorDied {
        signal,
        exit: status.and_then(|status| status.code()),
        stderr_tail: format!("{words}\n{last_words}").trim().to_owned(),
        deaths: 1,
    }
}
