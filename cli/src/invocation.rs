//! Builds the command line with which this process starts another `allhands` process from its own
//! executable.

use std::ffi::OsString;
use std::path::PathBuf;

use anyhow::Context;

/// The leading arguments that make this executable act as the `allhands` command. There are none,
/// unless another program embeds the command.
#[derive(Debug, Clone)]
pub(crate) struct Invocation {
    leading_arguments: Vec<OsString>,
}

impl Invocation {
    /// Finds the leading arguments by comparing this process's arguments with `words`, which were
    /// passed to [`main_with`](crate::main_with).
    pub(crate) fn new(words: &[OsString]) -> Self {
        let all = std::env::args_os();
        let before = (all.len() + 1).saturating_sub(words.len().max(1));
        Self { leading_arguments: all.take(before).skip(1).collect() }
    }

    /// The executable and the full argument list that run the command with `arguments`.
    pub(crate) fn command_line(
        &self,
        arguments: &[OsString],
    ) -> anyhow::Result<(PathBuf, Vec<OsString>)> {
        let executable =
            std::env::current_exe().context("cannot find the path of this executable")?;
        Ok((executable, self.leading_arguments.iter().chain(arguments).cloned().collect()))
    }
}
