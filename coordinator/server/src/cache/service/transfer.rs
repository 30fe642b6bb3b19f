//! The service's part in a user's export or import of results.

use std::sync::atomic::Ordering;

use allhands_common::caching::{CacheKey, Caching};
use allhands_common::chain::chain;
use allhands_common::wire::cache_transfer::{
    BlobPresence, FoundResult, PageFunction, PageResult, ResultPage, TransferRequest,
    TransferResponse,
};
use allhands_store::blobs::Blob;

use super::{Service, strip_worker_id};
use crate::cache::entry::{Outcome, ResultHeader, hour_of};
use crate::cache::{Owner, Responder, Table, evict, wall_clock_ms};
use crate::extent::Extent;

/// A request whose sender has the right to make it. A page in it is well formed.
#[derive(Debug)]
pub(crate) struct Transfer {
    pub(crate) request: TransferRequest,
    /// For a write on a coordinator: where each result's value is in the log's files.
    pub(crate) extents: Vec<Option<Extent>>,
    /// For a write to an embedded cluster's cache: the blobs that the results need.
    pub(crate) blobs: Vec<Blob>,
    pub(crate) responder: Option<Responder<TransferResponse>>,
}

impl Transfer {
    pub(crate) const fn new(
        request: TransferRequest,
        responder: Option<Responder<TransferResponse>>,
    ) -> Self {
        Self { request, extents: Vec::new(), blobs: Vec::new(), responder }
    }

    /// The memory that the results in the request take.
    pub(in crate::cache) fn memory_bytes(&self) -> usize {
        let TransferRequest::Write(page) = &self.request else { return 0 };
        let bytes = |it: &PageResult| size_of_val(it) + it.value.bytes.len() + it.refs.bytes.len();
        page.results.iter().map(bytes).sum()
    }
}

impl Service {
    pub(super) fn serve_transfer(&mut self, transfer: Transfer) {
        self.unpublished_bytes.fetch_sub(transfer.memory_bytes(), Ordering::Relaxed);
        let response = self
            .try_table()
            .and_then(|table| self.transfer(&table, &transfer).map_err(|error| chain(&error)));
        if let Some(responder) = transfer.responder {
            responder.respond(response.unwrap_or_else(|cause| TransferResponse::Failed { cause }));
        }
    }

    fn transfer(&mut self, table: &Table, transfer: &Transfer) -> heed::Result<TransferResponse> {
        self.recover_spools(None);
        self.flush_all();
        let now_ms = wall_clock_ms();
        match &transfer.request {
            TransferRequest::Count { .. } | TransferRequest::Read { .. }
                if self.catches_up && table.catch_up_cursor()?.is_some() =>
            {
                let why = "the leader is still copying cached results from the other coordinators: \
                           try again later";
                Ok(TransferResponse::NotYet(why.into()))
            }
            TransferRequest::Count { filter, after } => {
                table.count_selected(filter, *after, now_ms)
            }
            TransferRequest::Read { filter, after } => table.read_selected(filter, *after, now_ms),
            TransferRequest::Write(page) => {
                let keys: Vec<_> = page.results.iter().map(|result| result.key).collect();
                let existing = find_all(table, &page.owner, &keys)?;
                self.import(page, &existing, transfer, now_ms);
                self.flush_all();
                find_all(table, &page.owner, &keys).map(TransferResponse::Found)
            }
            TransferRequest::Find { owner, keys } => {
                find_all(table, owner, keys).map(TransferResponse::Found)
            }
            // A leader answers this itself, so the cache is that of an embedded cluster.
            TransferRequest::Locate(blobs) => {
                let presences = blobs.iter().map(|blob| match table.blob_path(blob).exists() {
                    true => BlobPresence::Present,
                    false => BlobPresence::Absent,
                });
                Ok(TransferResponse::Located(presences.collect()))
            }
        }
    }

    /// Queues the results of a page for writing, except where the `existing` result is newer. The
    /// same result is written again, which restores its blobs.
    fn import(
        &mut self,
        page: &ResultPage,
        existing: &[Option<FoundResult>],
        transfer: &Transfer,
        now_ms: u64,
    ) {
        let register = |PageFunction { namespace, function, version, keep_ms }| {
            let caching =
                Caching { function, version, namespace, max_age_ms: keep_ms, refresh: false };
            self.register_function(&page.owner, &caching)
        };
        let function_ids: Vec<_> = page.functions.iter().cloned().map(register).collect();
        let owner = Owner::from_name(&page.owner);
        for (index, (result, existing)) in page.results.iter().zip(existing).enumerate() {
            let PageResult { computed_at_ms, task_us, .. } = *result;
            let is_outdated =
                existing.as_ref().is_some_and(|it| it.computed_at_ms > computed_at_ms);
            if is_outdated || result.bytes() > evict::result_bytes_max(&self.config) {
                continue;
            }
            let function_id = function_ids[result.function as usize];
            let delta = self.buffered.statistics_deltas.entry(function_id).or_default();
            delta.last_used_ms = delta.last_used_ms.max(computed_at_ms);
            // The import counts as a use, or a full cache would evict these results first.
            let head = ResultHeader {
                computed_at_ms,
                function_id,
                last_used_hour: hour_of(now_ms),
                task_us,
            };
            let extent = transfer.extents.get(index).and_then(Option::as_ref);
            self.import_result(
                owner.table_key(&result.key),
                &head,
                result,
                extent,
                &transfer.blobs,
            );
        }
    }

    fn import_result(
        &mut self,
        key: CacheKey,
        head: &ResultHeader,
        result: &PageResult,
        extent: Option<&Extent>,
        held_blobs: &[Blob],
    ) {
        let value = &result.value.bytes[..];
        let blob_refs = &strip_worker_id(&result.refs.bytes);
        let outcome = Outcome { tag: result.tag, codec: result.codec, value, blob_refs };
        let encoded = self.encode_result(&key, head, outcome, extent);
        let needs = result.blobs();
        if needs.is_empty() || self.config.local_store.is_none() {
            self.buffer_result(key, Some(encoded));
            self.report_blob_changes(needs, Vec::new());
        } else {
            // If this fails, the response shows that the result is missing.
            self.import_large_result(key, encoded, None, &needs, held_blobs);
        }
    }
}

/// What the table has under each of an owner's keys.
fn find_all(
    table: &Table,
    owner: &str,
    keys: &[CacheKey],
) -> heed::Result<Vec<Option<FoundResult>>> {
    let owner = Owner::from_name(owner);
    let reader = table.read()?;
    let mut buffer = Vec::new();
    let found = keys.iter().map(|key| {
        let (head, outcome) = reader.get(&owner.table_key(key), &mut buffer)?;
        let blobs = outcome.blobs()?.iter().map(|blob| blob.id).collect();
        Some(FoundResult { computed_at_ms: head.computed_at_ms, blobs })
    });
    Ok(found.collect())
}
