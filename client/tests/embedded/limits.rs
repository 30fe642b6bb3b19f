//! Tests that input just below a limit works, and that input just above it gets an error that names
//! the limit.

use allhands::prelude::*;
use allhands::{Cause, Resources, context};

fn length(text: String) -> usize {
    text.len()
}

fn call(argument_bytes: usize) -> Delayed<usize> {
    delayed(length)("x".repeat(argument_bytes))
}

fn with_resource_name(call: Delayed<usize>, bytes: usize) -> Delayed<usize> {
    call.resources(Resources::cpus(1).with("x".repeat(bytes), 0))
}

fn submit(call: Delayed<usize>) -> Result<(), String> {
    let execution = call.submit().map_err(|error| error.to_string())?;
    execution.result().unwrap();
    Ok(())
}

fn run(parallel: Parallel, call: Delayed<usize>) -> Result<(), String> {
    parallel.run([call]).map(drop).map_err(|error| error.to_string())
}

/// A test case: a function that makes a call with input of a given size, a size that works, a size
/// that is refused, and a text that the error should contain.
type Row = (fn(usize) -> Result<(), String>, usize, usize, &'static str);

const ROWS: &[Row] = &[
    (|n| submit(call(0).replicas(n as u8)), 8, 9, "from 1 to 8"),
    (|n| run(Parallel::new(), call(0).replicas(n as u8)), 1, 0, "from 1 to 8"),
    (|n| submit(call(0).group("x".repeat(n))), 128, 129, "1 to 128 bytes"),
    (|n| run(Parallel::new().group("x".repeat(n)), call(0)), 128, 129, "1 to 128 bytes"),
    (|n| submit(with_resource_name(call(0), n)), 1_998_000, 2_000_000, "limit is 2000000"),
    (|n| run(Parallel::new().name("x".repeat(n)), call(0)), 1_990_000, 2_000_000, "is 2000000"),
    #[cfg(not(allhands_threads))]
    (|n| run(Parallel::new().env("V", "x".repeat(n)), call(0)), 131_069, 131_070, "is 131070"),
    #[cfg(not(allhands_threads))]
    (|n| run(Parallel::new().env("V", "\0".repeat(n)), call(0)), 0, 1, "NUL"),
    (|n| run(Parallel::new().max_nbytes(None), call(n)), 4_063_220, 4_063_232, "limit is 4063232"),
];

const ROWS_IN_A_TASK: &[Row] = &[
    (|n| submit(call(n)), 4_063_220, 4_063_232, "limit is 4063232"),
    #[cfg(not(allhands_threads))]
    (|n| submit(with_resource_name(call(n), 1_000_000)), 3_191_000, 3_193_280, "limit is 4193280"),
];

fn check(rows: &[Row]) {
    for (row, (attempt, valid, invalid, words)) in rows.iter().enumerate() {
        let refusal = attempt(*invalid).unwrap_err();
        assert!(
            refusal.contains(words),
            "row {row}: the error should contain {words:?}: {refusal}"
        );
        assert_eq!(
            attempt(*valid),
            Ok(()),
            "row {row}: the size within the limit should be accepted"
        );
    }
}

#[allhands::test]
fn limits_hold_in_a_program() {
    check(ROWS);
}

#[allhands::test]
fn limits_hold_in_a_task() {
    let check_all = || {
        check(ROWS);
        check(ROWS_IN_A_TASK);
    };
    delayed(check_all)().submit().unwrap().result().unwrap();
}

#[allhands::test]
fn context_that_fits_into_no_message_is_stored_whatever_max_nbytes_says() {
    let parallel = Parallel::new().max_nbytes(usize::MAX);
    assert_eq!(crate::loops::captured_length(&parallel, 9 << 20, ""), 9 << 20);
}

#[allhands::test]
fn parallel_takes_the_nearest_valid_number_of_replicas_as_released() {
    for replicas in [0, 9] {
        assert_eq!(run(Parallel::new().replicas(replicas), call(0)), Ok(()));
    }
}

#[allhands::test]
fn oversized_reason_still_cancels_the_job() {
    fn cancel() {
        context().cancel_group("x".repeat(7 << 20));
        context().cancel_job("x".repeat(7 << 20));
        loop {
            std::thread::park();
        }
    }
    let cluster = Cluster::embedded().slots(1).start().unwrap();
    let error = cluster.submit(delayed(cancel)()).unwrap().result().unwrap_err();
    assert!(matches!(error.cause(), Some(Cause::Cancelled { .. })), "{error}");
}
