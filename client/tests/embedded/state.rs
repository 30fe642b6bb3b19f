//! Tests what a task inherits from its program: variables, directory, and options under
//! `n_jobs(1)`. Also tests the report of a panic that aborts.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::process::{self, Command};
use std::time::Duration;

use allhands::prelude::*;
use allhands::{Cause, TryError};

/// Returns `true` if the test `name` has this process to itself. Otherwise runs that test in a
/// child process, and returns `false`.
fn is_alone(name: &str) -> bool {
    if std::env::var_os("IS_ALONE").is_some() {
        return true;
    }
    let mut again = Command::new(std::env::current_exe().unwrap());
    let output = again.args(["--exact", name]).env("IS_ALONE", "1").env("SOLVER", "first").output();
    let output = output.unwrap();
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && said.contains("1 passed"), "{said}");
    false
}

fn found(_: u8) -> (Option<OsString>, PathBuf, bool) {
    let directory = std::env::current_dir().unwrap();
    (std::env::var_os("SOLVER"), directory, std::fs::exists("marker").unwrap())
}

#[allhands::test]
#[expect(unsafe_code, reason = "the test changes its variables")]
fn task_has_the_variables_and_the_directory_of_the_moment_of_its_call() {
    if !is_alone("state::task_has_the_variables_and_the_directory_of_the_moment_of_its_call") {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let work = directory.path().join("work");
    let long = "x".repeat(100_000);
    let mut submitted = Vec::new();
    let mut check = || {
        assert_eq!(
            Parallel::new().run((0..3).map(delayed(found))).unwrap(),
            [found(0), found(0), found(0)]
        );
        // This delayed call starts only after the program has changed the variable again. It should
        // still see the value from when it was submitted.
        let late = delayed(|_: u8| std::env::var_os("SOLVER"))(0).delay(Duration::from_millis(100));
        submitted.push((late.submit().unwrap(), found(0).0));
        assert_eq!(delayed(found)(0).submit().unwrap().result().unwrap(), found(0));
    };
    check();
    for value in
        [Some(&b"euler"[..]), Some(b"caf\xe9"), None, Some(long.as_bytes()), Some(b"euler")]
    {
        match value {
            // SAFETY: the other threads of this process read variables only through std.
            Some(value) => unsafe { std::env::set_var("SOLVER", OsStr::from_bytes(value)) },
            // SAFETY: as above.
            None => unsafe { std::env::remove_var("SOLVER") },
        }
        check();
    }
    for has_marker in [false, true] {
        _ = std::fs::remove_dir(&work);
        std::fs::create_dir(&work).unwrap();
        std::env::set_current_dir(&work).unwrap();
        if has_marker {
            std::fs::write("marker", "").unwrap();
        }
        check();
    }
    for (execution, value) in submitted {
        assert_eq!(execution.result().unwrap(), value);
    }
}

fn process_id(_: u8) -> u32 {
    process::id()
}

fn hangs(n: u8) -> u8 {
    if n > 0 {
        loop {
            std::thread::park();
        }
    }
    n
}

#[allhands::test]
fn one_job_runs_on_the_cluster_if_the_thread_cannot_honour_an_option() {
    let one = || Parallel::new().n_jobs(1);
    let long = Duration::from_secs(600);
    assert_eq!(
        one().retries(1).priority(1).run([delayed(process_id)(0)]).unwrap(),
        [process::id()]
    );
    for parallel in [
        one().timeout(long),
        one().deadline(long),
        one().resources(Resources::cpus(1).memory(1 << 20)),
        one().group("some"),
        one().replicas(1),
        one().files(["Cargo.toml"]),
    ] {
        assert_ne!(
            parallel.run([delayed(process_id)(0)]).unwrap(),
            [process::id()],
            "{parallel:?}"
        );
    }
    let factor = |_: u8| std::env::var("FACTOR").unwrap();
    assert_eq!(one().env("FACTOR", "7").run([delayed(factor)(0)]).unwrap(), ["7"]);
}

#[allhands::test]
fn one_job_honours_the_options_of_a_later_call() {
    let cluster = Cluster::embedded().slots(1).start().unwrap();
    let one = Parallel::new().on(&cluster).n_jobs(1);
    let long = Duration::from_secs(600);
    let calls = [delayed(process_id)(0), delayed(process_id)(0).timeout(long)];
    let ids = one.run(calls).unwrap();
    assert!(
        ids[0] == process::id() && ids[1] != ids[0],
        "only the first call should run in this process: {ids:?}"
    );

    let short = Duration::from_millis(50);
    let calls =
        [delayed(hangs)(0), delayed(hangs)(0).timeout(long), delayed(hangs)(1).timeout(short)];
    let error = one.run(calls).unwrap_err();
    let task = error.task().unwrap();
    assert!(task.index() == 2 && matches!(task.cause(), Some(Cause::TimedOut { .. })), "{error}");
    assert_eq!(error.partial::<u8>(), [Some(0), Some(0), None]);

    let even = delayed(|n: u8| if n.is_multiple_of(2) { Ok(n) } else { Err(n) });
    let error = one.try_run([even(0), even(1).timeout(long), even(2)]).unwrap_err();
    assert!(matches!(error, TryError::Failed { error: 1, .. }), "{error}");
}

#[allhands::test]
fn error_has_the_message_and_the_line_of_a_panic_that_aborts() {
    /// Ends the process as `panic = "abort"` does.
    struct Aborts;
    impl Drop for Aborts {
        fn drop(&mut self) {
            process::abort();
        }
    }
    const LINE: u32 = line!() + 3;
    let weigh = |mass: i32| {
        let _aborts = Aborts;
        assert!(mass > 0, "negative mass");
    };
    let cluster = Cluster::embedded().slots(1).start().unwrap();
    let error = Parallel::new().on(&cluster).run([delayed(weigh)(-1)]).unwrap_err().to_string();
    assert!(
        error.contains("negative mass") && error.contains(&format!("state.rs:{LINE}:")),
        "{error}"
    );
}
