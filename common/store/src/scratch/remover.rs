//! Removes a temporary directory if its process ends without doing so, as after Ctrl-C or SIGKILL.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// A shell script that removes the directory `$1` once its standard input closes, which happens
/// when the parent ends. It ignores signals that are sent to the whole program.
const CLEANUP_SCRIPT: &str = r#"trap "" HUP INT TERM; read -r _; exec rm -rf -- "$1""#;

/// A shell that waits for this process to end. Dropping this kills the shell, without removing
/// anything.
#[derive(Debug)]
pub(super) struct Remover(Child);

impl Remover {
    /// Starts the shell. Returns `None` if that fails, in which case a leftover directory is
    /// removed by the next program that starts on this machine.
    pub(super) fn start(directory: &Path) -> Option<Self> {
        let directory = std::path::absolute(directory).ok()?;
        let mut shell = Command::new("sh");
        shell.args(["-c", CLEANUP_SCRIPT, "allhands-remover"]).arg(directory).current_dir("/");
        // Do not keep the program's output pipes open: their reader would wait.
        shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        shell.process_group(0).spawn().ok().map(Self)
    }
}

impl Drop for Remover {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}
