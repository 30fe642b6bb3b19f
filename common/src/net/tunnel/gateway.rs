//! The SSH hosts through which a cluster can be reached, as its directory names them.

use std::fmt;
use std::process::Command;

use crate::net::access::Role;
use crate::net::identity::Identity;
use crate::net::place::ADDRESSES_FILE;

/// The file in a cluster's directory that has a gateway on each line: `HOST`, or `HOST COMMAND`.
pub const GATEWAYS_FILE: &str = "ssh";

/// A host that `ssh` reaches, and from which UDP reaches the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gateway {
    /// As `ssh` takes it.
    pub host: String,
    /// What starts `allhands` in a shell there.
    pub command: String,
}

impl Gateway {
    /// The gateways of the cluster's directory in which the folder of `identity` lies. Daemons have none.
    pub fn of(identity: &Identity) -> Vec<Self> {
        let is_person = matches!(identity.own().role, Role::Client | Role::Admin);
        let directory = identity.place().parent();
        let directory = directory.filter(|one| is_person && one.join(ADDRESSES_FILE).is_file());
        let text = directory.and_then(|one| std::fs::read_to_string(one.join(GATEWAYS_FILE)).ok());
        parse(&text.unwrap_or_default())
    }

    /// `ssh` with `options` to this host. It never asks: nobody may be there to answer.
    pub fn ssh(&self, options: &[&str]) -> Command {
        let mut ssh = Command::new("ssh");
        ssh.args(["-T", "-o", "BatchMode=yes", "-o", "ServerAliveInterval=10"]);
        ssh.args(["-o", "RemoteCommand=none"]);
        ssh.args(options).args(["--", &self.host]);
        ssh
    }
}

/// Its line in the file.
impl fmt::Display for Gateway {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.host, self.command)
    }
}

fn parse(text: &str) -> Vec<Gateway> {
    let lines =
        text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let gateways = lines.map(|line| {
        let (host, command) = line.split_once(char::is_whitespace).unwrap_or((line, "allhands"));
        Gateway { host: host.to_owned(), command: command.trim().to_owned() }
    });
    gateways.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_of_the_ssh_gateway_file_parses_as_a_host_and_an_optional_command() {
        let lines: Vec<_> = parse("# bastion\nme@a\n\n b\t '/my home/allhands'\n")
            .iter()
            .map(Gateway::to_string)
            .collect();
        assert_eq!(lines, ["me@a allhands", "b '/my home/allhands'"]);
    }
}
