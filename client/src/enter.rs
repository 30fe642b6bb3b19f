//! Entering the executor: the first statement of `main`, or of a test.

use allhands_common::function::FunctionName;
use allhands_common::id::BatchId;
use allhands_executor as executor;
use allhands_executor::program::{Callable, Program};

use crate::entered;
use crate::function::entry::Entry;
use crate::parallel::map::forget_context;
use crate::payload::forget_what_was_read;

/// The functions of this program, for its executors.
#[derive(Debug)]
pub(crate) struct ThisProgram;

impl Program for ThisProgram {
    fn find(&self, name: FunctionName) -> Result<&'static dyn Callable, String> {
        Entry::resolve(name).map(|entry| entry as _).map_err(|error| error.to_string())
    }

    fn forget_arguments(&self, batch: BatchId) {
        forget_what_was_read();
        forget_context(batch);
    }
}

/// Becomes an executor, and never returns, if a worker started this process to be one.
pub fn enter_if_executor() {
    executor::enter_if_executor(&ThisProgram);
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
    entered::note(Vec::new);
}

/// Calls [`init`], and returns a guard for the rest of `main`.
pub fn enter_main() -> Entered {
    init();
    Entered
}

/// Calls `shutdown` when `main` ends, with any result.
#[derive(Debug)]
#[must_use = "`main` is left when this is dropped"]
pub struct Entered;

impl Drop for Entered {
    fn drop(&mut self) {
        crate::shutdown();
    }
}

/// Like [`init`], for the test `path`. Executors are started with arguments that run only that test.
pub fn enter_test(path: &str) {
    enter_if_executor();
    entered::note(|| entered::test_arguments(path));
}
