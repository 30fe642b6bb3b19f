//! Limits how long originals stay, and how much room they take. Only those of ended jobs go.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_store::blobs::round_to_blocks;

use crate::contents::{Digest, is_durable_copy};
use crate::disk::{self, disk};
use crate::journal::{self, Contents};
use crate::lock::Lock;
use crate::{backup, sqlite};

/// How long after a job's last change its originals stay.
pub(crate) const DAYS_MAX: u64 = 30;
const AGE_MAX: Duration = Duration::from_secs(DAYS_MAX * 24 * 3600);

/// Saves later jobs from looking at each original. They do that if it is missing.
const SIZE_FILE: &str = "bytes";

/// Ends a job's use of a backup directory.
pub(crate) fn close(lock: Lock) {
    backup::remove_staged_files(lock.backup());
    tidy_ended(lock.backup());
    lock.release();
}

/// Records the size of the originals. A directory without any does not stay in the user's folder.
pub(crate) fn tidy_ended(backup: &Path) {
    forget_size(backup);
    if backup::is_central(backup) || !backup::kept_files(backup).is_empty() {
        _ = disk::write_new(&backup.join(SIZE_FILE), measure(backup).to_string().as_bytes());
    } else if disk().list(backup).is_ok() || !backup.exists() {
        backup::remove(backup);
    }
}

fn forget_size(backup: &Path) {
    _ = disk().remove_file(&backup.join(SIZE_FILE));
}

/// The journal's time is by the disk's clock, which may be behind. The name's is by the job's.
pub(crate) fn is_expired(backup: &Path) -> bool {
    let is_old = |time: SystemTime| time.elapsed().is_ok_and(|age| age > AGE_MAX);
    let last_change = || journal::path_in(backup).metadata().and_then(|stat| stat.modified());
    backup::parse_name(backup).is_some_and(|(started, _)| is_old(started))
        && last_change().ok().is_none_or(is_old)
}

pub(crate) fn drop_if_expired(backup: &Path) {
    if is_expired(backup) {
        let all = backup::with_linked(backup);
        if all.iter().all(|backup| backup::has_ended(backup) && is_expired(backup)) {
            all.iter().filter(|backup| backup::is_own(backup)).for_each(|it| backup::remove(it));
        }
    }
}

/// Must come before originals are deleted. If a power cut took a transaction back to an earlier
/// state, recovery might undo it, and rely on them.
pub(crate) fn before_deleting(backup: &Path) -> io::Result<()> {
    forget_size(backup);
    match disk::sync_path(&journal::path_in(backup)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        synced => synced,
    }
}

fn size_of(original: &Path) -> u64 {
    disk().stat(original).map_or(0, |stat| round_to_blocks(stat.len()))
}

fn measure(backup: &Path) -> u64 {
    backup::kept_files(backup).iter().map(|(_, path)| size_of(path)).sum()
}

/// The kept files of a backup directory, newest first. Those of one database form one group.
fn groups(backup: &Path, journal: Option<&Contents>) -> Vec<Vec<(u64, PathBuf)>> {
    let mut first_numbers = SortedMap::new();
    for record in journal.iter().flat_map(|journal| &journal.records) {
        let mut by_database = SortedMap::new();
        for (_, step) in &record.steps {
            let Some(change) = step.file().filter(|change| change.old.is_some()) else { continue };
            let database = sqlite::database_of(step.path()).unwrap_or_else(|| step.path());
            first_numbers
                .insert(change.number, *by_database.entry(database).or_insert(change.number));
        }
    }
    let mut groups = SortedMap::<u64, Vec<_>>::new();
    for (number, path) in backup::kept_files(backup) {
        groups
            .entry(*first_numbers.get(&number).unwrap_or(&number))
            .or_default()
            .push((number, path));
    }
    groups.into_values().rev().collect()
}

/// The originals of a file or a database, each with the paths to which a job has moved its contents.
type Renamed = Vec<(PathBuf, Vec<PathBuf>)>;

/// The originals of the ended jobs in one hidden directory.
#[derive(Debug)]
pub(crate) struct EarlierJobs {
    /// The backup directories that have originals, newest first.
    backups: Vec<PathBuf>,
    /// What is left in the last of those, once one of its originals had to go.
    oldest: Vec<Vec<(u64, PathBuf)>>,
    /// Newest first. `None` until room is needed.
    renamed: Option<Vec<Renamed>>,
    bytes: u64,
}

impl EarlierJobs {
    pub(crate) fn beside(backup: &Path) -> Self {
        let noted = |backup: &Path| fs::read_to_string(backup.join(SIZE_FILE)).ok()?.parse().ok();
        let all = backup::list(backup::base(backup)).into_iter().rev();
        let ended = all.filter(|(backup, has_ended)| *has_ended && backup::is_own(backup));
        let sized =
            ended.map(|(backup, _)| (noted(&backup).unwrap_or_else(|| measure(&backup)), backup));
        let (sizes, backups): (Vec<u64>, _) = sized.filter(|(bytes, _)| *bytes > 0).unzip();
        Self { backups, oldest: Vec::new(), renamed: None, bytes: sizes.iter().sum() }
    }

    /// Deletes originals of which the folder still has a copy, until all take at most `bytes`.
    pub(crate) fn drop_renamed(&mut self, bytes: u64) {
        let mut changed = SortedSet::new();
        while self.bytes > bytes
            && let Some(group) =
                self.renamed.get_or_insert_with(|| find_renamed(&self.backups)).pop()
        {
            let Some(backup) = group.first().and_then(|(original, _)| original.parent()) else {
                continue;
            };
            let has_copy = |(original, copies): &(PathBuf, Vec<PathBuf>)| {
                copies.iter().any(|copy| is_durable_copy(copy, original))
            };
            if group.iter().all(has_copy)
                && (changed.contains(backup) || before_deleting(backup).is_ok())
            {
                changed.insert(backup.to_owned());
                group.iter().for_each(|(original, _)| self.delete(original));
            }
        }
        changed.iter().for_each(|backup| tidy_ended(backup));
    }

    /// Deletes the oldest originals until the others take at most `bytes`. Returns the ids of the
    /// jobs that have lost some for the first time.
    pub(crate) fn drop_oldest(&mut self, bytes: u64) -> Vec<String> {
        let mut jobs = Vec::new();
        while self.bytes > bytes
            && let Some(backup) = self.backups.last().cloned()
        {
            if self.oldest.is_empty() && before_deleting(&backup).is_ok() {
                self.oldest = groups(&backup, Contents::read(&backup).ok().flatten().as_ref());
                jobs.extend((!self.oldest.is_empty()).then(|| backup::job(&backup).to_owned()));
            }
            for (_, original) in self.oldest.pop().unwrap_or_default() {
                self.delete(&original);
            }
            if self.oldest.is_empty() {
                tidy_ended(&backup);
                self.backups.pop();
            }
        }
        if self.backups.is_empty() {
            self.bytes = 0;
        }
        jobs
    }

    /// Another job may have deleted it already.
    fn delete(&mut self, original: &Path) {
        self.bytes = self.bytes.saturating_sub(size_of(original));
        _ = disk().remove_file(original);
    }
}

fn find_renamed(backups: &[PathBuf]) -> Vec<Renamed> {
    let mut places = SortedMap::<Digest, Vec<PathBuf>>::new();
    let mut candidates: Vec<Vec<(PathBuf, Digest)>> = Vec::new();
    for journal in backups.iter().filter_map(|backup| Contents::read(backup).ok()?) {
        let mut digests = SortedMap::new();
        for step in journal.steps() {
            if let Some(digest) = step.contents() {
                places.entry(digest).or_default().push(step.path().into());
            }
            digests
                .extend(step.file().and_then(|change| Some((change.number, change.old?.digest?))));
        }
        let with_digest = |(number, original)| Some((original, *digests.get(&number)?));
        let groups = groups(&journal.backup, Some(&journal)).into_iter();
        candidates.extend(groups.filter_map(|group| group.into_iter().map(with_digest).collect()));
    }
    let with_places = |(original, digest)| Some((original, places.get(&digest)?.clone()));
    candidates
        .into_iter()
        .filter_map(|group| group.into_iter().map(with_places).collect())
        .collect()
}
