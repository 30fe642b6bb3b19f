//! Follows the sending of a program's files to workers, and words its [`Progress`].

use allhands_common::id::WorkerId;
use indicatif::HumanBytes;

use super::sources::TreeSource;
use crate::progress::{LARGE_TRANSFER_BYTES, Progress};

/// Follows the first worker that lacks anything, or else the first that lacks much. Workers share
/// chunks with each other, so one worker's progress is representative.
#[derive(Debug, Default)]
pub(super) struct TreeProgress {
    worker: Option<WorkerId>,
    is_large: bool,
    progress: Option<Progress>,
}

impl TreeProgress {
    pub(super) fn update(&mut self, tree: &TreeSource, worker: WorkerId, missing_bytes: u64) {
        let is_large = missing_bytes > LARGE_TRANSFER_BYTES;
        if (self.worker.is_none() && missing_bytes > 0) || (is_large && !self.is_large) {
            self.finish();
            let progress = begin_sending(tree, missing_bytes);
            if is_large {
                progress.show();
            }
            *self = Self { worker: Some(worker), is_large, progress: Some(progress) };
        } else if let Some(progress) =
            self.progress.as_ref().filter(|_| self.worker == Some(worker))
        {
            progress.set_missing_bytes(missing_bytes);
            if missing_bytes == 0 {
                self.finish();
            }
        }
    }

    pub(super) fn finish(&mut self) {
        self.progress = None;
    }
}

/// Begins to store all of a tree on the cluster.
pub(super) fn begin_upload(tree: &TreeSource, bytes: u64) -> Progress {
    let size = HumanBytes(bytes);
    if !tree.is_folder() {
        return Progress::begin(format!("sending {} to the cluster: {size}", tree.display_name()));
    }
    let progress = Progress::begin(format!(
        "sending all named files to the cluster, because a detached job or a named run may \
         outlive its program: {size}. To send less, name only the folders that tasks need"
    ));
    if bytes > LARGE_TRANSFER_BYTES {
        progress.show();
    }
    progress
}

fn begin_sending(tree: &TreeSource, bytes: u64) -> Progress {
    let name = tree.display_name();
    let mut line = format!("sending {name} to the workers (once for each): {}", HumanBytes(bytes));
    if tree.is_folder() {
        line += ". A worker that can mount them fetches only what tasks read, and `allhands \
                 status` says why one cannot. Or name only the folders that tasks need";
    }
    Progress::begin_transfer(line, name, bytes)
}
