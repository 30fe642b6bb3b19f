//! The builds of this command that `up` can install, one for each kind of processor.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use allhands_os::elf;
use allhands_os::proc::OWN_EXECUTABLE;
use anyhow::{Context as _, ensure};

#[derive(Debug)]
pub(super) struct Build {
    pub(super) executable: Vec<u8>,
    pub(super) executable_hash: String,
}

/// Builds by architecture, as `uname -m` prints it.
pub(super) type Builds = BTreeMap<String, Build>;

/// Loads this executable, and the `allhands` executables of `archives`. One for this machine's
/// architecture replaces this executable, which may need a newer glibc.
pub(super) fn load_builds(archives: &[PathBuf]) -> anyhow::Result<Builds> {
    let others = archives.iter().map(|archive| {
        extract_executable(archive).with_context(|| {
            format!(
                "cannot use {}: give an archive of `packaging/dist` as --archive",
                archive.display()
            )
        })
    });
    let own = std::fs::read(OWN_EXECUTABLE).context("cannot read this executable")?;
    let machine = rustix::system::uname().machine().to_string_lossy().into_owned();
    let all = [Ok((machine, own))].into_iter().chain(others).map(|one| {
        let (machine, executable) = one?;
        Ok((
            machine,
            Build {
                executable_hash: blake3::hash(&executable).to_hex()[..16].to_owned(),
                executable,
            },
        ))
    });
    all.collect()
}

fn extract_executable(archive: &Path) -> anyhow::Result<(String, Vec<u8>)> {
    let mut tar = Command::new("tar");
    tar.args(["-xzOf", "-", "usr/bin/allhands"]).stdin(std::fs::File::open(archive)?);
    let output = tar.output().context("cannot run tar")?;
    ensure!(output.status.success(), "it has no usr/bin/allhands");
    let machine =
        elf::arch(&output.stdout).context("its command is for neither x86_64 nor aarch64")?;
    Ok((machine.to_owned(), output.stdout))
}
