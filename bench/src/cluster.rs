//! The cluster that is measured: embedded, or processes of this program on loopback.

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use allhands::Cluster;
use anyhow::{Context as _, bail};
use tempfile::TempDir;

use crate::Arguments;

/// First argument that makes this program the command `allhands`.
pub(crate) const AS_ALLHANDS: &str = "allhands";

/// A cluster, and the resources that are dropped with it.
#[derive(Debug)]
pub(crate) struct Measured {
    pub(crate) cluster: Cluster,
    /// The processes, unless the cluster is embedded.
    pub(crate) dev: Option<Dev>,
    /// The directory of the result cache, if the cluster is embedded.
    pub(crate) results: Option<TempDir>,
}

/// `allhands dev`, run by this program.
#[derive(Debug)]
pub(crate) struct Dev {
    child: Child,
    directory: TempDir,
}

impl Measured {
    /// Starts the cluster that the arguments describe.
    pub(crate) fn start(arguments: &Arguments) -> anyhow::Result<Self> {
        Self::with_workers(arguments, arguments.workers)
    }

    pub(crate) fn with_workers(arguments: &Arguments, workers: u32) -> anyhow::Result<Self> {
        if arguments.coordinators == 0 {
            let results = tempfile::tempdir()?;
            let cluster = Cluster::embedded().slots(workers).cache(results.path()).start()?;
            return Ok(Self { cluster, dev: None, results: Some(results) });
        }
        let dev = Dev::start(arguments.coordinators, workers, &arguments.durability)?;
        let addresses = std::fs::read_to_string(dev.directory().join("cluster"))
            .context("`allhands dev` left no list of addresses")?;
        let cluster = Cluster::connect(addresses.trim(), dev.directory().join("client"))?;
        Ok(Self { cluster, dev: Some(dev), results: None })
    }
}

impl Dev {
    fn start(coordinators: u32, workers: u32, durability: &str) -> anyhow::Result<Self> {
        let temporary = tempfile::tempdir()?;
        let directory = temporary.path().join("cluster");
        let mut child = Command::new(std::env::current_exe()?)
            .args([AS_ALLHANDS, "dev", "--coordinators", &coordinators.to_string()])
            .args(["--workers", &workers.to_string(), "--slots", "1", "--durability", durability])
            .args(["--dir".as_ref(), directory.as_os_str()])
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot start `allhands dev`")?;
        let out = child.stdout.take().context("`allhands dev` has no standard output")?;
        for line in BufReader::new(out).lines() {
            if line?.contains("ALLHANDS_CLUSTER") {
                return Ok(Self { child, directory: temporary });
            }
        }
        bail!("`allhands dev` ended before the cluster was up: {}", child.wait()?)
    }

    /// The cluster's directory.
    pub(crate) fn directory(&self) -> PathBuf {
        self.directory.path().join("cluster")
    }

    /// The ids and command lines of the processes that `allhands dev` has started.
    pub(crate) fn processes(&self) -> anyhow::Result<Vec<(u32, String)>> {
        let parent = self.child.id();
        let mut found = Vec::new();
        for entry in std::fs::read_dir("/proc")? {
            let name = entry?.file_name();
            let Some(id) = name.to_str().and_then(|name| name.parse::<u32>().ok()) else {
                continue;
            };
            let stat = read(format!("/proc/{id}/stat"));
            // The name in parentheses may contain spaces. The parent's id is the second field after
            // it.
            let after = stat.rsplit_once(") ").map(|(_, rest)| rest.to_owned()).unwrap_or_default();
            let ppid = after.split(' ').nth(1).and_then(|text| text.parse::<u32>().ok());
            if ppid == Some(parent) {
                let command = read(format!("/proc/{id}/cmdline")).replace('\0', " ");
                found.push((id, command));
            }
        }
        found.sort_unstable();
        Ok(found)
    }
}

fn read(path: impl AsRef<Path>) -> String {
    // A process may exit while it is being inspected.
    std::fs::read_to_string(path).unwrap_or_default()
}

impl Drop for Dev {
    fn drop(&mut self) {
        if let Some(process) = rustix::process::Pid::from_raw(self.child.id().cast_signed()) {
            // `allhands dev` ends its children. An error means that it is gone already.
            _ = rustix::process::kill_process(process, rustix::process::Signal::TERM);
        }
        _ = self.child.wait();
    }
}
