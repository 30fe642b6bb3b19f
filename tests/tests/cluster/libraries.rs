//! The shared libraries of a Rust program go to the workers.

use std::fs;
use std::process::Command;

use allhands::prelude::*;

use crate::laptop::{Program, Project, with_both_kinds_of_workers};
use crate::support::output;

pub(crate) const PROGRAMS: &[Program] = &[("linked", linked)];

/// Every Rust program links the first library. A copy with the second name stands for a user's own.
const NAMES: [&str; 2] = ["libgcc_s.so.1", "libsolve.so.1"];

fn loaded(name: &str) -> Vec<u8> {
    let maps = fs::read_to_string("/proc/self/maps").unwrap();
    let line = maps.lines().find(|line| line.ends_with(name)).unwrap();
    fs::read(&line[line.find('/').unwrap()..]).unwrap()
}

/// Prints the version of the library in a task of a named run, and when that task has run.
fn linked() {
    let version = || {
        let time = std::time::UNIX_EPOCH.elapsed().unwrap().as_nanos();
        format!("{} {time}", loaded(NAMES[1]).last().unwrap())
    };
    print!("{}", Parallel::new().resume("linked").run([delayed(version)()]).unwrap()[0]);
}

/// The libraries count as part of the build, so a named run is not resumed once one has changed.
pub(crate) fn tasks_use_the_libraries_that_the_program_has_loaded() {
    with_both_kinds_of_workers(|dev, _| {
        let project = Project::new(dev);
        let mut bytes = fs::read(std::env::current_exe().unwrap()).unwrap();
        let at = bytes.windows(NAMES[0].len()).position(|it| it == NAMES[0].as_bytes()).unwrap();
        bytes[at..][..NAMES[1].len()].copy_from_slice(NAMES[1].as_bytes());
        fs::write(project.directory.join("bytes"), bytes).unwrap();
        // Let `install` write the executable. If this process did, another thread's fork could
        // inherit the open file, and it could not be run.
        output(project.enter(Command::new("install")).args(["bytes", "linked"]));
        let run_with = |version: u8| {
            let library = [loaded(NAMES[0]), vec![version]].concat();
            fs::write(project.directory.join(NAMES[1]), library).unwrap();
            let mut command = project.enter(Command::new(project.directory.join("linked")));
            command.args(project.command("linked").get_args());
            output(command.env("LD_LIBRARY_PATH", &project.directory))
        };
        let first = run_with(1);
        let again = run_with(1);
        let other = run_with(2);
        assert!(
            first.starts_with("1 ") && other.starts_with("2 "),
            "each task should load the version that its program has: {first}, {other}"
        );
        assert_eq!(first, again);
    });
}
