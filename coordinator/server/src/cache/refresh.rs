//! Tracks recomputed results that are not written yet. An embedded program reads the table directly, and must not get the older
//! result meanwhile.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use allhands_common::caching::CacheKey;

/// Keys of unwritten results, with the number of pending writes for each.
#[derive(Debug, Default)]
pub(super) struct Unwritten(Mutex<HashMap<CacheKey, u32>>);

impl Unwritten {
    fn keys(&self) -> MutexGuard<'_, HashMap<CacheKey, u32>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the table may have an outdated result for `key`. Call this before reading the table.
    pub(super) fn has(&self, key: &CacheKey) -> bool {
        let keys = self.keys();
        !keys.is_empty() && keys.contains_key(key)
    }
}

/// Keeps keys in [`Unwritten`]. The writer holds this guard until the results are written or given up.
#[derive(Debug)]
pub(crate) struct PendingRefresh {
    keys: Vec<CacheKey>,
    known_to: Arc<Unwritten>,
}

impl PendingRefresh {
    pub(super) fn new(keys: Vec<CacheKey>, known_to: &Arc<Unwritten>) -> Self {
        let mut unwritten = known_to.keys();
        keys.iter().for_each(|key| *unwritten.entry(*key).or_default() += 1);
        drop(unwritten);
        Self { keys, known_to: Arc::clone(known_to) }
    }
}

impl Drop for PendingRefresh {
    fn drop(&mut self) {
        let mut unwritten = self.known_to.keys();
        for key in &self.keys {
            if let Some(results) = unwritten.get_mut(key) {
                *results -= 1;
                if *results == 0 {
                    unwritten.remove(key);
                }
            }
        }
    }
}
