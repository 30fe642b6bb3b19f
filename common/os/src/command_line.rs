//! Brings a program's command line to its executors on other machines.
//!
//! Workers of all releases start the program without arguments. The executor finds the arguments in
//! an environment variable, and re-executes itself with them. Environment variables are sent again
//! with every batch, so a command line above 1 KiB is appended to the executable file instead.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::OnceLock;

use allhands_variables::ALLHANDS_COMMAND_LINE;

use crate::hex;
use crate::proc::OWN_EXECUTABLE;

/// The largest command line that is sent in the environment variable. A coordinator stores about
/// this much anyway for each call that a task submits.
const VARIABLE_BYTES_MAX: usize = 1 << 10;

/// The program's name and arguments, separated by zero bytes.
static COMMAND_LINE: OnceLock<Vec<u8>> = OnceLock::new();

/// Makes executors start with this program's name and `arguments`. Only the first call counts.
pub fn set(arguments: &[OsString]) {
    COMMAND_LINE.get_or_init(|| {
        let name = std::env::args_os().next().unwrap_or_default();
        let words = [&name].into_iter().chain(arguments).map(|word| word.as_bytes());
        words.collect::<Vec<_>>().join(&0)
    });
}

/// The command line, if it is too large for the environment variable and must be appended to the
/// executable that workers get.
pub fn executable_trailer() -> Option<&'static [u8]> {
    COMMAND_LINE.get().map(Vec::as_slice).filter(|line| line.len() > VARIABLE_BYTES_MAX)
}

/// The name and value of the environment variable that carries the command line to executors.
pub fn environment_variable() -> Option<(&'static str, String)> {
    let value = match executable_trailer() {
        Some(line) => format!("@{}", line.len()),
        None => hex::encode(COMMAND_LINE.get()?),
    };
    Some((ALLHANDS_COMMAND_LINE, value))
}

/// Re-executes this executor with its program's command line, if the environment carries one.
///
/// # Errors
/// The command line cannot be read, or the program cannot be started with it.
pub fn reexec_if_needed() -> io::Result<()> {
    let Ok(value) = std::env::var(ALLHANDS_COMMAND_LINE) else { return Ok(()) };
    let line = match value.strip_prefix('@') {
        Some(bytes) => read_executable_trailer(bytes.parse().map_err(io::Error::other)?)?,
        None => hex::decode(&value).ok_or(io::ErrorKind::InvalidData)?,
    };
    let mut words = line.split(|byte| *byte == 0).map(OsStr::from_bytes);
    let name = words.next().unwrap_or_default();
    Err(Command::new(OWN_EXECUTABLE)
        .arg0(name)
        .args(words)
        .env_remove(ALLHANDS_COMMAND_LINE)
        .exec())
}

fn read_executable_trailer(bytes: u32) -> io::Result<Vec<u8>> {
    let mut file = File::open(OWN_EXECUTABLE)?;
    let mut line = Vec::new();
    file.seek(SeekFrom::End(-i64::from(bytes)))?;
    file.read_to_end(&mut line)?;
    Ok(line)
}
