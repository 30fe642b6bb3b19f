//! `corpus DIR`: writes the initial corpus for fuzzing, a directory for each target.

use std::path::PathBuf;

use allhands_tests::fuzz;
use anyhow::Context;

fn main() -> anyhow::Result<()> {
    let dir: PathBuf = std::env::args_os().nth(1).context("usage: corpus DIR")?.into();
    for (name, corpus) in fuzz::corpus() {
        std::fs::create_dir_all(dir.join(name))?;
        for bytes in corpus {
            std::fs::write(dir.join(name).join(blake3::hash(&bytes).to_string()), bytes)?;
        }
    }
    Ok(())
}
