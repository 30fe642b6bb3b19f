//! Tests that resume a named run with another build of its program. Appending a byte to a copy of
//! this executable makes another build.

use std::path::{Path, PathBuf};
use std::process::Command;

use allhands::prelude::*;

use crate::tally::{counted, file, tally};

/// The environment variable that names the file in which calls are counted. If it is set, the test
/// `program` below acts as the user's program.
const COUNTS: &str = "BUILDS_COUNTS";

/// The user's program: a named run of two stages. The stages have equal arguments, and are closures
/// of the same function.
#[allhands::test(from_env)]
fn program() {
    let Some(counts) = std::env::var_os(COUNTS).map(PathBuf::from) else { return };
    let calls: u64 = std::env::var("CALLS").unwrap().parse().unwrap();
    let parallel = Parallel::new().resume("stages").env("MODE", "fast");
    // Each argument occurs twice.
    let items = || (0..calls).map(|n| (n / 2, counts.clone()));
    let first = parallel
        .run(items().map(delayed(|(n, counts): (u64, PathBuf)| tally(&counts).min(1) + n)))
        .unwrap();
    let second = parallel
        .run(items().map(delayed(|(n, counts): (u64, PathBuf)| tally(&counts).min(1) * n)))
        .unwrap();
    assert!(first.into_iter().eq(items().map(|(n, _)| 1 + n)));
    assert!(second.into_iter().eq(items().map(|(n, _)| n)));
}

/// Runs a build of the program. Returns how many calls it has computed, and its standard error.
fn start(counts: &Path, build: u8, calls: u64, env: &[(&str, &str)]) -> (u64, String) {
    let executable = counts.with_extension(build.to_string());
    if !executable.exists() {
        // Let a shell write the copy. If this process had the file open, a child process could
        // inherit it, and running the copy would fail with "text file busy".
        let script = format!("cp \"$0\" \"$1\" && printf {build} >> \"$1\"");
        let mut copy = Command::new("sh");
        copy.args(["-c", &script]).arg(std::env::current_exe().unwrap()).arg(&executable);
        assert!(copy.status().unwrap().success());
    }
    let before = counted(counts);
    let output = Command::new(executable)
        .args(["--exact", "builds::program", "--nocapture"])
        .env_remove("ALLHANDS_CLUSTER")
        .env("ALLHANDS_CACHE", counts.with_extension("cache"))
        .env(COUNTS, counts)
        .env("CALLS", calls.to_string())
        .envs(env.iter().copied())
        .output()
        .unwrap();
    let said = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.success(), !said.contains("panicked"), "{said}");
    (counted(counts) - before, said)
}

const ANY_BUILD: (&str, &str) = ("ALLHANDS_RESUME", "any-build");

#[test]
#[ignore = "slow"]
fn results_of_other_builds_are_counted_and_used_only_on_request() {
    let (_directory, counts) = file();
    assert_eq!(start(&counts, 1, 3, &[]), (6, String::new()));
    let (computed, said) = start(&counts, 1, 5, &[]);
    assert!(computed == 4 && said.contains("run `stages`: reusing 3 of 5 results\n"), "{said}");
    let (computed, said) = start(&counts, 2, 1, &[]);
    assert!(computed == 2 && said.contains("not using 10 results of another build"), "{said}");
    let (computed, said) = start(&counts, 2, 7, &[ANY_BUILD]);
    assert!(computed == 4 && said.contains("reusing 5 of 7 results, 4 from "), "{said}");
    let (computed, said) = start(&counts, 3, 8, &[ANY_BUILD]);
    assert!(computed == 2 && said.contains("reusing 7 of 8 results"), "{said}");
    assert!(!said.contains("panicked"), "{said}");
}
