//! Delivers warnings. A Rust program prints them at once. Python collects them on a user's thread,
//! and reports them itself.

use std::sync::atomic::{AtomicBool, Ordering};

use allhands_os::sync::{Mutex, MutexGuard};

use crate::driver;
use crate::notice::notice;
use crate::program::SCRIPT;

/// Returns the text of a warning, if there is anything to warn about.
type Check = Box<dyn FnOnce() -> Option<String> + Send>;

static PENDING: Mutex<Vec<Check>> = Mutex::new(Vec::new());
static HAS_PENDING: AtomicBool = AtomicBool::new(false);

fn pending() -> MutexGuard<'static, Vec<Check>> {
    PENDING.lock()
}

/// Gives a warning about files.
pub(crate) fn warn(text: String) {
    driver::pass_on(&text);
    check_and_warn(|| Some(text));
}

/// Runs `check` where it may read environment variables. In Python that is only a user's thread,
/// because Python sets them without Rust's lock.
pub(crate) fn check_and_warn(check: impl FnOnce() -> Option<String> + Send + 'static) {
    if SCRIPT.get().is_some() {
        pending().push(Box::new(check));
        HAS_PENDING.store(true, Ordering::Release);
    } else if let Some(text) = check() {
        notice(text);
    }
}

/// Takes the warnings that were queued since the last call. A task's warnings arrive before its
/// outcome.
pub fn take_pending() -> Vec<String> {
    let checks =
        HAS_PENDING.swap(false, Ordering::Acquire).then(|| std::mem::take(&mut *pending()));
    checks.into_iter().flatten().filter_map(|check| check()).collect()
}
