//! How examples are tested: as programs, with a directory and a cache of their own.
#![expect(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

use std::env::consts::EXE_EXTENSION;
use std::path::PathBuf;
use std::process::Command;

/// What an example printed.
pub fn run(name: &str) -> String {
    run_to_its_end(name).0
}

/// What an example printed, and what it and its tasks said beside that.
pub fn run_to_its_end(name: &str) -> (String, String) {
    run_with(name, &[])
}

/// As [`run_to_its_end`], with a command line.
pub fn run_with(name: &str, arguments: &[&str]) -> (String, String) {
    let mut directory: PathBuf = std::env::current_exe().unwrap();
    directory.pop();
    if directory.ends_with("deps") {
        directory.pop();
    }
    let program = directory.join("examples").join(name).with_extension(EXE_EXTENSION);
    let directory = tempfile::tempdir().unwrap();
    let cache = tempfile::tempdir().unwrap();
    let output = Command::new(&program)
        .args(arguments)
        .env_remove("ALLHANDS_CLUSTER")
        .env("TMPDIR", directory.path())
        .env("ALLHANDS_CACHE", cache.path())
        .output()
        .unwrap_or_else(|error| panic!("{}: {error}", program.display()));
    let text = String::from_utf8(output.stdout).unwrap();
    let errors = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{name}: {}\n{text}\n{errors}", output.status);
    let left: Vec<_> = directory.path().read_dir().unwrap().collect();
    assert!(left.is_empty(), "{name} leaves {left:?}");
    (text, errors)
}
