//! Tracks whether this program can become an executor, so that workers may start it.
//!
//! A worker gets an executor by starting the user's program again. In that process, the call of
//! `init()` at the start of `main` or of a test runs tasks and never returns. Without `init()`,
//! every executor would run the whole program. So the client starts nothing until it knows that the
//! program calls `init()`.

use std::ffi::OsString;
use std::sync::OnceLock;

use crate::backend::process::{self, is_in_shared_library};
use crate::backend::task;
use crate::collected;
use crate::error::{Error, ErrorKind, Result};

collected::list! {
    /// The paths of this binary's `#[allhands::test]` functions.
    pub static TESTS: [&'static str];
}

/// The command-line arguments with which a copy of this program reaches `init()`.
static EXECUTOR_ARGUMENTS: OnceLock<Vec<OsString>> = OnceLock::new();

/// Records that this process has called `init()`, and the command-line arguments with which a copy
/// of the program gets there.
pub(crate) fn mark_initialized(arguments: impl FnOnce() -> Vec<OsString>) {
    EXECUTOR_ARGUMENTS.get_or_init(arguments);
    process::read_variables();
}

/// Whether this executable has an `#[allhands::test]`.
pub(crate) fn is_test_binary() -> bool {
    !TESTS.is_empty()
}

/// The harness arguments that run only the test `path`. The harness names tests without their
/// crate.
pub(crate) fn test_arguments(path: &str) -> Vec<OsString> {
    let name = path.split_once("::").map_or(path, |(_, name)| name);
    let flags = ["--include-ignored", "--nocapture", "--quiet", "--test-threads=1"];
    ["--exact", name].into_iter().chain(flags).map(OsString::from).collect()
}

/// Returns the command-line arguments with which a copy of this program becomes an executor. Also
/// stores the arguments, so that later calls send them to workers.
///
/// # Errors
/// The program has not called `init()`, or this process is itself an executor.
pub(crate) fn executor_arguments() -> Result<Vec<OsString>> {
    process::exit_if_uninitialized_executor();
    if task::is_running() {
        return Err(Error::new(ErrorKind::InExecutor));
    }
    let by_a_test = || TESTS.first().map(|path| test_arguments(path));
    let arguments = EXECUTOR_ARGUMENTS.get().cloned().or_else(by_a_test);
    let Some(arguments) = arguments else {
        return Err(Error::new(match is_in_shared_library() {
            false => ErrorKind::NotInitialised,
            true => ErrorKind::InSharedLibrary,
        }));
    };
    process::prepare_for_executors(&arguments);
    Ok(arguments)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libtest_filter_for_a_test_is_its_path_without_the_crate_name() {
        let arguments = test_arguments("my_crate::tests::inner::works");
        assert_eq!(arguments[..2], ["--exact", "tests::inner::works"]);
    }

    #[test]
    fn error_for_a_missing_init_call_suggests_a_fix() {
        let error = executor_arguments().unwrap_err().to_string();
        assert!(error.contains("allhands::init() was not called"), "{error}");
        assert!(
            error.contains("#[allhands::main]") && error.contains("#[allhands::test]"),
            "{error}"
        );
    }
}
