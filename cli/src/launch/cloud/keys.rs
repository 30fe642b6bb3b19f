//! The SSH keys of a cluster in a cloud. The user's own keys and known hosts stay untouched.
//!
//! ```text
//! DIR/cloud/login    logs in to all machines, and never leaves this one
//! DIR/cloud/host     the coordinators' host key, so that even the first login is verified
//! DIR/cloud/fetch    lets a worker copy the command from a coordinator, and do nothing else
//! DIR/cloud/config   for `ssh -F`: the coordinators' names and current addresses
//! ```

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use allhands_os::shell::quote_lossy;
use anyhow::{Context, anyhow, ensure};

use super::{Machine, Network};
use crate::directory::{self, PRIVATE_MODE};

pub(crate) const KEYS_DIR: &str = "cloud";

#[derive(Debug)]
pub(crate) struct Keys(PathBuf);

impl Keys {
    pub(crate) fn in_cluster_dir(dir: &Path) -> Self {
        Self(dir.join(KEYS_DIR))
    }

    pub(crate) fn create_missing(&self) -> anyhow::Result<()> {
        directory::create(&self.0, PRIVATE_MODE)?;
        for name in ["login", "host", "fetch"] {
            let path = self.0.join(name);
            if path.with_extension("pub").exists() {
                continue;
            }
            // An interrupted run may have left the private half.
            _ = fs::remove_file(&path);
            let mut keygen = Command::new("ssh-keygen");
            keygen.args(["-q", "-t", "ed25519", "-N", "", "-C", name, "-f"]).arg(&path);
            let output = keygen.output().map_err(|error| {
                anyhow!("cannot run `ssh-keygen`: {error}; install OpenSSH's client")
            })?;
            let cause = String::from_utf8_lossy(&output.stderr);
            ensure!(output.status.success(), "cannot create {}: {}", path.display(), cause.trim());
        }
        let known = format!("coordinator {}\n", self.read("host.pub")?);
        directory::write_private(&self.0.join("known_hosts"), known.as_bytes())
    }

    pub(super) fn read(&self, name: &str) -> anyhow::Result<String> {
        let path = self.0.join(name);
        let text =
            fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        Ok(text.trim_end().to_owned())
    }

    pub(crate) fn config_path(&self) -> PathBuf {
        self.0.join("config")
    }

    pub(crate) fn write_config(
        &self,
        coordinators: &[&Machine],
        network: &Network,
    ) -> anyhow::Result<()> {
        let mut hosts = String::new();
        for machine in coordinators {
            let Some(address) = machine.login_address(network) else { continue };
            hosts += &format!("Host {}\n  HostName {address}\n", machine.name);
            if network.is_private
                && let Some(command) = users_proxy(address)?
            {
                hosts += &format!("  ProxyCommand {command}\n");
            }
        }
        let dir =
            self.0.to_string_lossy().replace('\\', r"\\").replace('"', "\\\"").replace('%', "%%");
        let text = hosts + &include_str!("ssh_config").replace("{dir}", &dir);
        directory::write_private(&self.config_path(), text.as_bytes())
    }

    /// Succeeds once the coordinator `name` has run its boot script.
    pub(crate) fn try_login(&self, name: &str) -> anyhow::Result<()> {
        let mut ssh = Command::new("ssh");
        ssh.arg("-F").arg(self.config_path()).args(["--", name, "true"]);
        let output = ssh.output().context("cannot run `ssh`")?;
        let cause = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{}", cause.trim().lines().last().unwrap_or_default());
        Ok(())
    }
}

/// The command through which the user's own SSH configuration reaches `address`, if any.
fn users_proxy(address: &str) -> anyhow::Result<Option<String>> {
    let output =
        Command::new("ssh").args(["-G", "--", address]).output().context("cannot run `ssh`")?;
    let cause = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "cannot read your SSH configuration: {}", cause.trim());
    Ok(String::from_utf8_lossy(&output.stdout).lines().find_map(proxy_command))
}

fn proxy_command(setting: &str) -> Option<String> {
    match setting.split_once(' ')? {
        ("proxycommand", command) => Some(command.to_owned()),
        // With `ProxyJump`, the jump hosts would be looked up in our configuration.
        ("proxyjump", hosts) => {
            let hosts = hosts.replace('%', "%%");
            let (jumps, last) = match hosts.rsplit_once(',') {
                Some((first, last)) => (format!("-J {} ", quote_lossy(first)), last),
                None => (String::new(), &*hosts),
            };
            Some(format!("ssh {jumps}-W %h:%p {}", quote_lossy(format!("ssh://{last}"))))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jump_hosts_become_a_command_that_reads_the_users_configuration() {
        for (setting, command) in [
            ("proxyjump gate", Some("ssh -W %h:%p ssh://gate")),
            (
                "proxyjump a,b,me@[10.0.0.1]:23",
                Some("ssh -J a,b -W %h:%p 'ssh://me@[10.0.0.1]:23'"),
            ),
            ("proxycommand nc %h %p", Some("nc %h %p")),
            ("proxyusefdpass no", None),
        ] {
            assert_eq!(proxy_command(setting).as_deref(), command);
        }
    }
}
