//! The limit on this process's open files.
//!
//! A worker needs six descriptors per executor, so it raises the usual limit of 1,024. Child
//! processes inherit the higher limit, which can break code that uses `select()`. An executor runs
//! arbitrary user code, so it restores the worker's original limit.

use std::error::Error;
use std::io;
use std::iter::successors;
use std::sync::OnceLock;

use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The limit for a program that uses shared arrays, each of which holds a descriptor. A higher
/// limit would slow down code that closes every possible descriptor.
pub const PROGRAM_LIMIT: u64 = 1 << 16;

static ORIGINAL_LIMIT: OnceLock<u64> = OnceLock::new();

/// Raises the limit to `wanted`, or as far as allowed. Returns the resulting limit.
pub fn raise_limit(wanted: u64) -> u64 {
    let (now, limit) = current_limits();
    let more = wanted.min(limit.maximum.unwrap_or(u64::MAX));
    if now >= more || setrlimit(Resource::Nofile, Rlimit { current: Some(more), ..limit }).is_err()
    {
        return now;
    }
    ORIGINAL_LIMIT.get_or_init(|| now);
    more
}

/// The limit before [`raise_limit`], if that has changed it.
pub fn original_limit() -> Option<u64> {
    ORIGINAL_LIMIT.get().copied()
}

/// In an executor: restores the `limit` that its worker was started with.
pub fn restore_limit(limit: u64) {
    // Lowering the limit never fails.
    _ = setrlimit(Resource::Nofile, Rlimit { current: Some(limit), ..current_limits().1 });
}

/// Advice to append to an error message if the cause is too many open files. Empty for other
/// errors.
pub fn advice_for_error(error: &(dyn Error + 'static)) -> String {
    let mut causes = successors(Some(error), |error| (**error).source());
    let is_limit = causes.any(|cause| {
        let cause = cause.downcast_ref().and_then(io::Error::raw_os_error);
        cause == Some(Errno::MFILE.raw_os_error())
    });
    match is_limit {
        true => format!("; the limit for this process is {}: {RAISE_ADVICE}", current_limits().0),
        false => String::new(),
    }
}

/// Advice on raising the limit.
pub const RAISE_ADVICE: &str = "raise the open-file limit with `ulimit -Hn NUMBER` as root, or with \
     LimitNOFILE= in a systemd service";

/// The soft limit, and the pair of soft and hard limit.
fn current_limits() -> (u64, Rlimit) {
    let limit = getrlimit(Resource::Nofile);
    (limit.current.unwrap_or(u64::MAX), limit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn original_open_file_limit_is_remembered_and_restored() {
        // The limit may be at its maximum already, so lower it first.
        let (current, limit) = current_limits();
        let before = current - 1;
        setrlimit(Resource::Nofile, Rlimit { current: Some(before), ..limit }).unwrap();
        assert_eq!(raise_limit(before + 1), before + 1);
        assert_eq!(current_limits().0, before + 1);
        assert_eq!(original_limit(), Some(before));

        restore_limit(before);
        assert_eq!(current_limits().0, before);
    }

    #[test]
    fn error_for_too_many_open_files_mentions_ulimit() {
        let error = io::Error::from(Errno::MFILE);
        assert!(advice_for_error(&error).contains("ulimit -Hn"));
        assert_eq!(advice_for_error(&io::Error::from(Errno::NOENT)), "");
    }
}
