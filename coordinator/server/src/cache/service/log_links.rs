//! Decides which values stay in the [log's files](crate::extent), and when those files are trimmed.

use std::time::{Duration, Instant};

use super::Service;
use crate::cache::entry::LogLocation;
use crate::extent::Extent;

/// The longest time for which trimming blocks requests.
const TRIM_TIME_SLICE: Duration = Duration::from_millis(20);
/// The interval between attempts to trim files to which the log or a snapshot still has a hard
/// link.
const TRIM_INTERVAL: Duration = Duration::from_secs(1);

/// The state of the cache's hard links to the log's files.
#[derive(Debug, Default)]
pub(super) struct LogLinks {
    /// Whether the file system can trim linked files. `None` until the first link is attempted.
    is_supported: Option<bool>,
    /// The file that was linked last, and whether that succeeded.
    last_linked: Option<(u64, bool)>,
    /// When the next trimming step is due, and the number of the file at which it starts.
    next_trim: Option<(Instant, u64)>,
}

impl LogLinks {
    /// How long until [`Service::trim_if_due`] has work.
    pub(super) fn time_until_trim(&self) -> Duration {
        self.next_trim.map_or(Duration::MAX, |(at, _)| at.saturating_duration_since(Instant::now()))
    }
}

impl Service {
    /// Keeps the `length` bytes at `extent` by linking their file. If this returns `None`, the
    /// caller must copy them.
    pub(super) fn link_extent(&mut self, extent: &Extent, length: usize) -> Option<LogLocation> {
        let table = self.table()?;
        let file = extent.file.number;
        if self.log_links.last_linked.is_none_or(|(last, _)| last != file) {
            let is_possible =
                *self.log_links.is_supported.get_or_insert_with(|| table.prepare_links().is_ok());
            self.log_links.last_linked =
                Some((file, is_possible && table.link_log_file(&extent.file).is_ok()));
        }
        let offset = extent.offset.try_into().ok()?;
        let length = length.try_into().ok()?;
        (self.log_links.last_linked == Some((file, true))).then_some(LogLocation {
            file,
            offset,
            length,
        })
    }

    pub(super) fn trim_if_due(&mut self) {
        let Some(Ok(table)) = &self.table else { return };
        let Some((at, _)) = self.log_links.next_trim else {
            self.log_links.next_trim =
                table.next_untrimmed(0).map(|_| (Instant::now() + TRIM_INTERVAL, 0));
            return;
        };
        if at <= Instant::now() {
            self.trim();
        }
    }

    /// Continues a pass over the files that may have unused space.
    fn trim(&mut self) {
        let Some(table) = self.table() else { return };
        // Buffered results are written first, because the table does not know their locations yet.
        if self.oldest_result_at.is_some() {
            self.flush_and_evict();
            // Further results may have been published during the eviction.
            self.flush();
        }
        let begun = Instant::now();
        let mut from = self.log_links.next_trim.map_or(0, |(_, from)| from);
        self.log_links.last_linked = None;
        while let Some(number) = table.next_untrimmed(from) {
            if let Err(error) = table.trim_log_file(number) {
                tracing::debug!(%error, number, "cannot free the space of removed cached results");
            }
            from = number + 1;
            if begun.elapsed() >= TRIM_TIME_SLICE {
                self.log_links.next_trim = Some((Instant::now() + TRIM_TIME_SLICE, from));
                return;
            }
        }
        self.log_links.next_trim =
            table.next_untrimmed(0).map(|_| (Instant::now() + TRIM_INTERVAL, 0));
    }
}
