//! Tracks recomputed results that are not written yet. An embedded program reads the table
//! directly, and must not get the older result meanwhile.

use std::collections::HashMap;
use std::sync::Arc;

use allhands_common::caching::CacheKey;
use allhands_os::sync::{Mutex, MutexGuard};

/// Keys of unwritten results, with the number of pending writes for each.
#[derive(Debug, Default)]
pub(super) struct UnwrittenKeys(Mutex<HashMap<CacheKey, u32>>);

impl UnwrittenKeys {
    fn keys(&self) -> MutexGuard<'_, HashMap<CacheKey, u32>> {
        self.0.lock()
    }

    /// Whether the table may have an outdated result for `key`. Call this before reading the table.
    pub(super) fn contains(&self, key: &CacheKey) -> bool {
        let keys = self.keys();
        !keys.is_empty() && keys.contains_key(key)
    }
}

/// Keeps keys in [`UnwrittenKeys`]. The writer holds this guard until the results are written or
/// given up.
#[derive(Debug)]
pub(crate) struct PendingRefresh {
    keys: Vec<CacheKey>,
    registry: Arc<UnwrittenKeys>,
}

impl PendingRefresh {
    pub(super) fn new(keys: Vec<CacheKey>, registry: &Arc<UnwrittenKeys>) -> Self {
        let mut unwritten = registry.keys();
        for key in &keys {
            *unwritten.entry(*key).or_default() += 1;
        }
        drop(unwritten);
        Self { keys, registry: Arc::clone(registry) }
    }
}

impl Drop for PendingRefresh {
    fn drop(&mut self) {
        let mut unwritten = self.registry.keys();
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
