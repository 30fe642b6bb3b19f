//! Counts and reads the results that a user exports, in key order and in short steps. The results
//! of one owner are neighbours in that order.

use std::ops::Bound;

use allhands_common::caching::{CacheKey, CachedFunction, RUN_PREFIX};
use allhands_common::codec;
use allhands_common::hash_map::{Entry, HashMap};
use allhands_common::sorted::SortedMap;
use allhands_common::wire::cache_transfer::{
    PageFunction, PageResult, ResultFilter, ResultPage, Summary, Tally, TransferResponse,
};
use bytes::Bytes;
use heed::RoTxn;

use super::{SCAN_BATCH_SIZE, Table, blobs_of, decode_function};
use crate::cache::{Owner, entry};

/// The values in a page, which must fit into a log entry. A page's first result may exceed this
/// limit and the following ones.
const PAGE_VALUE_BYTES_MAX: u64 = 1 << 20;
/// The keys and names in a page. They take half of what a message allows.
const PAGE_HEAD_BYTES_MAX: usize = 512 << 10;
/// The blobs of a page, which the command holds on its disk at one time.
const PAGE_BLOB_BYTES_MAX: u64 = 64 << 20;
const PAGE_BLOBS_MAX: usize = 256;
/// An upper bound on an encoded [`PageResult`] without its bulk.
const RESULT_HEAD_BYTES: usize = 72;

/// A result that a filter has selected. Its checksum is not verified yet.
struct Selected<'a> {
    key: CacheKey,
    encoded: &'a [u8],
    /// The owner and the function, unless damage has made them unknown.
    origin: Option<&'a (String, PageFunction)>,
    is_promised: bool,
}

impl Selected<'_> {
    /// The result's size without its blobs.
    fn value_bytes(&self) -> u64 {
        match entry::log_location(self.encoded) {
            Some(location) => location.length.into(),
            None => entry::decode_outcome(self.encoded).map_or(0, entry::Outcome::inline_bytes),
        }
    }

    fn blob_bytes(&self) -> u64 {
        blobs_of(self.encoded).iter().map(|blob| blob.bytes).fold(0, u64::saturating_add)
    }
}

/// How full a page is.
#[derive(Default)]
struct PageSize {
    value_bytes: u64,
    head_bytes: usize,
    blob_bytes: u64,
    blobs: usize,
}

impl PageSize {
    /// Counts a result, and returns whether it fits.
    fn admit(&mut self, result: &Selected<'_>) -> bool {
        let is_first = self.head_bytes == 0;
        self.value_bytes += result.value_bytes();
        self.head_bytes += RESULT_HEAD_BYTES + codec::encoded_bytes(&result.origin).unwrap_or(0);
        self.blob_bytes = self.blob_bytes.saturating_add(result.blob_bytes());
        self.blobs += blobs_of(result.encoded).len();
        is_first
            || self.value_bytes <= PAGE_VALUE_BYTES_MAX
                && self.head_bytes <= PAGE_HEAD_BYTES_MAX
                && self.blob_bytes <= PAGE_BLOB_BYTES_MAX
                && self.blobs <= PAGE_BLOBS_MAX
    }
}

impl Table {
    pub(in crate::cache) fn count_selected(
        &self,
        filter: &ResultFilter,
        after: Option<CacheKey>,
        now_ms: u64,
    ) -> heed::Result<TransferResponse> {
        let mut summary = Summary::default();
        let next = self.scan_selected(filter, after, now_ms, |result| {
            let tally = Tally::one(result.value_bytes().saturating_add(result.blob_bytes()));
            summary.all += tally;
            if result.is_promised {
                summary.promised += tally;
            }
            true
        })?;
        Ok(TransferResponse::Counted { summary, next })
    }

    pub(in crate::cache) fn read_selected(
        &self,
        filter: &ResultFilter,
        after: Option<CacheKey>,
        now_ms: u64,
    ) -> heed::Result<TransferResponse> {
        let mut page = ResultPage::default();
        let mut damaged = Vec::new();
        let mut size = PageSize::default();
        let mut function_indexes = SortedMap::new();
        let mut buffer = Vec::new();
        let next = self.scan_selected(filter, after, now_ms, |result| {
            let is_other_owner = result.origin.is_some_and(|(owner, _)| *owner != page.owner);
            if is_other_owner && !page.results.is_empty() || !size.admit(result) {
                return false;
            }
            let whole = self.logged_values.with_inline_value(result.encoded, &mut buffer);
            let decoded = whole.and_then(|whole| entry::decode(&result.key, whole));
            let (Some((head, outcome)), Some((owner, function))) = (decoded, result.origin) else {
                damaged
                    .push(result.origin.map(|(_, function)| function.clone()).unwrap_or_default());
                return true;
            };
            page.owner.clone_from(owner);
            let function = *function_indexes.entry(head.function_id).or_insert_with(|| {
                page.functions.push(function.clone());
                page.functions.len() as u32 - 1
            });
            page.results.push(PageResult {
                function,
                key: result.key,
                computed_at_ms: head.computed_at_ms,
                task_us: head.task_us,
                tag: outcome.tag,
                codec: outcome.codec,
                value: Bytes::copy_from_slice(outcome.value).into(),
                refs: Bytes::copy_from_slice(outcome.blob_refs).into(),
            });
            true
        })?;
        Ok(TransferResponse::Page { page, damaged, next })
    }

    /// Offers results to `take` until it declines one, which must not be the first, or until other
    /// work is due. Returns the key after which the scan continues, or `None` at its end.
    fn scan_selected(
        &self,
        filter: &ResultFilter,
        mut after: Option<CacheKey>,
        now_ms: u64,
        mut take: impl FnMut(&Selected<'_>) -> bool,
    ) -> heed::Result<Option<CacheKey>> {
        let owner = filter.owner.as_deref().map(Owner::from_name);
        let of_owner = |key: CacheKey| owner.map_or(key, |owner| owner.table_key(&key));
        let first = Bound::Included(CacheKey([0; 32]));
        let start = after.map_or(first, Bound::Excluded).map(of_owner);
        let last = of_owner(CacheKey([u8::MAX; 32]));
        let range = (start.as_ref().map(|key| &key.0[..]), Bound::Included(&last.0[..]));
        let txn = self.env.read_txn()?;
        let mut origins = HashMap::default();
        for (seen, row) in self.results.range(&txn, &range)?.enumerate() {
            let (key, encoded) = row?;
            let Ok(key) = key.try_into().map(CacheKey) else { continue };
            let head = entry::decode_header(encoded);
            let function_id = head.map_or(0, |head| head.function_id);
            let origin = match origins.entry(function_id) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => new.insert(self.origin(&txn, function_id)?),
            };
            let origin = origin.as_ref();
            let age_ms = head.map_or(0, |head| now_ms.saturating_sub(head.computed_at_ms));
            let is_promised = origin.is_some_and(|(_, function)| {
                function.namespace.starts_with(RUN_PREFIX)
                    && function.keep_ms.is_none_or(|keep_ms| age_ms <= keep_ms)
            });
            let is_selected = origin.is_none_or(|(_, function)| {
                filter.namespace.as_ref().is_none_or(|wanted| *wanted == function.namespace)
                    && (is_promised || !filter.only_promised)
            });
            if seen >= SCAN_BATCH_SIZE
                || is_selected && !take(&Selected { key, encoded, origin, is_promised })
            {
                return Ok(after);
            }
            after = Some(key);
        }
        Ok(None)
    }

    /// The owner and the names of a function.
    fn origin(&self, txn: &RoTxn<'_>, id: u64) -> heed::Result<Option<(String, PageFunction)>> {
        let keep_ms = self.promised_ms(txn, id)?;
        let stored = self.functions.get(txn, &id.to_le_bytes())?.and_then(decode_function);
        Ok(stored.map(|CachedFunction { owner, namespace, function, version, .. }| {
            (owner, PageFunction { namespace, function, version, keep_ms })
        }))
    }
}
