//! The service's part in copying results from other coordinators.

use std::ops::Bound;

use allhands_common::caching::CacheKey;

use super::Service;
use crate::cache::table::Page;
use crate::cache::{CopiedPage, ServiceEvent, entry, evict};

impl Service {
    /// Stores those results of a page that are missing here.
    pub(super) fn import_page(&mut self, CopiedPage { start_after, page, .. }: CopiedPage) {
        let Some(table) = self.table() else { return };
        // Another copy may have started since this page was requested.
        if table.catch_up_cursor().ok().flatten() != Some(start_after) {
            return;
        }
        let Page { results, functions, has_more, .. } = page;
        for (id, name) in functions {
            self.functions.entry(id).or_insert(name);
        }
        let last = results.last().map(|(key, _)| *key);
        let mut needed = Vec::new();
        let most = evict::result_bytes_max(&self.config);
        // Local results came through the log, and are newer than the page's.
        self.flush_and_evict();
        let Ok(reader) = table.read() else { return };
        for (key, bytes) in results {
            let is_here = self.buffered.results.contains_key(&key) || reader.header(&key).is_some();
            let outcome = entry::decode(&key, &bytes).filter(|_| !is_here);
            let Some(needs) = outcome.and_then(|(_, outcome)| outcome.blobs()) else { continue };
            if needs.iter().map(|blob| blob.bytes).sum::<u64>() <= most {
                needed.extend(needs);
                self.buffer_result(key, Some(bytes.into()));
            }
        }
        drop(reader);
        self.report_blob_changes(needed, Vec::new());
        self.flush_and_evict();
        self.save_catch_up_cursor(last.filter(|_| has_more).map(Bound::Excluded));
        match has_more {
            true => self.report_catch_up_cursor(),
            false => tracing::info!("the result cache has caught up with the other coordinators"),
        }
    }

    pub(super) fn save_catch_up_cursor(&mut self, cursor: Option<Bound<CacheKey>>) {
        if let Some(Err(error)) = self.table().map(|table| table.set_catch_up_cursor(cursor)) {
            tracing::warn!(%error, "cannot save the progress of copying the result cache from other coordinators");
        }
    }

    /// Tells the loop where copying must continue, if it is not complete.
    pub(super) fn report_catch_up_cursor(&mut self) {
        if let Some(Ok(Some(from))) = self.table().map(|table| table.catch_up_cursor()) {
            _ = self.events.send(ServiceEvent::CatchUpFrom(from));
        }
    }
}
