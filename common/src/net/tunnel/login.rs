//! The process of a tunnel, such as `ssh`. It ends when its standard input closes, so also when
//! this process is killed.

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

/// How long a login may take. Through a jump host on another continent it takes some four seconds.
pub const LOGIN_TIMEOUT: Duration = Duration::from_secs(12);

/// A tunnel that is silent for so long is broken. That leaves time for a login within a session's
/// lease.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The most that is read of a banner, or kept of an error.
const LOGIN_OUTPUT_BYTES_MAX: u64 = 64 << 10;

/// A running tunnel process, whose remote end has sent its greeting.
pub(super) struct TunnelProcess {
    pub(super) input: UnixStream,
    pub(super) output: BufReader<UnixStream>,
    _process: KillOnDrop,
}

struct KillOnDrop(Child);

impl TunnelProcess {
    /// Starts the process and waits for the greeting. The error is the last line of its standard
    /// error.
    pub(super) async fn start(gateway: &Gateway) -> Result<Self, String> {
        let (mut login, errors) = Self::spawn(gateway)
            .map_err(|error| format!("cannot start it ({error}); is it installed?"))?;
        let last_error = tokio::spawn(last_line(errors));
        let deadline = Instant::now() + LOGIN_TIMEOUT;
        let late = |_| format!("the tunnel did not open within {} s", LOGIN_TIMEOUT.as_secs());
        if timeout_at(deadline, login.skip_banner()).await.map_err(late)? {
            return Ok(login);
        }
        drop(login);
        let reason = timeout_at(deadline, last_error).await.ok().and_then(Result::ok).flatten();
        let reason = reason
            .unwrap_or_else(|| format!("`{} tunnel` ended without answering", gateway.command));
        // The command may be missing because `allhands up` had copied it there, and the cluster
        // removed it when it shut down for being idle.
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

    /// Uses sockets, and not tokio's processes, which would take over the program's `SIGCHLD`.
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
        // Ctrl-C must not end it: the program still has to cancel its job.
        let process = KillOnDrop(command.process_group(0).spawn()?);
        let output = BufReader::with_capacity(BUFFER_BYTES, output);
        Ok((Self { input, output, _process: process }, errors))
    }

    /// Reads past what the login shell prints. Returns whether the exit's greeting came.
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
        let Ok(1..) = (&mut errors).take(LOGIN_OUTPUT_BYTES_MAX).read_until(b'\n', &mut line).await else {
            return last;
        };
        let line = String::from_utf8_lossy(&line).replace(char::is_control, "");
        last = Some(line).filter(|line| !line.trim().is_empty()).or(last);
    }
}

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // Both fail only if the program has reaped it.
        _ = self.0.kill();
        _ = self.0.wait();
    }
}
