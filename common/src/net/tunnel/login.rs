//! Starts the child process behind a tunnel, such as `ssh`. The child exits when its stdin closes,
//! so it also exits if this process is killed.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::process::Child;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::time::{Instant, timeout_at};

use super::gateway::Gateway;
use super::stream::{BUFFER_BYTES, GREETING};
use crate::net::spawn::spawn;

/// How long a login may take. Through a jump host on another continent it takes some four seconds.
pub const LOGIN_TIMEOUT: Duration = Duration::from_secs(12);

/// A tunnel that is silent for this long counts as broken. This leaves time to log in again before
/// the cluster expires the session.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum size of the login banner, and of one line of the child's stderr.
const LOGIN_OUTPUT_BYTES_MAX: u64 = 64 << 10;

/// A running tunnel process, whose remote end has sent its greeting.
pub(super) struct TunnelProcess {
    pub(super) input: UnixStream,
    pub(super) output: BufReader<UnixStream>,
    _process: KillOnDrop,
}

struct KillOnDrop(Child);

impl TunnelProcess {
    /// Starts the child and waits for the remote end's greeting. On failure, returns the last line
    /// of the child's stderr.
    pub(super) async fn start(gateway: &Gateway) -> Result<Self, String> {
        let (mut login, errors) = Self::spawn(gateway)
            .map_err(|error| format!("cannot start it ({error}); is it installed?"))?;
        let last_error = spawn(last_line(errors));
        let deadline = Instant::now() + LOGIN_TIMEOUT;
        let late = |_| format!("the tunnel did not open within {} s", LOGIN_TIMEOUT.as_secs());
        if timeout_at(deadline, login.skip_banner()).await.map_err(late)? {
            return Ok(login);
        }
        drop(login);
        let reason = timeout_at(deadline, last_error).await.ok().and_then(Result::ok).flatten();
        let reason = reason
            .unwrap_or_else(|| format!("`{} tunnel` ended without answering", gateway.command));
        // `allhands up` copies the executable to the host, and an idle cluster removes that copy
        // when it shuts down. So a missing command suggests that the cluster has ended.
        match gateway.host.is_some()
            && gateway.command.contains('/')
            && (reason.contains("No such file") || reason.contains("not found"))
        {
            true => {
                Err(format!("{reason}; if the cluster has ended, `allhands up` starts it again"))
            }
            false => Err(reason),
        }
    }

    /// Spawns the child with Unix sockets as its standard streams. `tokio::process` is avoided,
    /// because it would take over the program's `SIGCHLD` handler.
    fn spawn(gateway: &Gateway) -> io::Result<(Self, UnixStream)> {
        let pair = || {
            let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
            ours.set_nonblocking(true)?;
            io::Result::Ok((UnixStream::from_std(ours)?, OwnedFd::from(theirs)))
        };
        let (input, stdin) = pair()?;
        let (output, stdout) = pair()?;
        let (errors, stderr) = pair()?;
        let mut command = gateway.allhands_command("tunnel");
        command.stdin(stdin).stdout(stdout).stderr(stderr);
        // A separate process group keeps Ctrl-C from killing the tunnel, which the program still
        // needs to cancel its job.
        let process = KillOnDrop(command.process_group(0).spawn()?);
        let output = BufReader::with_capacity(BUFFER_BYTES, output);
        Ok((Self { input, output, _process: process }, errors))
    }

    /// Skips the login shell's output. Returns whether the greeting of `allhands tunnel` followed.
    async fn skip_banner(&mut self) -> bool {
        let mut output = (&mut self.output).take(LOGIN_OUTPUT_BYTES_MAX);
        let mut line = Vec::new();
        while matches!(output.read_until(b'\n', &mut line).await, Ok(1..)) {
            if line.ends_with(GREETING) {
                return true;
            }
        }
        false
    }
}

async fn last_line(errors: UnixStream) -> Option<String> {
    let mut errors = BufReader::new(errors);
    let mut last = None;
    loop {
        let mut line = Vec::new();
        let Ok(1..) = (&mut errors).take(LOGIN_OUTPUT_BYTES_MAX).read_until(b'\n', &mut line).await
        else {
            return last;
        };
        let line = String::from_utf8_lossy(&line).replace(char::is_control, "");
        last = Some(line).filter(|line| !line.trim().is_empty()).or(last);
    }
}

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // These calls fail only if the user's program has already reaped the child.
        _ = self.0.kill();
        _ = self.0.wait();
    }
}
