//! Keeps the end of a start command's standard error, which says why a worker was refused.
//!
//! The command may be the worker itself, and outlive `allhands scale`. So its output must not
//! depend on this process: it passes through a `tee`, which ends with its input.

use std::collections::VecDeque;
use std::io::{self, BufReader, PipeWriter, Read as _};
use std::process::Command;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use crate::output::printable;

/// Enough for a refusal that lists several quotas, and little enough for one log line of a job.
const TAIL_BYTES_MAX: usize = 768;

/// How long to wait for the end of the output, which a child of the command may keep open.
const END_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct ErrorTail(watch::Receiver<VecDeque<u8>>);

impl ErrorTail {
    /// Also returns the standard error for the command. Its bytes appear on our own too.
    pub(super) fn start() -> io::Result<(Self, PipeWriter)> {
        let (input, command_errors) = io::pipe()?;
        let (copy, copy_writer) = io::pipe()?;
        let mut tee = Command::new("/bin/sh")
            .args(["-c", "trap '' HUP INT PIPE TERM; exec tee /dev/stderr"])
            .stdin(input)
            .stdout(io::stderr())
            .stderr(copy_writer)
            .spawn()?;
        let (sender, receiver) = watch::channel(VecDeque::new());
        std::thread::Builder::new().spawn(move || {
            for byte in BufReader::new(copy).bytes().map_while(Result::ok) {
                sender.send_modify(|tail| {
                    if tail.len() == TAIL_BYTES_MAX {
                        tail.pop_front();
                    }
                    tail.push_back(byte);
                });
            }
            tee.wait()
        })?;
        Ok((Self(receiver), command_errors))
    }

    /// The last output of a command that has exited, as one line.
    pub(super) async fn text(&mut self) -> String {
        _ = timeout(END_TIMEOUT, self.0.wait_for(|_| false)).await;
        let bytes = Vec::from(self.0.borrow().clone());
        let text = String::from_utf8_lossy(&bytes);
        let cut = (bytes.len() == TAIL_BYTES_MAX).then_some("…");
        let words = cut.into_iter().chain(text.split_whitespace());
        words.map(printable).collect::<Vec<_>>().join(" ")
    }
}
