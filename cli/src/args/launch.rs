//! Arguments of `allhands up` and `allhands down`, which manage a cluster on machines where the
//! user has only an ordinary account.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use allhands_common::net::host_port;
use clap::{Args, Subcommand};

use super::{parse_coordinator_count, units};

#[derive(Debug, Args)]
pub(crate) struct UpArgs {
    /// The hosts, as `ssh` destinations. Add =ADDRESS if the other hosts must reach one at a
    /// different address [default: the nodes of this Slurm allocation, and the cluster's known
    /// hosts]
    #[arg(value_name = "HOST[=ADDRESS]")]
    pub(crate) hosts: Vec<Destination>,
    #[command(flatten)]
    pub(crate) of: ClusterDirArgs,
    /// How many of the first hosts are also coordinators: 1, 3 or 5 [default: 1]
    #[arg(long, value_name = "N", value_parser = parse_coordinator_count)]
    pub(crate) coordinators: Option<u32>,
    /// Run no worker on the coordinators' hosts, for example on a login node
    #[arg(long)]
    pub(crate) dedicated: bool,
    /// Stop the cluster and remove its files after this long without a job [default: 1h, or as last
    /// time]
    #[arg(long, value_name = "TIME", value_parser = units::parse_nonzero_duration)]
    pub(crate) idle_timeout: Option<Duration>,
    /// The directory for the cluster's files on new hosts [default: the home directory, or /var/tmp
    /// if that is a network mount; under Slurm TMPDIR]
    #[arg(long, value_name = "DIR")]
    pub(crate) host_dir: Option<String>,
    /// Listen on PORT, PORT+1 and PORT+2 on the given hosts, for example to match firewall rules. A
    /// running coordinator cannot change its port [default: any free ports]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..65534))]
    pub(crate) port: Option<u16>,
    /// A release archive (built by `packaging/dist --arch`) for hosts whose processor differs from
    /// this machine's; repeatable [default: as last time]
    #[arg(long = "archive", value_name = "FILE")]
    pub(crate) archives: Vec<PathBuf>,
    /// Flags of `allhands worker` for the named hosts, as in `-- --resource gpu=1`
    #[arg(last = true, value_name = "WORKER FLAGS")]
    pub(crate) worker_flags: Vec<String>,
}

/// Selects a cluster that `allhands up` started, by its local directory.
#[derive(Debug, Args)]
pub(crate) struct ClusterDirArgs {
    /// The cluster's directory on this machine [default: $ALLHANDS_CLUSTER if `allhands up` made
    /// that directory, else ~/.allhands-up (under Slurm, ~/.allhands-up-JOB)]
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
}

/// A host as it is named on the command line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Destination {
    pub(crate) name: String,
    /// The host name or IP address, in a form to which `:PORT` can be appended.
    pub(crate) address: Option<String>,
}

impl FromStr for Destination {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (name, address) = text.split_once('=').map_or((text, None), |(a, b)| (a, Some(b)));
        let is_forbidden =
            |letter: char| letter.is_whitespace() || letter.is_control() || letter == ',';
        if name.is_empty() || name.starts_with(['-', '#']) || name.contains(is_forbidden) {
            return Err("expected HOST or USER@HOST; give each host as a separate argument");
        }
        if address
            .is_some_and(|address| host_port::split_host_port(&format!("{address}:1")).is_err())
        {
            return Err(
                "expected a host name or IP address without a port after `=`, as in 10.0.0.1 or [fd00::1]",
            );
        }
        Ok(Self { name: name.to_owned(), address: address.map(str::to_owned) })
    }
}

/// The internal commands that `allhands up` and `allhands down` run on a host. `dir` is the
/// cluster's directory on that host.
#[derive(Debug, Subcommand)]
pub(crate) enum HostCommand {
    /// Serve the requests of `allhands up` on standard input and output
    Answer { dir: PathBuf, address: Option<String> },
    /// Start and supervise the daemons that `allhands up` assigned to this host
    Keep { dir: PathBuf },
    /// Stop this host's daemons
    End { dir: PathBuf },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ssh_host_argument_parses_as_a_name_with_an_optional_ip_address() {
        let read = |text: &str| text.parse().map(|Destination { name, address }| (name, address));
        assert_eq!(read("me@a"), Ok(("me@a".into(), None)));
        assert_eq!(read("a=[fd00::1]"), Ok(("a".into(), Some("[fd00::1]".into()))));
        for wrong in ["", "a,b", "a b", "-oProxyCommand", "a=", "a=b:1", "=b"] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }
}
