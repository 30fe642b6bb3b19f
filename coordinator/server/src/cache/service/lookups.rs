//! Finds cached results: for the leader, for a client that has just submitted calls, and for a user
//! who asks about keys.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use allhands_common::blob::BlobRef;
use allhands_common::caching::{CacheKey, CacheResponse, CachedResult, Caching};
use allhands_common::id::BatchId;
use allhands_common::range::TaskRange;
use allhands_common::reads::Reads;
use allhands_common::wire::client::ToClient;
use bytes::Bytes;
use tokio::sync::mpsc::UnboundedSender;

use super::{Service, task_keys};
use crate::cache::entry::{self, Outcome, ResultHeader, hour_of};
use crate::cache::large_results::PendingResult;
use crate::cache::outcomes::HitsBuilder;
use crate::cache::table::Reader;
use crate::cache::{Checked, Owner, Responder, Rows, ServiceEvent, Teammates, is_young_enough};

/// A lookup stops after this many bytes of hits, and resumes later. Hits stay in memory until they
/// are in the log.
const HIT_BYTES_MAX: usize = 1 << 20;

/// Tasks whose results are looked up.
#[derive(Clone, Copy)]
pub(super) struct Query<'a> {
    pub(super) batch: BatchId,
    pub(super) range: TaskRange,
    /// The tasks' keys are stored beside their arguments.
    pub(super) arguments: &'a [Rows],
    pub(super) owner: &'a str,
    pub(super) teammates: &'a Teammates,
    pub(super) caching: &'a Caching,
    pub(super) checked: &'a Checked,
    pub(super) now_ms: u64,
}

impl Service {
    /// Tells the loop the keys and the cached results of tasks.
    pub(super) fn serve_lookup(&mut self, query: Query<'_>) {
        let (keys, found) = self.look_up(query, true);
        let found = found.finish(query.batch, query.range, keys);

        // The loop may be gone.
        _ = self.events.send(ServiceEvent::LookedUp(found));
    }

    /// Sends a client the cached results of tasks that are not committed yet.
    pub(super) fn serve_peek(
        &mut self,
        query: Query<'_>,
        client: &UnboundedSender<ToClient>,
        all_hits: &AtomicBool,
    ) {
        let Query { batch, range, .. } = query;

        // The regular lookup follows, and would count these hits a second time.
        let counts = std::mem::take(&mut self.buffered.statistics_deltas);
        let (_, found) = self.look_up(query, false);
        self.buffered.statistics_deltas = counts;
        let found = found.finish(batch, range, Vec::new());

        // After a peek with only hits, the loop delays the commit of the next calls. Those that
        // have missed must not wait for that.
        let has_only_hits = found.hits.covers(range);
        let had_only_hits = all_hits.swap(has_only_hits, Ordering::Relaxed);
        if had_only_hits && !has_only_hits {
            _ = self.events.send(ServiceEvent::PeekMissed);
        }

        for (range, segment) in found.outcomes {
            // A disconnected client gets the outcomes when it reconnects.
            _ = client.send(ToClient::CacheHits { batch, range, segment: segment.into() });
        }
    }

    /// Responds with the age, the run time and the size of each key's result. This does not count
    /// as a use.
    pub(super) fn serve_find(
        &mut self,
        owner: &str,
        teammates: &Teammates,
        keys: &[CacheKey],
        now_ms: u64,
        responder: Responder,
    ) {
        let key_owner = Owner::from_name(owner);
        let table = self.table();
        let reader = table.as_ref().and_then(|table| table.read().ok());
        let pending = self.large_results.pending();

        let describe = |key| {
            let key = self.key_of_newest(reader.as_ref(), teammates, key_owner.table_key(key));
            let mut buffer = Vec::new();
            let (head, outcome) = self.find(reader.as_ref(), &pending, &key, &mut buffer)?;
            let blobs = outcome.blobs().unwrap_or_default();
            Some(CachedResult {
                age_ms: now_ms.saturating_sub(head.computed_at_ms),
                task_us: head.task_us.into(),
                bytes: outcome.inline_bytes() + blobs.iter().map(|blob| blob.bytes).sum::<u64>(),
            })
        };
        let found = keys.iter().map(describe).collect();
        drop(pending);

        responder.respond(CacheResponse::Found(found));
    }

    /// Looks up the tasks of `query`. Results that need blobs are hits only if `allow_blobs` is
    /// set.
    fn look_up(
        &mut self,
        query: Query<'_>,
        allow_blobs: bool,
    ) -> (Vec<Option<CacheKey>>, HitsBuilder) {
        let Query { range, arguments, owner, teammates, caching, checked, now_ms, .. } = query;
        let id = self.register_function(owner, caching);
        let table = self.table();
        let reader = table.as_ref().and_then(|table| table.read().ok());
        let pending = self.large_results.pending();
        let key_owner = Owner::from_name(owner);

        let mut keys = vec![None; range.len() as usize];
        let mut found = HitsBuilder::default();
        let mut used = Vec::new();
        let mut buffer = Vec::new();
        let mut hits = 0;
        let mut misses = 0;
        let mut saved_us = 0;
        for (index, key) in arguments.iter().flat_map(task_keys) {
            if found.total_bytes >= HIT_BYTES_MAX {
                keys.truncate((index - range.start) as usize);
                break;
            }
            let key = key_owner.table_key(&key);
            if let Some(slot) = keys.get_mut((index - range.start) as usize) {
                *slot = Some(key);
            }

            let key = self.key_of_newest(reader.as_ref(), teammates, key);
            let result = self.find(reader.as_ref(), &pending, &key, &mut buffer);
            let result = result
                .filter(|(head, _)| !caching.refresh && is_young_enough(caching, head, now_ms));

            let reads = result.and_then(|(_, outcome)| Reads::of_outcome(outcome.blob_refs));
            if let Some(reads) = reads.filter(|reads| !checked.covers(index, *reads)) {
                found.total_bytes += reads.record.len();
                found.unchecked.push((index, Bytes::copy_from_slice(reads.record)));
                continue;
            }

            let needs = result.and_then(|(_, outcome)| outcome.blobs());
            let is_there = needs.is_some_and(|needs| {
                needs.is_empty()
                    || allow_blobs && self.provide_blobs(reader.as_ref(), needs, index, &mut found)
            });
            let Some((head, outcome)) = result.filter(|_| is_there) else {
                misses += u64::from(!caching.refresh);
                continue;
            };

            found.push(index, outcome);
            hits += 1;
            saved_us += u64::from(head.task_us);
            if head.last_used_hour < hour_of(now_ms) {
                used.push(key);
            }
        }
        drop(pending);

        let count = self.buffered.statistics_deltas.entry(id).or_default();
        count.hits += hits;
        count.misses += misses;
        count.saved_us += saved_us;
        count.last_used_ms = count.last_used_ms.max(now_ms);
        self.buffered.last_used.extend(used.into_iter().map(|key| (key, hour_of(now_ms))));
        self.oldest_statistics_at.get_or_insert_with(Instant::now);
        (keys, found)
    }

    /// Finds a result, whether it is written yet or not.
    fn find<'a>(
        &'a self,
        reader: Option<&'a Reader<'_>>,
        pending: &'a HashMap<CacheKey, PendingResult>,
        key: &CacheKey,
        buffer: &'a mut Vec<u8>,
    ) -> Option<(ResultHeader, Outcome<'a>)> {
        if let Some(fresh) = self.buffered.results.get(key) {
            return match reader {
                Some(reader) => reader.decode(key, fresh.as_ref()?, buffer),
                None => entry::decode(key, fresh.as_ref()?),
            };
        }
        match pending.get(key) {
            Some(PendingResult { encoded, .. }) => entry::decode(key, encoded),
            None => reader?.get(key, buffer),
        }
    }

    /// Makes the blobs of a hit available to its caller. Returns `false` if they are gone.
    fn provide_blobs(
        &self,
        reader: Option<&Reader<'_>>,
        needs: Vec<BlobRef>,
        index: u32,
        found: &mut HitsBuilder,
    ) -> bool {
        let Some(local_store) = &self.config.local_store else {
            // The leader knows which workers have the blobs.
            found.needed_blobs.push((index, needs.into_iter().map(|blob| blob.id).collect()));
            return true;
        };
        let lent = local_store.store().and_then(|store| reader?.load_blobs(&needs, &store));
        lent.map(|lent| found.held_blobs.extend(lent)).is_some()
    }
}
