//! `allhands tunnel`: the far end of a [tunnel](allhands_common::net::tunnel), on the standard streams that `ssh` gives it.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use allhands_common::net::{local, tunnel};
use anyhow::Context;
use tokio::net::unix::pipe::{Receiver, Sender};
use tokio::time::sleep;

/// How often it looks whether `allhands down` has removed the command.
const LOOK: Duration = Duration::from_millis(500);

pub(crate) fn run() -> anyhow::Result<()> {
    let command = std::env::current_exe().context("cannot find the path of this executable")?;
    let served = local::run(async move {
        // They are pipes or sockets, which are read and written alike.
        let input = Receiver::from_owned_fd_unchecked(without_blocking(io::stdin())?)?;
        let output = Sender::from_owned_fd_unchecked(without_blocking(io::stdout())?)?;
        let removed = async {
            while command.exists() {
                sleep(LOOK).await;
            }
        };
        tokio::select! {
            served = tunnel::exit::serve(input, output) => served,
            () = removed => Ok(()),
        }
    });
    served.flatten().context("cannot forward UDP traffic through the tunnel")
}

fn without_blocking(stream: impl AsFd) -> io::Result<OwnedFd> {
    rustix::io::ioctl_fionbio(&stream, true)?;
    stream.as_fd().try_clone_to_owned()
}
