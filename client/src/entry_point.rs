//! The entry point that turns a process into an executor. It is the first statement of `main`, or
//! of a test.

use std::fmt::Debug;
use std::process::ExitCode;
use std::time::Duration;

use allhands_calls::notice::notice;
use allhands_calls::running::program::{Callable, Program};
use allhands_common::function::FunctionName;
use allhands_common::id::BatchId;
use allhands_common::wire::report::Exit;

use crate::backend::{jobs, process};
use crate::cluster::{self, TestCluster};
use crate::env_settings;
use crate::function::entry::Entry;
use crate::function::refusals;
use crate::init_check;
use crate::parallel::batch_context::forget_context;
use crate::payload::clear_decoded;

/// How long `process::exit` waits for one callback. That may need a lock of the exiting thread, or
/// have called `exit` too, and then never returns.
const EXIT_CALLBACK_TIMEOUT: Duration = Duration::from_secs(10);

/// Lets an executor find this program's functions by name.
#[derive(Debug)]
pub(crate) struct ThisProgram;

impl Program for ThisProgram {
    fn find(&self, name: FunctionName) -> Result<&'static dyn Callable, String> {
        Entry::resolve(name).map(|entry| entry as _).map_err(|error| error.to_string())
    }

    fn forget_arguments(&self, batch: BatchId) {
        clear_decoded();
        forget_context(batch);
    }
}

#[cfg(allhands_threads)]
crate::__add_to_list! {
    process::PROGRAM,
    static THIS_PROGRAM: &'static dyn Program = &ThisProgram;
}

/// If a worker started this process as an executor, runs tasks and never returns.
pub fn enter_if_executor() {
    process::enter_if_executor(&ThisProgram);
}

/// Lets workers run this program's tasks. Call it first in `main`.
///
/// If a worker started this process as an executor, `init` runs tasks and never returns. Otherwise
/// it returns at once.
///
/// [`#[allhands::main]`](macro@crate::main) calls `init` for you, and calls
/// [`shutdown`](crate::shutdown) at the end.
pub fn init() {
    enter_if_executor();
    process::begin_main(finish_before_exit);
    env_settings::at_startup();
    init_check::mark_initialized(|| std::env::args_os().skip(1).collect());
    process::observe_main();
}

/// Does what `process::exit` has kept the destructors in `main` from doing.
fn finish_before_exit(waits_for_calls: bool) {
    jobs::hand_over_all();

    if waits_for_calls && !cluster::wait_for_calls(EXIT_CALLBACK_TIMEOUT) {
        notice(format_args!(
            "the program exits, although a callback of `on_done` has not returned within \
             {EXIT_CALLBACK_TIMEOUT:?}: release the locks that it needs before `process::exit`, \
             or return from `main`"
        ));
        process::fail("a callback had not returned when the program exited");
    }
}

/// Calls [`init`], and returns a guard for the rest of `main`. The user has written `crates`.
pub fn enter_main(main: *const (), crates: &[&str]) -> Entered {
    refusals::record_statics(crates, main.addr());
    init();
    Entered
}

/// Calls `shutdown` when `main` ends, with any result.
#[derive(Debug)]
#[must_use = "keep this guard until `main` ends: dropping it disconnects the program from the cluster"]
pub struct Entered;

impl Drop for Entered {
    fn drop(&mut self) {
        crate::shutdown();
    }
}

/// A return type of `main` from which the program's exit status can be read.
pub trait MainOutput {
    fn exit(&self) -> Exit;
}

impl MainOutput for () {
    fn exit(&self) -> Exit {
        Exit::Succeeded
    }
}

impl MainOutput for ExitCode {
    fn exit(&self) -> Exit {
        match (1..=u8::MAX).find(|status| Self::from(*status) == *self) {
            Some(status) => Exit::Failed(format!("the program exited with status {status}")),
            None => Exit::Succeeded,
        }
    }
}

impl<T: MainOutput, E: Debug> MainOutput for Result<T, E> {
    fn exit(&self) -> Exit {
        match self {
            Ok(output) => output.exit(),
            Err(error) => Exit::Failed(format!("the program's main returned an error: {error:?}")),
        }
    }
}

/// The return value of `main`. `(&Returned(&value)).tell()` reports to the cluster how the program
/// exits. By autoref specialisation, the call resolves to [`Known`] for a `MainOutput`, and to
/// [`Unknown`] otherwise, since a custom `Termination` reveals its status only when it is consumed.
#[derive(Debug)]
pub struct Returned<'a, T>(pub &'a T);

/// Reports the exit status of a `main` that returns a `MainOutput`.
pub trait Known {
    fn tell(&self);
}

impl<T: MainOutput> Known for Returned<'_, T> {
    fn tell(&self) {
        process::exit_with(Some(self.0.exit()));
    }
}

/// The fallback for other return types of `main`. It reports nothing.
pub trait Unknown {
    fn tell(&self) {}
}

impl<T> Unknown for &Returned<'_, T> {}

/// Like [`init`], for the test `path`. Executors are started with arguments that run only that
/// test. The test has a default cluster of its own while it keeps the result.
pub fn enter_test(path: &str, is_from_env: bool) -> TestCluster {
    enter_if_executor();
    init_check::mark_initialized(|| init_check::test_arguments(path));
    process::begin_test();
    TestCluster::enter(is_from_env)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn return_value_of_main_sets_the_exit_status() {
        let failed = |text: &str| Exit::Failed(text.into());
        assert_eq!(Ok::<_, u8>(ExitCode::SUCCESS).exit(), Exit::Succeeded);
        assert_eq!(
            Ok::<_, u8>(ExitCode::from(3)).exit(),
            failed("the program exited with status 3")
        );
        assert_eq!(
            Err::<(), _>("no file").exit(),
            failed("the program's main returned an error: \"no file\"")
        );
    }
}
