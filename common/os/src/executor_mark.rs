//! The variable that makes a process an executor, and marks all that descend from it.
//!
//! Its value is `PARENT:SOCKET`. A process is an executor only if `PARENT` is the id of its parent,
//! so the subprocesses that inherit the variable are none. `SOCKET` is unique to the executor, so
//! its worker can find them by it.

use std::ffi::{OsStr, OsString};
use std::fmt::Display;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use allhands_variables::ALLHANDS_EXECUTOR;

use crate::proc;

/// The name of the variable.
pub const NAME: &str = ALLHANDS_EXECUTOR;

/// A value of the variable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mark {
    /// A process id, or a word for a descendant that must never take itself for an executor.
    pub parent: String,
    /// Where the executor connects to its worker.
    pub socket: PathBuf,
}

impl Mark {
    pub fn new(parent: impl Display, socket: &Path) -> Self {
        Self { parent: parent.to_string(), socket: socket.into() }
    }

    pub fn of_this_process() -> Option<Self> {
        Self::parse(std::env::var_os(NAME)?.as_bytes())
    }

    /// The mark with which another process was started.
    pub fn of_process(process: i32) -> Option<Self> {
        let variables = proc::initial_environment(process);
        let mut variables = variables.split(|byte| *byte == 0);
        let value = variables.find_map(|one| one.strip_prefix(NAME.as_bytes())?.strip_prefix(b"="));
        Self::parse(value?)
    }

    /// The variable's name and value.
    pub fn into_variable(self) -> (OsString, OsString) {
        let mut value = OsString::from(self.parent + ":");
        value.push(self.socket);
        (NAME.into(), value)
    }

    fn parse(value: &[u8]) -> Option<Self> {
        let (parent, socket) = value.split_at(value.iter().position(|byte| *byte == b':')?);
        Some(Self::new(str::from_utf8(parent).ok()?, OsStr::from_bytes(&socket[1..]).as_ref()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn socket_may_contain_a_colon() {
        let mark = Mark::new(17, "/tmp/a:b/socket".as_ref());
        let (_, value) = mark.clone().into_variable();

        assert_eq!(value, "17:/tmp/a:b/socket");
        assert_eq!(Mark::parse(value.as_bytes()), Some(mark));
    }
}
