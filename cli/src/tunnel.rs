//! `allhands tunnel`: the remote end of a [tunnel](allhands_common::net::tunnel). It runs on a
//! gateway host, and carries the traffic over standard input and output.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use allhands_common::net::{local, tunnel};
use anyhow::Context;
use tokio::net::unix::pipe::{Receiver, Sender};
use tokio::time::sleep;

/// How often to check whether `allhands down` has removed this executable.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) fn run() -> anyhow::Result<()> {
    let command = std::env::current_exe().context("cannot find the path of this executable")?;
    let served = local::run(async move {
        // The standard streams may be pipes or sockets. Tokio's pipe types work for both.
        let input = Receiver::from_owned_fd_unchecked(nonblocking_fd(io::stdin())?)?;
        let output = Sender::from_owned_fd_unchecked(nonblocking_fd(io::stdout())?)?;
        let removed = async {
            while command.exists() {
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            served = tunnel::exit::serve(input, output) => served,
            () = removed => Ok(()),
        }
    });
    served.flatten().context("cannot forward UDP traffic through the tunnel")
}

fn nonblocking_fd(stream: impl AsFd) -> io::Result<OwnedFd> {
    rustix::io::ioctl_fionbio(&stream, true)?;
    stream.as_fd().try_clone_to_owned()
}
