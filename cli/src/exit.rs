//! Exit codes, and the one place where errors are printed.

use std::io::{self, Write};
use std::process::ExitCode;

use allhands_common::chain::chain;

use crate::operator::AdminError;
use crate::output::printable;

/// The exit codes, for `--help`.
pub(crate) const CODES_HELP: &str = "\
Exit codes:
  0    success
  1    failure; see standard error
  2    invalid command line
  3    job, batch or task not found
  4    no coordinator answered as the leader
  5    the named nodes are not safe to stop
  6    the cluster runs, but without some of its hosts
  7    `status --check` has found no worker that accepts tasks
  130  interrupted by a second Ctrl-C or SIGTERM
`run` and `collect` exit with the program's status if it has one.
`parallel` exits with the number of failed commands, or with 255.";

const FAILED: u8 = 1;
const USAGE_ERROR: u8 = 2;
const NOT_FOUND: u8 = 3;
const NO_LEADER: u8 = 4;
const NOT_SAFE_TO_STOP: u8 = 5;
const SOME_HOSTS_FAILED: u8 = 6;
const NO_SLOTS: u8 = 7;
/// The code that shells use for a command ended by Ctrl-C.
pub(crate) const INTERRUPTED: u8 = 130;

/// `allhands up` has started a cluster, but not on all hosts.
#[derive(Debug, thiserror::Error)]
#[error(
    "the cluster runs without {failed} of its {total} hosts: fix the errors above, and pass those \
     hosts to `allhands up` again"
)]
pub(crate) struct SomeHostsFailed {
    pub(crate) failed: usize,
    pub(crate) total: usize,
}

/// `allhands status --check` has found a leader, but nothing that could run a task.
#[derive(Debug, thiserror::Error)]
#[error(
    "the cluster answers, but no worker accepts tasks: start one, or repair those that are listed"
)]
pub(crate) struct NoSlots;

/// The command ends with this status, and has nothing more to say.
#[derive(Debug, thiserror::Error)]
#[error("exit status {0}")]
pub(crate) struct Status(pub(crate) u8);

/// Ends an executor.
#[expect(clippy::exit, clippy::disallowed_methods, reason = "an executor has no main to return to")]
pub(crate) fn at_once(code: i32) -> ! {
    std::process::exit(code)
}

/// Prints a usage error, or the requested help.
pub(crate) fn report_usage_error(error: &clap::Error) -> ExitCode {
    // A failure to print cannot be reported.
    let _ = error.print();
    ExitCode::from(if error.use_stderr() { USAGE_ERROR } else { 0 })
}

/// Prints the error, if any, and returns the exit code.
pub(crate) fn report_result(result: anyhow::Result<()>) -> ExitCode {
    let Err(error) = result else {
        return ExitCode::SUCCESS;
    };
    if let Some(usage) = error.downcast_ref() {
        return report_usage_error(usage);
    }
    if let Some(Status(status)) = error.downcast_ref() {
        return ExitCode::from(*status);
    }
    if is_broken_pipe(&error) {
        return ExitCode::SUCCESS;
    }
    // A failure to print cannot be reported.
    let text = chain(&*error);
    let lines: Vec<_> = text.lines().map(printable).collect();
    let _ = writeln!(io::stderr(), "error: {}", lines.join("\n"));
    ExitCode::from(match error.downcast_ref() {
        Some(AdminError::NotFound { .. }) => NOT_FOUND,
        Some(AdminError::NoLeader { .. }) => NO_LEADER,
        Some(AdminError::NotSafe { .. }) => NOT_SAFE_TO_STOP,
        None if error.is::<SomeHostsFailed>() => SOME_HOSTS_FAILED,
        None if error.is::<NoSlots>() => NO_SLOTS,
        Some(AdminError::Refused { .. } | AdminError::Unexpected) | None => FAILED,
    })
}

/// Whether the reader of our output has closed it, as in `allhands jobs | head -1`.
pub(crate) fn is_broken_pipe(error: &anyhow::Error) -> bool {
    let broken = |error: &io::Error| error.kind() == io::ErrorKind::BrokenPipe;
    error.downcast_ref().is_some_and(broken)
}
