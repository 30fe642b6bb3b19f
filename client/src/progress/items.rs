//! Counts progress in items, for a run whose tasks each take a piece of several items.

use std::sync::Arc;

use allhands_common::hash_map::HashMap;
use allhands_portable::sync::{Mutex, MutexGuard};

/// Shared by the code that cuts the pieces and by the progress display.
#[derive(Debug, Clone)]
pub(crate) struct ItemCounter(Arc<Mutex<Counts>>);

#[derive(Debug, Default)]
struct Counts {
    /// The length of each unfinished piece, by the index of its task.
    unfinished: HashMap<usize, u64>,
    pieces: usize,
    sent: u64,
    done: u64,
    total: Option<u64>,
}

impl ItemCounter {
    pub(crate) fn new(total: Option<u64>) -> Self {
        Self(Arc::new(Mutex::new(Counts { total, ..Counts::default() })))
    }

    /// Records the length of the next piece. A length of 0 says that no items are left.
    pub(crate) fn add_piece(&self, len: usize) {
        let counts = &mut *self.lock();
        counts.unfinished.insert(counts.pieces, len as u64);
        counts.pieces += 1;
        counts.sent += len as u64;
        if len == 0 {
            counts.total = Some(counts.sent);
        }
    }

    pub(crate) fn end_piece(&self, index: usize) {
        let mut counts = self.lock();
        counts.done += counts.unfinished.remove(&index).unwrap_or(0);
    }

    pub(crate) fn done_and_total(&self) -> (u64, Option<u64>) {
        let counts = self.lock();
        (counts.done, counts.total)
    }

    fn lock(&self) -> MutexGuard<'_, Counts> {
        self.0.lock()
    }
}
