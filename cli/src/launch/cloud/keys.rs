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

use anyhow::{Context, anyhow, ensure};

use super::Machine;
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

    pub(crate) fn write_config(&self, coordinators: &[&Machine]) -> anyhow::Result<()> {
        let hosts = coordinators.iter().filter_map(|machine| {
            Some(format!(
                "Host {}\n  HostName {}\n",
                machine.name,
                machine.public_address.as_ref()?
            ))
        });
        let dir =
            self.0.to_string_lossy().replace('\\', r"\\").replace('"', "\\\"").replace('%', "%%");
        let text = hosts.collect::<String>() + &include_str!("ssh_config").replace("{dir}", &dir);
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
