//! Reads log entries, to replicate or apply them. At most [`READ_BYTES_MAX`] bytes are read under
//! one lock or for one message, however many entries are requested. A reader has no state, so it
//! may be created and dropped at any time.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use futures_util::{Stream, TryStreamExt as _, stream};
use openraft::{OptionalSend, RaftLogReader};

use super::files::{Files, OpenLog};
use super::record::Body;
use crate::raft::types::{ENTRY_BYTES_MAX, Entry, TypeConfig, Vote};

/// The size limit of one append message, and of each step of a longer read. The largest entry fits,
/// with its head.
const READ_BYTES_MAX: u64 = ENTRY_BYTES_MAX as u64 + 4096;

/// A reader of the log; clones share the log.
#[derive(Debug, Clone)]
pub struct LogReader {
    files: Arc<Files>,
}

impl LogReader {
    pub(super) const fn new(files: Arc<Files>) -> Self {
        Self { files }
    }

    /// Reads as many of the entries `start..end` as fit into [`READ_BYTES_MAX`], but at least one
    /// if the log has any.
    async fn read_batch(&self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let content = self.files.read().await?;
        let OpenLog { log, sizes, .. } = &*content;
        let start = start.max(log.log_state().purged().map_or(0, |id| id.0.index + 1));
        let end = end.min(log.log_state().last().map_or(0, |id| id.0.index + 1));
        if start >= end {
            return Ok(Vec::new());
        }
        log.read(start, sizes.end_within_budget(start, end, READ_BYTES_MAX))
            .map(|entry| {
                let (id, Body(payload)) = entry?;
                Ok(Entry { log_id: id.0, payload })
            })
            .collect()
    }
}

impl RaftLogReader<TypeConfig> for LogReader {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        self.entries_stream(range).await.try_collect().await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read_batch(start, end).await
    }

    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (first, end) = half_open_bounds(&range);
        let reader = &*self;
        // The stream is lazy: each batch of entries is read only after the previous batch was
        // consumed.
        let parts = stream::try_unfold(first, move |start| async move {
            let part = if start < end { reader.read_batch(start, end).await? } else { Vec::new() };
            // A purge between two reads must not leave a gap.
            let has_gap = start > first && part.first().is_some_and(|one| one.log_id.index > start);
            let next = part.last().filter(|_| !has_gap).map(|last| last.log_id.index + 1);
            io::Result::Ok(next.map(|next| (stream::iter(part.into_iter().map(Ok)), next)))
        });
        parts.try_flatten()
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.files.read().await?.log.log_state().vote().map(|vote| vote.0))
    }
}

/// The first index of `range`, and the one after its last.
fn half_open_bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}
