//! Limits how long originals stay, and how much room they take. Only those of ended jobs go.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use allhands_store::blobs::round_to_blocks;

use super::journal;
use super::shelf::{self, Lock};

/// How long after a job's last change its originals stay.
pub(super) const DAYS_MAX: u64 = 30;
const AGE_MAX: Duration = Duration::from_secs(DAYS_MAX * 24 * 3600);

/// How much the originals in one hidden directory may take, unless the user sets another limit.
pub(super) const DEFAULT_BYTES_MAX: u64 = 10_000_000_000;

/// Saves later jobs from looking at each original.
const SIZE_FILE: &str = "bytes";

/// Ends a job's use of a shelf.
pub(super) fn close_shelf(lock: Lock) {
    tidy_ended(&lock.shelf);
    lock.release();
}

/// Records the size of a shelf's originals. A shelf without any does not stay in the user's folder.
pub(super) fn tidy_ended(shelf: &Path) {
    let is_needed = shelf::is_in_cache(shelf)
        || !shelf::originals(shelf).is_empty()
        || shelf::slots(shelf).next().is_some();
    if is_needed {
        _ = fs::write(shelf.join(SIZE_FILE), measure(shelf).to_string());
    } else {
        shelf::remove(shelf);
    }
}

pub(super) fn drop_if_expired(shelf: &Path) {
    let is_old = |time: std::time::SystemTime| time.elapsed().is_ok_and(|age| age > AGE_MAX);
    let is_expired = |shelf: &PathBuf| {
        let last_change = journal::path_in(shelf).metadata().and_then(|it| it.modified());
        shelf::has_ended(shelf) && last_change.ok().is_none_or(is_old)
    };
    if shelf::parse_name(shelf).is_some_and(|(started, _)| is_old(started)) {
        let all = shelf::with_linked(shelf);
        if all.iter().all(is_expired) {
            all.iter().filter(|it| shelf::is_own(it)).for_each(|it| shelf::remove(it));
        }
    }
}

fn size_of(original: &Path) -> u64 {
    original.symlink_metadata().map_or(0, |stat| round_to_blocks(stat.len()))
}

fn measure(shelf: &Path) -> u64 {
    shelf::originals(shelf).iter().map(|(_, path)| size_of(path)).sum()
}

/// The originals of the ended jobs in one hidden directory.
#[derive(Debug)]
pub(super) struct EarlierJobs {
    /// The shelves that have originals, newest first.
    shelves: Vec<PathBuf>,
    /// The originals of the last of those, newest first, once one of them had to go.
    oldest: Vec<PathBuf>,
    pub(super) bytes: u64,
}

impl EarlierJobs {
    pub(super) fn beside(shelf: &Path) -> Self {
        let noted = |shelf: &Path| fs::read_to_string(shelf.join(SIZE_FILE)).ok()?.parse().ok();
        let all = shelf.ancestors().nth(2).map(shelf::list).unwrap_or_default().into_iter().rev();
        let ended = all.filter(|(shelf, has_ended)| *has_ended && shelf::is_own(shelf));
        let sized =
            ended.map(|(shelf, _)| (noted(&shelf).unwrap_or_else(|| measure(&shelf)), shelf));
        let (sizes, shelves): (Vec<u64>, _) = sized.filter(|(bytes, _)| *bytes > 0).unzip();
        Self { shelves, oldest: Vec::new(), bytes: sizes.iter().sum() }
    }

    /// Drops the oldest originals until the others take at most `bytes`. Returns the ids of the jobs
    /// that have lost some for the first time.
    pub(super) fn shrink_to(&mut self, bytes: u64) -> Vec<String> {
        let mut jobs = Vec::new();
        while self.bytes > bytes
            && let Some(shelf) = self.shelves.last()
        {
            if self.oldest.is_empty() {
                self.oldest = shelf::originals(shelf).into_iter().rev().map(|it| it.1).collect();
                let job = shelf::parse_name(shelf).filter(|_| !self.oldest.is_empty());
                jobs.extend(job.map(|(_, job)| job.to_owned()));
                _ = fs::remove_file(shelf.join(SIZE_FILE));
            }
            if let Some(original) = self.oldest.pop() {
                self.bytes = self.bytes.saturating_sub(size_of(&original));
                _ = fs::remove_file(original);
            }
            if self.oldest.is_empty() {
                tidy_ended(shelf);
                self.shelves.pop();
            }
        }
        if self.shelves.is_empty() {
            self.bytes = 0;
        }
        jobs
    }
}
