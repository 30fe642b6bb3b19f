//! How a worker refuses a job that it cannot run, so that the leader gives it to another.

use std::io::{self, Write};
use std::process::Command;

use allhands_common::chain::chain;
use allhands_common::wire::executor::EXIT_CANNOT_RUN;
use allhands_variables::ALLHANDS_DRIVER_HAS_SAVES;

use super::start::{CommandVariables, start};
use crate::exit;

/// The line with which a start script refuses a worker before 0.1.5, which lacks `feature`.
pub(crate) fn check_for_release(feature: &str) -> String {
    let why = format!("{feature} needs a worker of release 0.1.5 or later: upgrade this one");
    let refuse = format!("echo '{why}' >&2; exit {EXIT_CANNOT_RUN};");
    format!("[ -n \"${{{ALLHANDS_DRIVER_HAS_SAVES}:-}}\" ] || {{ {refuse} }}\n")
}

/// Like [`start`], but ends this process with the reason if the worker cannot run the job.
pub(crate) fn start_or_refuse(mut script: Command) -> CommandVariables {
    script.env(ALLHANDS_DRIVER_HAS_SAVES, "1");
    start(script).unwrap_or_else(|refusal| {
        // With this code, the worker reports these words alone. They have no other way to it.
        _ = writeln!(io::stderr(), "{}", chain(&*refusal));
        exit::at_once(EXIT_CANNOT_RUN)
    })
}
