//! `allhands tunnel`: the remote end of a [tunnel](allhands_common::net::tunnel). It runs on a
//! gateway host, and carries the traffic over standard input and output.

use std::fs::File;
use std::io;
use std::net::{Shutdown, TcpStream};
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

/// Connects the standard streams to a TCP port, for the dashboard.
pub(crate) fn forward_tcp(address: &str) -> anyhow::Result<()> {
    let mut from =
        TcpStream::connect(address).with_context(|| format!("cannot connect to {address}"))?;
    from.set_nodelay(true)?;
    let mut to = from.try_clone()?;
    // Write to the descriptor directly, because `Stdout` is line-buffered.
    let mut output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    // Browsers may drop a connection at any time, so copy errors are ignored. The `dyn` reader
    // keeps `io::copy` from using `splice(2)`, which would hold the pipe's lock.
    std::thread::spawn(move || {
        _ = io::copy::<dyn io::Read, _>(&mut io::stdin(), &mut to);
        _ = to.shutdown(Shutdown::Both);
    });
    _ = io::copy::<dyn io::Read, _>(&mut from, &mut output);
    Ok(())
}

fn nonblocking_fd(stream: impl AsFd) -> io::Result<OwnedFd> {
    rustix::io::ioctl_fionbio(&stream, true)?;
    stream.as_fd().try_clone_to_owned()
}
