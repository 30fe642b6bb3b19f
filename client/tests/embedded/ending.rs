//! Tests how an embedded cluster ends when `main` returns, its disk fills up or its process dies,
//! and what it leaves behind. Each test reruns itself in a child process with its own environment.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use allhands::prelude::*;
use allhands_test_support::can_unshare;

/// The variable that tells a test's child process what to do.
pub(crate) const ROLE: &str = "ALLHANDS_TEST_ROLE";

fn square(n: u64) -> u64 {
    n * n
}

/// Runs `test` in a child process whose temporary files go into `directory`. Returns its standard
/// error.
pub(crate) fn again(test: &str, role: &str, directory: &Path) -> String {
    // For the role `full`, a limit on file sizes simulates a full disk. `ulimit -f` counts in units
    // of 512 bytes or 1 KiB, depending on the shell.
    let script = match role {
        "full" => "trap '' XFSZ; ulimit -f 2048; exec \"$0\" \"$@\"",
        "one" => "ALLHANDS_N_JOBS=1 exec \"$0\" \"$@\"",
        "nonsense" => "ALLHANDS_N_JOBS=many exec \"$0\" \"$@\"",
        "few" => "ulimit -S -n 128; exec \"$0\" \"$@\"",
        "small" => {
            "exec unshare --user --map-root-user --mount sh -c \
             'mount -t tmpfs -o size=32m small \"$TMPDIR\" && exec \"$0\" \"$@\"' \"$0\" \"$@\""
        }
        _ => "exec \"$0\" \"$@\"",
    };
    let output = Command::new("sh")
        .args(["-c", script])
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", test, "--include-ignored", "--nocapture"])
        .env(ROLE, role)
        .env("TMPDIR", directory)
        .env_remove("ALLHANDS_CLUSTER")
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(
        text.contains("1 passed"),
        "{test} should pass in the role {role}: {}\n{text}\n{errors}",
        output.status
    );
    errors.into_owned()
}

pub(crate) fn role() -> Option<String> {
    std::env::var(ROLE).ok()
}

fn entries(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect()
}

#[allhands::main]
fn program() -> allhands::Result<()> {
    assert_eq!(Parallel::new().run([delayed(square)(3)])?, [9]);
    match role().as_deref() {
        Some("fails") => {
            Parallel::new().n_jobs(0).run([delayed(square)(3)]).map(drop).map_err(Into::into)
        }
        Some("panics") => panic!("this role panics on purpose"),
        _ => Ok(()),
    }
}

#[allhands::test]
#[cfg_attr(windows, ignore = "needs a shell")]
fn any_exit_from_main_leaves_nothing_behind() {
    if role().is_some() {
        let caught = std::panic::catch_unwind(program);
        assert_eq!(caught.is_ok_and(|result| result.is_ok()), role().as_deref() == Some("works"));
        let left = entries(&std::env::temp_dir());
        assert!(left.is_empty(), "nothing should be left behind: {left:?}");
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    for role in ["works", "fails", "panics"] {
        again("ending::any_exit_from_main_leaves_nothing_behind", role, directory.path());
    }
}

#[cfg(not(allhands_threads))]
#[allhands::test]
fn temporary_files_of_a_dead_program_are_removed() {
    use std::os::unix::fs::PermissionsExt;

    if role().is_some() {
        assert_eq!(Parallel::new().run([delayed(square)(3)]).unwrap(), [9]);
        let own = entries(&std::env::temp_dir());
        assert_eq!(own.len(), 2, "expected one directory for data and one for sockets: {own:?}");
        for directory in &own {
            assert_eq!(fs::metadata(directory).unwrap().permissions().mode() & 0o777, 0o700);
        }
        return; // Let the process exit without shutting its cluster down.
    }
    let directory = tempfile::tempdir().unwrap();
    again("ending::temporary_files_of_a_dead_program_are_removed", "works", directory.path());
    wait_until_empty(directory.path());
}

#[cfg(not(allhands_threads))]
fn wait_until_empty(directory: &Path) {
    allhands_test_support::within_bound(|| entries(directory).is_empty());
    assert!(
        entries(directory).is_empty(),
        "the directory should become empty, but holds {:?}",
        entries(directory)
    );
}

#[cfg(not(allhands_threads))]
#[allhands::test]
fn program_killed_by_a_signal_leaves_no_array_files() {
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::process::Stdio;

    use rustix::process::{Pid, Signal, kill_process};

    if role().is_some() {
        let _array = allhands::put(&vec![1u8; 4 << 20]).unwrap();
        writeln!(std::io::stdout(), "put").unwrap();
        return drop(std::io::stdin().read_line(&mut String::new()));
    }
    for signal in [Signal::INT, Signal::KILL] {
        let directory = tempfile::tempdir().unwrap();
        let mut program = Command::new(std::env::current_exe().unwrap());
        program.args([
            "--exact",
            "ending::program_killed_by_a_signal_leaves_no_array_files",
            "--nocapture",
        ]);
        program.env(ROLE, "waits").env("TMPDIR", directory.path()).env_remove("ALLHANDS_CLUSTER");
        let mut program = program.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(program.stdout.take().unwrap()).lines();
        assert!(lines.any(|line| line.unwrap().ends_with("put")));
        assert!(!entries(directory.path()).is_empty());
        kill_process(Pid::from_child(&program), signal).unwrap();
        program.wait().unwrap();
        wait_until_empty(directory.path());
    }
}

#[allhands::test]
#[cfg_attr(allhands_threads, ignore = "needs processes")]
fn environment_variable_sets_the_default_n_jobs() {
    let test = "ending::environment_variable_sets_the_default_n_jobs";
    let process = |parallel: Parallel| parallel.run([delayed(std::process::id)()]);
    match role().as_deref() {
        Some("one") => {
            assert_eq!(process(Parallel::new()).unwrap(), [std::process::id()]);
            assert_ne!(process(Parallel::new().n_jobs(2)).unwrap(), [std::process::id()]);
        }
        Some(_) => {
            let error = process(Parallel::new()).unwrap_err().to_string();
            assert!(error.contains("ALLHANDS_N_JOBS must be a non-zero integer"), "{error}");
        }
        None => {
            let directory = tempfile::tempdir().unwrap();
            for role in ["one", "nonsense"] {
                again(test, role, directory.path());
            }
        }
    }
}

#[allhands::test]
fn call_after_shutdown_starts_a_new_cluster() {
    for _ in 0..2 {
        assert_eq!(Parallel::new().run([delayed(square)(3)]).unwrap(), [9]);
        allhands::shutdown();
    }
    allhands::shutdown();
}

#[allhands::test]
#[cfg_attr(allhands_threads, ignore = "needs a store on disk")]
fn long_tmpdir_path_works_and_a_missing_tmpdir_is_reported() {
    let test = "ending::long_tmpdir_path_works_and_a_missing_tmpdir_is_reported";
    match role().as_deref() {
        Some("works") => assert_eq!(Parallel::new().run([delayed(square)(3)]).unwrap(), [9]),
        Some(_) => {
            let error = Parallel::new().run([delayed(square)(3)]).unwrap_err().to_string();
            assert!(error.contains("/nonexistent: No such file"), "{error}");
            assert!(error.contains("Set TMPDIR"), "{error}");
        }
        None => {
            let directory = tempfile::tempdir().unwrap();
            let directory =
                directory.path().join("x".repeat(95 - directory.path().as_os_str().len()));
            fs::create_dir(&directory).unwrap();
            again(test, "works", &directory);
            again(test, "misses", Path::new("/nonexistent"));
        }
    }
}

#[allhands::test]
#[cfg_attr(allhands_threads, ignore = "needs a store on disk")]
fn full_disk_fails_the_run_at_once_and_the_error_says_so() {
    if role().is_none() {
        let directory = tempfile::tempdir().unwrap();
        again(
            "ending::full_disk_fails_the_run_at_once_and_the_error_says_so",
            "full",
            directory.path(),
        );
        return;
    }
    let begun = Instant::now();
    // Use small arguments, because large ones would stay in memory and not fill the disk.
    let call =
        |_| Parallel::new().run([delayed(|text: String| text.len())("x".repeat(48 << 10))]).err();
    let error = (0..512).find_map(call).unwrap();
    let text = error.to_string();
    assert!(text.starts_with("the embedded cluster has ended") && error.retry_can_help(), "{text}");
    assert!(text.contains("cannot write") && text.contains("File too large"), "{text}");
    // The call should fail at once, instead of waiting for a leader until it times out.
    assert!(
        begun.elapsed() < Duration::from_secs(30),
        "the call should fail promptly, but took {:?}",
        begun.elapsed()
    );
    // The next call should start a new cluster with new files, and succeed.
    assert_eq!(Parallel::new().run([delayed(square)(3)]).unwrap(), [9]);
}

fn tile(n: u8, bytes: usize) -> String {
    char::from(n).to_string().repeat(bytes)
}

#[allhands::test]
fn streamed_results_may_total_more_than_the_free_disk_space() {
    if role().is_none() {
        if !can_unshare(&["--map-root-user", "--mount"]) {
            return;
        }
        let directory = tempfile::tempdir().unwrap();
        again(
            "ending::streamed_results_may_total_more_than_the_free_disk_space",
            "small",
            directory.path(),
        );
        return;
    }
    // Test both kinds of storage: results of 2 MiB become files, and the smaller ones go into the
    // coordinator's log.
    for bytes in [2 << 20, 900_000] {
        let tiles = (0..100).map(|n| delayed(tile)(n, bytes));
        for (n, tile) in Parallel::new().run_iter(tiles).enumerate() {
            assert_eq!(tile.unwrap(), self::tile(n as u8, bytes));
        }
        for n in 0..100 {
            assert_eq!(delayed(tile)(n, bytes).submit().unwrap().result().unwrap(), tile(n, bytes));
        }
    }
}

#[allhands::test]
#[cfg_attr(windows, ignore = "needs a shell")]
fn array_count_is_not_limited_by_the_open_file_limit() {
    if role().is_none() {
        let directory = tempfile::tempdir().unwrap();
        again("ending::array_count_is_not_limited_by_the_open_file_limit", "few", directory.path());
        return;
    }
    let arrays: Vec<Shared<[u64]>> = (0..1000).map(|n| allhands::put(&[n; 10]).unwrap()).collect();
    let sums = Parallel::new()
        .run(arrays.into_iter().map(delayed(|array: Shared<[u64]>| array.iter().sum::<u64>())));
    assert_eq!(sums.unwrap(), (0..1000).map(|n| 10 * n).collect::<Vec<_>>());
}
