//! Routes each request to the part of the service that handles it.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use allhands_common::caching::{
    CacheKey, CacheLimits, CacheResponse, CacheSelection, CachedFunction, Caching,
};
use allhands_common::chain::chain;
use allhands_common::id::SegmentId;

use super::lookups::Query;
use super::{Publication, Service, is_covered};
use crate::cache::refresh::PendingRefresh;
use crate::cache::{Request, Teammates, statistics};

impl Service {
    pub(super) fn handle(&mut self, request: Request) {
        match request {
            Request::LookUp {
                batch,
                range,
                arguments,
                owner,
                teammates,
                caching,
                checked,
                now_ms,
            } => {
                let arguments = arguments.as_slice();
                let query = Query {
                    batch,
                    range,
                    arguments,
                    owner: &owner,
                    teammates: &teammates,
                    caching: &caching,
                    checked: &checked,
                    now_ms,
                };
                self.serve_lookup(query);
            }
            Request::Peek {
                batch,
                range,
                arguments,
                owner,
                teammates,
                caching,
                checked,
                now_ms,
                client,
                all_hits,
            } => {
                let arguments = &[arguments];
                let query = Query {
                    batch,
                    range,
                    arguments,
                    owner: &owner,
                    teammates: &teammates,
                    caching: &caching,
                    checked: &checked,
                    now_ms,
                };
                self.serve_peek(query, &client, &all_hits);
            }
            Request::Find { owner, teammates, keys, now_ms, responder } => {
                self.serve_find(&owner, &teammates, &keys, now_ms, responder);
            }
            Request::Statistics { owner, teammates, now_ms, responder } => {
                responder.respond(self.read_statistics(owner.as_deref(), &teammates, now_ms));
            }
            Request::ListNeededBlobs => self.report_needed_blobs(),

            Request::Publish {
                arguments,
                outcomes,
                extent,
                held_blobs,
                pending_refresh,
                owner,
                teammates,
                caching,
                argument_segment,
                at_ms,
                task_us,
            } => {
                let publication = Publication {
                    arguments: &arguments,
                    outcomes: &outcomes,
                    extent: extent.as_ref(),
                    held_blobs: &held_blobs,
                    teammates: &teammates,
                    argument_segment,
                    at_ms,
                    task_us,
                };
                self.serve_publish(publication, pending_refresh, &owner, &caching);
            }
            Request::Invalidate { keys, teammates, argument_segment, pending_refresh } => {
                self.invalidate(keys, &teammates, argument_segment);
                self.pending_refresh.extend(pending_refresh);
            }
            Request::Reduce {
                owner,
                teammates,
                selection,
                limits,
                now_ms,
                next_segment,
                responder,
            } => {
                // An earlier call may still run, and would bring the removed result back.
                if let CacheSelection::Call { key, .. } = &selection {
                    self.mark_stale(&teammates, *key, next_segment);
                }

                let removed =
                    self.reduce_to_limits(owner.as_deref(), &teammates, &selection, limits, now_ms);
                if let Some(responder) = responder {
                    let failed = |cause| CacheResponse::Failed { cause };
                    responder.respond(removed.map_or_else(failed, CacheResponse::Evicted));
                }
            }
            Request::BeginSpool { batch, owner, caching } => {
                self.begin_spool(batch, &owner, &caching);
            }
            Request::EndSpool { batch } => self.end_spool(batch),

            Request::CatchUp { missed } => self.begin_catching_up(missed),
            Request::ImportPage(copied) => self.import_page(copied),
            Request::Transfer(transfer) => self.serve_transfer(transfer),
            Request::Export { applied, to } => {
                // The requester reads only the table, and takes it to be complete up to `applied`.
                self.flush_and_evict();
                if let Some(table) = self.table() {
                    // The requester may be gone.
                    _ = to.send((applied, table));
                }
            }
        }
    }

    /// The statistics of the functions of `owner` and `teammates`, or of all functions.
    fn read_statistics(
        &mut self,
        owner: Option<&str>,
        teammates: &Teammates,
        now_ms: u64,
    ) -> CacheResponse {
        // A resumed named run requests statistics before its first call, and they must include the
        // results left in spools.
        self.recover_spools(None);
        self.flush_all();

        let table = self.try_table();
        let functions = table.and_then(|table| table.functions().map_err(|error| chain(&error)));
        let is_theirs = |function: &CachedFunction| is_covered(function, owner, teammates);
        match functions {
            Ok(all) => statistics::summarize(all.into_values().filter(is_theirs), now_ms),
            Err(cause) => CacheResponse::Failed { cause },
        }
    }

    /// Tells the loop of all blobs that results need.
    fn report_needed_blobs(&mut self) {
        // The table does not know the blobs of buffered results.
        self.flush_and_evict();

        let needed = self.table().map(|table| table.needed_blobs().unwrap_or_default());
        self.report_blob_changes(needed.unwrap_or_default(), Vec::new());
    }

    fn serve_publish(
        &mut self,
        publication: Publication<'_>,
        pending_refresh: Option<Arc<PendingRefresh>>,
        owner: &str,
        caching: &Caching,
    ) {
        self.publish(publication, pending_refresh.as_ref(), owner, caching);

        // Until the new results are written, a program that reads the table would get the old ones.
        if !self.buffered.results.is_empty() {
            self.pending_refresh.extend(pending_refresh);
        }

        let bytes = publication.outcomes.segment.bytes().len();
        self.unpublished_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Removes the results that calls with their arguments in `argument_segment` would have
    /// replaced.
    fn invalidate(
        &mut self,
        keys: Vec<CacheKey>,
        teammates: &Teammates,
        argument_segment: SegmentId,
    ) {
        for key in keys {
            // The result of a later call stays.
            if !self.is_stale(teammates, key, argument_segment) {
                self.mark_stale(teammates, key, argument_segment);
                self.supersede_teammates(teammates, key);
                self.buffer_result(key, None);
            }
        }
    }

    /// Tells the loop what remains to be copied from other coordinators.
    fn begin_catching_up(&mut self, has_missed_entries: bool) {
        self.catches_up = true;

        // The missed entries may have cleared or replaced any result, so all are copied anew.
        if has_missed_entries {
            self.save_catch_up_cursor(Some(Bound::Unbounded));
            // `reduce_to_limits` logs its own errors.
            let teammates = Teammates::default();
            _ = self.reduce_to_limits(None, &teammates, &CacheSelection::All, CacheLimits::NONE, 0);
        }

        self.report_catch_up_cursor();
    }
}
