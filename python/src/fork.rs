//! Guards objects that a forked child inherits from its parent. The child must neither use nor drop
//! them, because it would wait for threads that exist only in the parent, or remove the parent's
//! files.

use std::sync::atomic::{AtomicU32, Ordering};

use pyo3::prelude::*;

use crate::bursts::forget_burst;
use crate::error::cluster_error;

/// How many forks separate the current process from the process that loaded this module.
static FORK_DEPTH: AtomicU32 = AtomicU32::new(0);

#[pyfunction]
pub(crate) fn forked() {
    FORK_DEPTH.fetch_add(1, Ordering::Relaxed);
    forget_burst();
    allhands::interpreter::reads::forked();
}

/// Forgets the parent's session, so that a forked child can open its own. This is not done at the
/// fork, because it takes locks and most children never use the cluster.
pub(crate) fn forget_parent() {
    static HANDLED_FORKS: AtomicU32 = AtomicU32::new(0);
    let forks = FORK_DEPTH.load(Ordering::Relaxed);
    if HANDLED_FORKS.swap(forks, Ordering::Relaxed) != forks {
        allhands::interpreter::forked();
    }
}

/// A value that only the process that created it may use. In a forked child, access fails and the
/// value is leaked.
pub(crate) struct ProcessLocal<T> {
    value: Option<T>,
    forks_at_creation: u32,
}

impl<T> ProcessLocal<T> {
    pub(crate) fn new(value: T) -> Self {
        Self { value: Some(value), forks_at_creation: FORK_DEPTH.load(Ordering::Relaxed) }
    }

    pub(crate) fn is_from_this_process(&self) -> bool {
        self.forks_at_creation == FORK_DEPTH.load(Ordering::Relaxed)
    }

    pub(crate) fn get(&self) -> PyResult<&T> {
        self.value.as_ref().filter(|_| self.is_from_this_process()).ok_or_else(|| {
            cluster_error(
                "this object was created before a fork, and belongs to the parent: create it \
                 again in the child",
            )
        })
    }
}

impl<T> Drop for ProcessLocal<T> {
    fn drop(&mut self) {
        if !self.is_from_this_process() {
            std::mem::forget(self.value.take());
        }
    }
}
