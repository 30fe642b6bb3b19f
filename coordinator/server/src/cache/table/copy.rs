//! Copies results between tables, page by page, in key order.
//!
//! The table records its progress, so a copy resumes after a restart.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Bound;

use allhands_common::caching::{CacheKey, CachedFunction};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::super::entry;
use super::{Table, decode_function};

/// Approximate size of a page. Reading or writing one takes a few milliseconds.
const PAGE_BYTES: usize = 1 << 20;

/// The metadata key that records the progress of the copy. Its value is the last copied key, or
/// empty once the copy is complete. It is absent before the first page.
const CATCH_UP_CURSOR_KEY: &[u8] = b"copied";

/// A page of encoded results.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Page {
    pub(crate) results: Vec<(CacheKey, Bytes)>,
    /// The functions of these results, with all statistics except the number and size of results.
    pub(crate) functions: BTreeMap<u64, CachedFunction>,
    /// Whether more results follow.
    pub(crate) has_more: bool,
    /// Whether the source table has itself finished catching up.
    pub(crate) is_source_complete: bool,
}

impl Table {
    /// The page of results after `from`.
    ///
    /// # Errors
    /// The table cannot be read.
    pub(crate) fn page(&self, from: Bound<CacheKey>) -> Result<Page, heed::Error> {
        let txn = self.env.read_txn()?;
        let mut results = Vec::new();
        let mut functions = BTreeMap::new();
        let mut bytes = 0;
        let mut has_more = false;
        let mut buffer = Vec::new();
        let behind = from.as_ref().map(|key| &key.0[..]);
        for row in self.results.range(&txn, &(behind, Bound::Unbounded))? {
            let (key, result) = row?;
            if bytes >= PAGE_BYTES {
                has_more = true;
                break;
            }
            let (Ok(key), Some(head)) = (key.try_into(), entry::decode_header(result)) else {
                continue;
            };
            if let Entry::Vacant(unknown) = functions.entry(head.function_id) {
                let function = self.functions.get(&txn, &head.function_id.to_le_bytes())?;
                let Some(function) = function.and_then(decode_function) else { continue };
                // The receiver recomputes `results` and `bytes` when it writes the results.
                let function = CachedFunction { results: 0, bytes: 0, ..function };
                unknown.insert(function);
            }
            let Some(result) = self.logged_values.with_inline_value(result, &mut buffer) else {
                continue;
            };
            bytes += result.len();
            results.push((CacheKey(key), Bytes::copy_from_slice(result)));
        }
        drop(txn);
        Ok(Page {
            results,
            functions,
            has_more,
            is_source_complete: self.catch_up_cursor()?.is_none(),
        })
    }

    /// The key after which results remain to be copied; `None` if the table is complete.
    ///
    /// # Errors
    /// The table cannot be read.
    pub(in super::super) fn catch_up_cursor(&self) -> Result<Option<Bound<CacheKey>>, heed::Error> {
        let txn = self.env.read_txn()?;
        Ok(match self.metadata.get(&txn, CATCH_UP_CURSOR_KEY)? {
            Some([]) => None,
            Some(key) => {
                Some(key.try_into().map_or(Bound::Unbounded, |key| Bound::Excluded(CacheKey(key))))
            }
            None => Some(Bound::Unbounded),
        })
    }

    /// Saves the [catch-up cursor](Self::catch_up_cursor).
    ///
    /// # Errors
    /// The write fails.
    pub(in super::super) fn set_catch_up_cursor(
        &self,
        cursor: Option<Bound<CacheKey>>,
    ) -> Result<(), heed::Error> {
        let mut txn = self.env.write_txn()?;
        match cursor {
            None => self.metadata.put(&mut txn, CATCH_UP_CURSOR_KEY, &[])?,
            Some(Bound::Excluded(key) | Bound::Included(key)) => {
                self.metadata.put(&mut txn, CATCH_UP_CURSOR_KEY, &key.0)?;
            }
            Some(Bound::Unbounded) => _ = self.metadata.delete(&mut txn, CATCH_UP_CURSOR_KEY)?,
        }
        txn.commit()
    }
}
