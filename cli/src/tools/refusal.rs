//! How a worker refuses a job that it cannot run, so that the leader gives it to another.

use std::io::{self, Write};
use std::process::Command;

use allhands_common::chain::chain;
use allhands_common::wire::executor::EXIT_CANNOT_RUN;

use super::start::{CommandVariables, start};
use crate::exit;

/// Like [`start`], but ends this process with the reason if the worker cannot run the job.
pub(crate) fn start_or_refuse(script: Command) -> CommandVariables {
    start(script).unwrap_or_else(|refusal| {
        // With this code, the worker reports these words alone. They have no other way to it.
        _ = writeln!(io::stderr(), "{}", chain(&*refusal));
        exit::at_once(EXIT_CANNOT_RUN)
    })
}
