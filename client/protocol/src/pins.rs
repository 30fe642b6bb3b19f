//! Pins the results that this process has handles on, so that workers keep them. The pins are
//! resent to each new leader. Also reports which results have been fetched, so that workers can
//! delete them.

use alloc::collections::btree_map::{BTreeMap, Entry};
use alloc::vec::Vec;

use allhands_common::id::{BatchId, BlobId, WorkerId};
use allhands_common::limit::BLOB_UPDATES_MAX;
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::wire::client::{FromClient, KeepRequest};

use super::{Action, Client, Peer};

/// The maximum number of task ranges in one `Fetched` message. This limits the message to 16 KiB.
const FETCHED_RANGES_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct Pins {
    /// Results that workers are to keep.
    blobs: BTreeMap<BlobId, CountedPin>,
    /// Whether `blobs` ever had an entry.
    has_ever_pinned: bool,
    /// The tasks whose results this process has fetched or pinned, and has not reported yet.
    unreported_fetches: BTreeMap<BatchId, RangeSet>,
}

/// A request to keep a result, with a reference count.
#[derive(Debug)]
struct CountedPin {
    request: KeepRequest,
    ref_count: usize,
}

impl Client {
    /// Adds a reference to each of these results.
    pub(crate) fn pin(&mut self, keeps: Vec<KeepRequest>, out: &mut Vec<Action>) {
        self.pins.has_ever_pinned = true;
        let mut new = Vec::new();
        for request in keeps {
            match self.pins.blobs.entry(request.blob.id) {
                Entry::Vacant(vacant) => {
                    vacant.insert(CountedPin { request, ref_count: 1 });
                    new.push(request);
                }
                Entry::Occupied(mut occupied) => {
                    let existing = occupied.get_mut();
                    existing.ref_count += 1;
                    let both = KeepRequest {
                        replicas: existing.request.replicas.max(request.replicas),
                        is_recomputable: existing.request.is_recomputable | request.is_recomputable,
                        ..existing.request
                    };
                    if both != existing.request {
                        existing.request = both;
                        new.push(both);
                    }
                }
            }
        }
        if let Some(peer) = self.leader {
            self.send_pins(peer, &new, false, out);
        }
    }

    /// Records that the worker `by` has recomputed a lost blob. `by` is `None` if the blob cannot
    /// be recomputed.
    pub(crate) fn on_recomputed(
        &mut self,
        blob: BlobId,
        by: Option<WorkerId>,
        out: &mut Vec<Action>,
    ) {
        let Some(entry) = self.pins.blobs.get_mut(&blob) else { return };
        entry.request.known_holder = by;
        entry.request.is_recomputable &= by.is_some();
        let keep = entry.request;
        if let Some(peer) = self.leader {
            self.send_pins(peer, &[keep], false, out);
        }
    }

    /// Asks the session to recompute a lost blob that a task needs, if this process has pinned the
    /// blob.
    pub(crate) fn on_blob_lost(&self, blob: BlobId, out: &mut Vec<Action>) {
        if self.pins.blobs.contains_key(&blob) {
            out.push(Action::BlobLost(blob));
        }
    }

    /// Drops a reference to each of these results.
    pub(crate) fn unpin(&mut self, blobs: Vec<BlobId>, out: &mut Vec<Action>) {
        let mut gone = Vec::new();
        for blob in blobs {
            if let Entry::Occupied(mut occupied) = self.pins.blobs.entry(blob) {
                occupied.get_mut().ref_count -= 1;
                if occupied.get().ref_count == 0 {
                    occupied.remove();
                    gone.push(blob);
                }
            }
        }
        if let Some(peer) = self.leader {
            for chunk in gone.chunks(BLOB_UPDATES_MAX) {
                self.send(peer, FromClient::Release { blobs: chunk.to_vec() }, out);
            }
        }
    }

    /// Sends the full list of pins to a new leader, whose own list may be empty or stale.
    pub(crate) fn resend_pins(&mut self, peer: Peer, out: &mut Vec<Action>) {
        if self.pins.has_ever_pinned {
            let keeps: Vec<KeepRequest> =
                self.pins.blobs.values().map(|kept| kept.request).collect();
            self.send_pins(peer, &keeps, true, out);
        }
    }

    fn send_pins(
        &mut self,
        peer: Peer,
        keeps: &[KeepRequest],
        is_complete: bool,
        out: &mut Vec<Action>,
    ) {
        let mut chunks = keeps.chunks(BLOB_UPDATES_MAX).peekable();
        if chunks.peek().is_none() && is_complete {
            self.send(peer, FromClient::Keep { blobs: Vec::new(), is_complete }, out);
        }
        while let Some(blobs) = chunks.next() {
            let is_complete = is_complete && chunks.peek().is_none();
            self.send(peer, FromClient::Keep { blobs: blobs.to_vec(), is_complete }, out);
        }
    }

    /// Records that the blobs in these tasks' outcomes have been fetched or pinned.
    pub(crate) fn mark_fetched(&mut self, batch: BatchId, tasks: TaskRange) {
        self.pins.unreported_fetches.entry(batch).or_default().insert(tasks);
    }

    /// Reports the tasks whose results have been fetched. If the message is lost, workers delete
    /// those blobs later, when the batch is removed.
    pub(crate) fn send_fetched(&mut self, peer: Peer, out: &mut Vec<Action>) {
        for (batch, tasks) in core::mem::take(&mut self.pins.unreported_fetches) {
            let tasks: Vec<TaskRange> = tasks.iter().collect();
            for chunk in tasks.chunks(FETCHED_RANGES_MAX) {
                self.send(peer, FromClient::Fetched { batch, tasks: chunk.to_vec() }, out);
            }
        }
    }
}
