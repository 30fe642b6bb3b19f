//! What differs in the warnings of a program that `allhands run` has started.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

use allhands_common::options::process::run_context;
use allhands_os::shell::quote_lossy;
use allhands_os::variables;

use crate::advice::Advice;

/// Whether `allhands run` has started this program.
pub fn is_present() -> bool {
    run_context().id.is_some()
}

/// The folder that relative paths in advice refer to. The flags of `allhands run` mean the one in
/// which the program has started, wherever it is now.
pub(crate) fn advised_folder() -> PathBuf {
    let first = is_present().then(|| Path::new(&variables::at_start("PWD")?).canonicalize().ok());
    first.flatten().or_else(|| std::env::current_dir().ok()).unwrap_or_else(|| "/".into())
}

/// Writes `path` as the user would in a command.
pub fn spell(path: &Path) -> String {
    let home = variables::at_start("HOME").unwrap_or_default().into();
    quote_lossy(Advice::new(advised_folder(), home).spell(path))
}

/// Hands a warning about files to the driver, so that `allhands collect` can repeat it.
pub(crate) fn pass_on(warning: &str) {
    let Some(path) = &run_context().warnings_file else { return };
    // With a single write, the warnings of several processes do not mix.
    let record = warning.replace('\0', "?") + "\0";
    let file = File::options().append(true).create(true).open(path);
    _ = file.and_then(|mut file| file.write_all(record.as_bytes()));
}
