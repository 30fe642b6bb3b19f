//! Warnings about the environment of tasks. A Rust program prints them. An interpreter collects
//! them on a user thread, and reports them in its own way.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use allhands_calls::lookups::{Kind, Lookup};

use crate::lookups::{file_warning, env_variable_warning};
use crate::notice::notice;
use crate::program::SCRIPT;

/// The maximum number of warnings about files in one session.
const WARNINGS_MAX: usize = 16;

/// The maximum number of variables that are checked in one session.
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
    /// A task has found this variable unset. The check is deferred to the interpreter's thread,
    /// because an interpreter sets variables without Rust's lock.
    UnsetVariable(String),
}

impl Warnings {
    /// Warns, unless there was already a warning on the subject `about`.
    pub(crate) fn warn(&self, about: String, text: String) {
        if insert_bounded(&self.warned_subjects, about, WARNINGS_MAX) {
            print_or_queue(PendingWarning::Warning(text));
        }
    }

    /// Takes the lookups of variables out of an executor's note, and returns those of files.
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

    /// Warns about files that only this program has. `is_output` tells whether a path is a declared
    /// output. Blocks.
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

/// The warnings since the last call. They arrive before the outcomes of their tasks.
pub fn take_pending() -> Vec<String> {
    let waiting =
        HAS_PENDING_WARNINGS.swap(false, Ordering::Acquire).then(|| std::mem::take(&mut *lock(&PENDING_WARNINGS)));
    waiting.into_iter().flatten().filter_map(PendingWarning::into_text).collect()
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
