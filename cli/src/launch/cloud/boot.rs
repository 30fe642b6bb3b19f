//! The scripts that machines run as root at their first boot. Each begins by arming the
//! [`watchdog`].
//!
//! A coordinator's machine then waits for `up`, like any host. A worker copies the command from a
//! coordinator and joins with a token, so it needs nothing more from the user's machine.

use std::path::Path;
use std::time::Duration;

use allhands_common::net::join::JoinToken;
use allhands_os::shell::quote_lossy;
use anyhow::{Context, ensure};

use super::Lifetime;
use super::fleet::{Fleet, take_flag};
use super::keys::Keys;
use crate::args::{Provider, SpotProvider};
use crate::join;
use crate::launch::watchdog;

/// The home of the user that `boot.sh` creates.
pub(crate) const HOME: &str = "/home/allhands";

/// How long a machine may take from its creation until it can be used.
pub(crate) const BOOT_TIMEOUT: Duration = Duration::from_mins(10);

/// How long the script of `--setup` may run, in addition.
const SETUP_TIMEOUT: Duration = Duration::from_mins(20);

/// EC2 takes a boot script of 16 KiB, and our own part has about half of that.
const SETUP_BYTES_MAX: usize = 6000;

pub(super) fn read_setup(path: &Path) -> anyhow::Result<String> {
    let text = std::fs::read_to_string(path)
        .with_context(|| format!("cannot read {}: give --setup a script", path.display()))?;
    ensure!(
        quote_lossy(&text).len() <= SETUP_BYTES_MAX,
        "{} takes {} bytes of a machine's boot script, which has room for {SETUP_BYTES_MAX}: let \
         the script of --setup download the rest",
        path.display(),
        quote_lossy(&text).len()
    );
    Ok(text)
}

impl Fleet {
    pub(crate) fn worker_boot_timeout(&self) -> Duration {
        if self.setup.is_some() { BOOT_TIMEOUT + SETUP_TIMEOUT } else { BOOT_TIMEOUT }
    }
}

#[derive(Debug)]
pub(crate) struct BootScripts {
    pub(crate) keys: Keys,
    /// The idle timeout of the cluster.
    pub(crate) idle_timeout: Duration,
}

impl BootScripts {
    pub(crate) fn for_coordinator(&self) -> anyhow::Result<String> {
        let variables = [
            ("watched", format!("files {HOME}")),
            ("host_key", self.keys.read("host")?),
            ("fetch_public", self.keys.read("fetch.pub")?),
        ];
        self.script(&variables, include_str!("coordinator.sh"))
    }

    /// `flags` go into the worker's configuration file, so those of the fleet take precedence.
    pub(crate) fn for_worker(
        &self,
        fleet: &Fleet,
        lifetime: Lifetime,
        coordinators: &str,
        token: &JoinToken,
        mut flags: toml::Table,
    ) -> anyhow::Result<String> {
        let addresses = coordinators.replace(',', " ");
        // On the command line, the user's resources would replace all those of the file.
        let mut words = fleet.worker_flags.clone();
        take_flag(&mut words, "--resource");
        let resources = fleet.worker_resources();
        if !resources.is_empty() {
            flags.entry("resource").or_insert_with(|| resources.into());
        }
        let variables = [
            ("watched", format!("worker {addresses}")),
            ("coordinators", addresses),
            ("setup", fleet.setup.clone().unwrap_or_default()),
            ("setup_seconds", SETUP_TIMEOUT.as_secs().to_string()),
            ("has_nvidia_gpus", fleet.worker_type.has_nvidia_gpus().to_string()),
            ("fetch_key", self.keys.read("fetch")?),
            ("flags", Vec::from_iter(words.iter().map(quote_lossy)).join(" ")),
        ];
        let spot = (lifetime == Lifetime::Spot).then_some(match fleet.provider {
            Provider::Aws => SpotProvider::Aws,
        });
        // This outlasts an election, and hardly delays a machine whose cluster is gone.
        flags.insert("leave-after".into(), "10s".into());
        let join = join::cloud_init_script(coordinators, token, None, spot, flags);
        Ok(self.script(&variables, include_str!("worker.sh"))? + &join)
    }

    fn script(&self, variables: &[(&str, String)], body: &str) -> anyhow::Result<String> {
        let common = [
            ("watchdog", watchdog::script(self.idle_timeout)),
            ("home", HOME.to_owned()),
            ("login_public", self.keys.read("login.pub")?),
            ("host_public", self.keys.read("host.pub")?),
        ];
        let lines = common
            .iter()
            .chain(variables)
            .map(|(name, value)| format!("{name}={}\n", quote_lossy(value)));
        Ok(format!("#!/bin/sh\n{}{}{body}", lines.collect::<String>(), include_str!("boot.sh")))
    }
}
