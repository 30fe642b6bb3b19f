//! Finds and replaces the results of teammates.
//!
//! A team has one result for a call, under the key of the member who has computed it last. It has
//! several only if they are from before the namespace was opened, or were imported. The newest then
//! counts.

use allhands_common::caching::CacheKey;
use allhands_common::id::SegmentId;

use super::Service;
use crate::cache::Teammates;
use crate::cache::entry::{self, ResultHeader};
use crate::cache::table::Reader;

impl Service {
    /// The key of the newest result that the owner of `own_key` or a teammate has for that call.
    pub(super) fn key_of_newest(
        &self,
        reader: Option<&Reader<'_>>,
        teammates: &Teammates,
        own_key: CacheKey,
    ) -> CacheKey {
        if teammates.is_empty() {
            return own_key;
        }

        // Of equally new results, the last one wins.
        let own = self.unverified_header(reader, &own_key).map(|head| (own_key, head));
        let all = self.results_of_teammates(reader, teammates, own_key).chain(own);
        all.max_by_key(|(_, head)| head.computed_at_ms).map_or(own_key, |(key, _)| key)
    }

    /// The keys of the results that teammates have for the call `key`.
    pub(super) fn keys_of_teammates(
        &mut self,
        teammates: &Teammates,
        key: CacheKey,
    ) -> Vec<CacheKey> {
        if teammates.is_empty() {
            return Vec::new();
        }

        let table = self.table();
        let reader = table.as_ref().and_then(|table| table.read().ok());
        self.results_of_teammates(reader.as_ref(), teammates, key).map(|(key, _)| key).collect()
    }

    /// Removes what teammates have for the call `key`. It is outdated, and would be served again if
    /// the new result were evicted first.
    pub(super) fn supersede_teammates(&mut self, teammates: &Teammates, key: CacheKey) {
        for outdated in self.keys_of_teammates(teammates, key) {
            self.buffer_result(outdated, None);
        }
    }

    /// Whether the owner or a teammate has cleared or refreshed `key` after a call was made.
    pub(super) fn is_stale(&self, teammates: &Teammates, key: CacheKey, call: SegmentId) -> bool {
        teammates.call_keys(key).any(|key| self.stale_calls.is_stale(&key, call))
    }

    /// Keeps out the results of the calls that the owner or a teammate has made before `since`.
    pub(super) fn mark_stale(&mut self, teammates: &Teammates, key: CacheKey, since: SegmentId) {
        for key in teammates.call_keys(key) {
            self.stale_calls.invalidate_before(key, since);
        }
    }

    fn results_of_teammates(
        &self,
        reader: Option<&Reader<'_>>,
        teammates: &Teammates,
        key: CacheKey,
    ) -> impl Iterator<Item = (CacheKey, ResultHeader)> {
        teammates.table_keys(key).filter_map(move |key| {
            let head = self.unverified_header(reader, &key)?;

            // A caller chooses its keys freely, and may name that of a teammate's private call. So
            // only the namespace in which the result was stored can decide.
            let is_shared = match self.functions.get(&head.function_id) {
                Some(function) => teammates.include(function),
                None => teammates.include(&reader?.function(head.function_id)?),
            };
            is_shared.then_some((key, head))
        })
    }

    /// A result's checksum is verified when it is read, which only one of a team's results is.
    fn unverified_header(
        &self,
        reader: Option<&Reader<'_>>,
        key: &CacheKey,
    ) -> Option<ResultHeader> {
        match self.buffered.results.get(key) {
            Some(unwritten) => entry::decode_header(unwritten.as_ref()?),
            None => reader?.unverified_header(key),
        }
    }
}
