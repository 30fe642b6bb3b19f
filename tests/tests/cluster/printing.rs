//! Tests that everything that tasks print appears in the output of their program.

use std::fs::File;
use std::io::Read;
use std::process::Stdio;

use allhands::prelude::*;

use crate::laptop::{Program, Project};
use crate::reuse::Reused;
use crate::support::{Dev, run};

pub(crate) const PROGRAMS: &[Program] = &[("rows", rows), ("few", few)];

const TASKS: usize = 100;
const ROWS_OF_A_TASK: usize = 10_000;
const LONG_LINE_BYTES: usize = 3 << 20;

#[expect(unsafe_code, reason = "a library in C prints this way")]
fn print_in_c() {
    unsafe extern "C" {
        fn puts(line: *const std::ffi::c_char) -> i32;
    }
    // SAFETY: the string ends with a zero byte.
    unsafe { puts(c"from C".as_ptr()) };
}

fn rows() {
    let print = |task: usize| {
        for row in 0..ROWS_OF_A_TASK {
            println!("{}", task * ROWS_OF_A_TASK + row);
        }
        if task.is_multiple_of(25) {
            println!("{}", "x".repeat(LONG_LINE_BYTES));
        }
    };
    Parallel::new().run((0..TASKS).map(delayed(print))).unwrap();
    Parallel::new().run([delayed(print_in_c)()]).unwrap();
    println!("end");
}

/// Each line is whole, and arrives before its task's result. The same holds without a cluster.
pub(crate) fn million_lines_of_four_workers_arrive() {
    let dev = Dev::start(&["--coordinators", "1", "--workers", "4", "--slots", "1"]);
    for is_embedded in [false, true] {
        let mut command = Project::new(&dev).command("rows");
        if is_embedded {
            command.env_remove("ALLHANDS_CLUSTER");
        }
        let mut program = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut text = String::new();
        program.stdout.take().unwrap().read_to_string(&mut text).unwrap();
        assert!(program.wait().unwrap().success());
        let lines = text.strip_suffix("from C\nend\n").unwrap().lines();
        let (long, rows): (Vec<_>, Vec<_>) = lines.partition(|line| line.starts_with('x'));
        assert_eq!(long.iter().map(|line| line.len()).collect::<Vec<_>>(), [LONG_LINE_BYTES; 4]);
        let mut rows: Vec<usize> = rows.iter().map(|row| row.parse().unwrap()).collect();
        rows.sort_unstable();
        assert!(rows.into_iter().eq(0..TASKS * ROWS_OF_A_TASK));
    }
}

fn few() {
    Parallel::new().run((0..10).map(delayed(|row: u8| println!("{row}")))).unwrap();
}

pub(crate) fn program_says_once_that_its_output_takes_no_more() {
    let dev = Reused::new(1, "");
    let full = File::create("/dev/full").unwrap();
    let (_, _, errors) = run(Project::new(&dev).command("few").stdout(full));
    assert_eq!(
        errors.matches("printed are lost: No space left").count(),
        1,
        "the program should report the lost output once: {errors}"
    );
}
