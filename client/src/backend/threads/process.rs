//! The start and the end of a program that runs its own tasks.

use std::ffi::OsString;
use std::io;
use std::sync::OnceLock;

use allhands_calls::notice::notice;
use allhands_calls::running::program::{self, Program};
use allhands_common::caching::Caching;
use allhands_common::id::ProgramId;
use allhands_common::options::surroundings::Build;
use allhands_common::options::{BatchOptions, Surroundings};
use allhands_common::wire::report::Exit;
use allhands_portable::exit_status::{self, Step};
use allhands_threads::ending;
pub(crate) use allhands_threads::ending::{end_lingering, wait_for_calls};
use allhands_threads::task;

/// This process is its own executor, and returns to `main`.
pub(crate) fn enter_if_executor(_: &'static dyn Program) {
    task::mark_program_thread();
}

pub(crate) const fn exit_if_uninitialized_executor() {}

static FINISH: OnceLock<fn(bool)> = OnceLock::new();

pub(crate) fn begin_main(finish: fn(bool)) {
    ending::expect_end();
    FINISH.get_or_init(|| finish);
    exit_status::add_step(Step::Sessions, at_exit);
}

fn at_exit(status: Option<u8>) {
    if status.is_some_and(|status| status != 0) || ending::is_failing() {
        return;
    }

    // Another thread may be one that a task waits for.
    if task::is_program_thread() {
        FINISH.get().inspect(|finish| finish(true));
    } else if task::is_running() || ending::count_wanted_calls() > 0 {
        notice(
            "a task or a thread has called `process::exit`, and so has ended unfinished calls: \
             return from it instead",
        );
        exit_status::fail_at_exit();
    }
}

pub(crate) const fn observe_main() {}

pub(crate) const fn begin_test() {}

pub(crate) const fn read_variables() {}

crate::collected::list! {
    /// The one program. A plain `#[test]` passes no entry point that could hand it down here.
    pub(crate) static PROGRAM: [&'static dyn Program];
}

pub(crate) fn prepare_for_executors(_: &[OsString]) {
    program::set(*PROGRAM.first().expect("the crate adds its program before `main`"));
}

pub(crate) fn exit_with(exit: Option<Exit>) {
    if exit.is_some_and(|exit| exit != Exit::Succeeded) {
        ending::note_failure();
    }
}

pub(crate) fn fail(_: &str) {
    exit_status::fail_at_exit();
}

pub(crate) const fn is_in_shared_library() -> bool {
    false
}

pub(crate) const fn is_interpreter() -> bool {
    false
}

pub(crate) fn random_id() -> io::Result<[u8; 16]> {
    Ok(allhands_threads::random_id())
}

pub(crate) const fn room_for_results() -> Option<u64> {
    None
}

pub(crate) fn surroundings_of_tasks(_: bool) -> Surroundings {
    Surroundings::default()
}

/// A task sees its program's variables and log levels as they are.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Circumstances;

impl Circumstances {
    pub(crate) const fn now() -> Self {
        Self
    }
}

// Keys are still computed, so that an argument which has none fails as it does on a cluster. They
// are never stored, so the rest can be anything.

pub(crate) const fn set_recording(_: &mut BatchOptions, _: Option<&mut Caching>) {}

pub(crate) const fn assigned_variables() -> Vec<(OsString, OsString)> {
    Vec::new()
}

pub(crate) fn own_build_id() -> Option<ProgramId> {
    Some(ProgramId::default())
}

pub(crate) fn this_build() -> Option<Build> {
    Some(Build { program: own_build_id()?, shared_libraries: [0; 32] })
}

pub(crate) const fn has_registries() -> bool {
    false
}
