//! What the child of a fork inherits is its parent's. The child neither uses nor drops it: that would wait for threads that
//! it lacks, or remove its parent's files.

use std::sync::atomic::{AtomicU32, Ordering};

use pyo3::prelude::*;

use crate::error::refusal;

/// Forks between the process that has loaded this module and this one.
static FORKS: AtomicU32 = AtomicU32::new(0);

#[pyfunction]
pub(crate) fn forked() {
    FORKS.fetch_add(1, Ordering::Relaxed);
}

/// Makes room for a session of the child. Not at the fork: this takes locks, and most children never call.
pub(crate) fn forget_parent() {
    static FORGOTTEN: AtomicU32 = AtomicU32::new(0);
    let forks = FORKS.load(Ordering::Relaxed);
    if FORGOTTEN.swap(forks, Ordering::Relaxed) != forks {
        allhands::interpreter::forked();
    }
}

/// A value that belongs to the process that has made it.
pub(crate) struct Local<T> {
    value: Option<T>,
    forks: u32,
}

impl<T> Local<T> {
    pub(crate) fn new(value: T) -> Self {
        Self { value: Some(value), forks: FORKS.load(Ordering::Relaxed) }
    }

    pub(crate) fn is_own(&self) -> bool {
        self.forks == FORKS.load(Ordering::Relaxed)
    }

    pub(crate) fn get(&self) -> PyResult<&T> {
        self.value.as_ref().filter(|_| self.is_own()).ok_or_else(|| {
            refusal(
                "this object was created before a fork, and belongs to the parent: create it \
                 again in the child",
            )
        })
    }
}

impl<T> Drop for Local<T> {
    fn drop(&mut self) {
        if !self.is_own() {
            std::mem::forget(self.value.take());
        }
    }
}
