//! Warnings about files and environment variables that tasks lack. A Rust program prints the
//! warnings. Python collects them on a user thread, and reports them itself.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use allhands_calls::lookups::{Kind, Lookup};

use crate::lookups::{env_variable_warning, file_warning};
use crate::notice::notice;
use crate::program::SCRIPT;

/// The maximum number of warnings about files in one session.
const WARNINGS_MAX: usize = 16;

/// The maximum number of environment variables that are checked in one session.
const ENV_VARIABLES_MAX: usize = 4096;

static PENDING_WARNINGS: Mutex<Vec<PendingWarning>> = Mutex::new(Vec::new());
static HAS_PENDING_WARNINGS: AtomicBool = AtomicBool::new(false);

/// What a session has warned about.
#[derive(Debug, Default)]
pub(crate) struct Warnings {
    warned_subjects: Mutex<BTreeSet<String>>,
    checked_variables: Mutex<BTreeSet<String>>,
}

#[derive(Debug)]
enum PendingWarning {
    Warning(String),
    /// A task found this environment variable unset. Only the Python thread may check whether the
    /// program has it, because Python sets environment variables without Rust's lock.
    UnsetVariable(String),
}

impl Warnings {
    /// Warns, unless there was already a warning on the subject `about`.
    pub(crate) fn warn(&self, about: String, text: String) {
        if insert_bounded(&self.warned_subjects, about, WARNINGS_MAX) {
            print_or_queue(PendingWarning::Warning(text));
        }
    }

    /// Parses an executor's list of the files and environment variables that its tasks tried to
    /// read. Schedules a check of each variable, and returns the files.
    pub(crate) fn split_lookups(&self, note: &str) -> Vec<Lookup> {
        let mut all: Vec<_> = note.lines().filter_map(Lookup::decode).collect();
        for variable in all.extract_if(.., |lookup| lookup.kind == Kind::UnsetVariable) {
            let name = variable.path.display().to_string();
            if insert_bounded(&self.checked_variables, name.clone(), ENV_VARIABLES_MAX) {
                print_or_queue(PendingWarning::UnsetVariable(name));
            }
        }
        all
    }

    /// Warns about files that tasks tried to read, but that only this program has. `is_output`
    /// tells whether a path is a declared output. Blocks on the file system.
    pub(crate) fn warn_about_files(&self, lookups: &[Lookup], is_output: impl Fn(&Path) -> bool) {
        let warnings = lookups.iter().filter_map(|lookup| file_warning(lookup, &is_output));
        for (about, text) in warnings {
            self.warn(about, text);
        }
    }
}

impl PendingWarning {
    fn into_text(self) -> Option<String> {
        match self {
            Self::Warning(text) => Some(text),
            Self::UnsetVariable(name) => env_variable_warning(&name),
        }
    }
}

fn insert_bounded(all: &Mutex<BTreeSet<String>>, one: String, most: usize) -> bool {
    let mut all = lock(all);
    all.len() < most && all.insert(one)
}

fn print_or_queue(pending: PendingWarning) {
    if SCRIPT.get().is_none() {
        if let Some(text) = pending.into_text() {
            notice(text);
        }
        return;
    }
    lock(&PENDING_WARNINGS).push(pending);
    HAS_PENDING_WARNINGS.store(true, Ordering::Release);
}

/// Takes the warnings that were queued since the last call. A task's warnings arrive before its
/// outcome.
pub fn take_pending() -> Vec<String> {
    let waiting = HAS_PENDING_WARNINGS
        .swap(false, Ordering::Acquire)
        .then(|| std::mem::take(&mut *lock(&PENDING_WARNINGS)));
    waiting.into_iter().flatten().filter_map(PendingWarning::into_text).collect()
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
