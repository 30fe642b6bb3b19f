//! Tells workers, through each new leader, which results to keep because this process has handles on them. Also tells them
//! which results are fetched and can go.

use alloc::collections::btree_map::{BTreeMap, Entry};
use alloc::vec::Vec;

use allhands_common::id::{BatchId, BlobId, WorkerId};
use allhands_common::limit::BLOB_NEWS_MAX;
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::wire::client::{FromClient, Keep};

use super::{Action, Client, Peer};

/// Task ranges of one message: 16 KiB at most.
const FETCHED_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct Keeps {
    /// Results that workers are to keep.
    blobs: BTreeMap<BlobId, CountedKeep>,
    /// Whether `blobs` ever had an entry.
    is_used: bool,
    /// Tasks whose results were fetched or kept, not yet reported to their workers.
    fetched: BTreeMap<BatchId, RangeSet>,
}

/// A request to keep a result, with a reference count.
#[derive(Debug)]
struct CountedKeep {
    keep: Keep,
    references: usize,
}

impl Client {
    /// Adds a reference to each of these results.
    pub(crate) fn keep(&mut self, keeps: Vec<Keep>, out: &mut Vec<Action>) {
        self.keeps.is_used = true;
        let mut new = Vec::new();
        for keep in keeps {
            match self.keeps.blobs.entry(keep.blob.id) {
                Entry::Vacant(vacant) => {
                    vacant.insert(CountedKeep { keep, references: 1 });
                    new.push(keep);
                }
                Entry::Occupied(mut occupied) => {
                    let existing = occupied.get_mut();
                    existing.references += 1;
                    let both = Keep {
                        replicas: existing.keep.replicas.max(keep.replicas),
                        again: existing.keep.again | keep.again,
                        ..existing.keep
                    };
                    if both != existing.keep {
                        existing.keep = both;
                        new.push(both);
                    }
                }
            }
        }
        if let Some(peer) = self.leader {
            self.send_keeps(peer, &new, false, out);
        }
    }

    /// Notes that worker `by` has recomputed a lost blob. `None` means that it cannot be recomputed.
    pub(crate) fn remade(&mut self, blob: BlobId, by: Option<WorkerId>, out: &mut Vec<Action>) {
        let Some(entry) = self.keeps.blobs.get_mut(&blob) else { return };
        entry.keep.at = by;
        entry.keep.again &= by.is_some();
        let keep = entry.keep;
        if let Some(peer) = self.leader {
            self.send_keeps(peer, &[keep], false, out);
        }
    }

    /// Asks the shell to recompute a lost blob that a task needs, if this process keeps it.
    pub(crate) fn lost(&self, blob: BlobId, out: &mut Vec<Action>) {
        if self.keeps.blobs.contains_key(&blob) {
            out.push(Action::Lost(blob));
        }
    }

    /// Drops a reference to each of these results.
    pub(crate) fn unpin(&mut self, blobs: Vec<BlobId>, out: &mut Vec<Action>) {
        let mut gone = Vec::new();
        for blob in blobs {
            if let Entry::Occupied(mut occupied) = self.keeps.blobs.entry(blob) {
                occupied.get_mut().references -= 1;
                if occupied.get().references == 0 {
                    occupied.remove();
                    gone.push(blob);
                }
            }
        }
        if let Some(peer) = self.leader {
            for some in gone.chunks(BLOB_NEWS_MAX) {
                self.send(peer, FromClient::Release { blobs: some.to_vec() }, out);
            }
        }
    }

    /// Sends the full list to a new leader, which may know none of it, or entries released since.
    pub(crate) fn keep_all(&mut self, peer: Peer, out: &mut Vec<Action>) {
        if self.keeps.is_used {
            let keeps: Vec<Keep> = self.keeps.blobs.values().map(|kept| kept.keep).collect();
            self.send_keeps(peer, &keeps, true, out);
        }
    }

    fn send_keeps(&mut self, peer: Peer, keeps: &[Keep], all: bool, out: &mut Vec<Action>) {
        let mut some = keeps.chunks(BLOB_NEWS_MAX).peekable();
        if some.peek().is_none() && all {
            self.send(peer, FromClient::Keep { blobs: Vec::new(), all }, out);
        }
        while let Some(blobs) = some.next() {
            let all = all && some.peek().is_none();
            self.send(peer, FromClient::Keep { blobs: blobs.to_vec(), all }, out);
        }
    }

    /// Notes that the blobs in these tasks' outcomes are fetched or kept.
    pub(crate) fn note_fetched(&mut self, batch: BatchId, tasks: TaskRange) {
        self.keeps.fetched.entry(batch).or_default().insert(tasks);
    }

    /// Reports fetched tasks. If the message is lost, the workers drop the blobs with the batch.
    pub(crate) fn send_fetched(&mut self, peer: Peer, out: &mut Vec<Action>) {
        for (batch, tasks) in core::mem::take(&mut self.keeps.fetched) {
            let tasks: Vec<TaskRange> = tasks.iter().collect();
            for some in tasks.chunks(FETCHED_MAX) {
                self.send(peer, FromClient::Fetched { batch, tasks: some.to_vec() }, out);
            }
        }
    }
}
