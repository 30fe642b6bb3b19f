//! The state of all files at and below a path. A tree stands for reads that are not known one by
//! one.

use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use allhands_os::sync::Mutex;
use allhands_store::digests::Version;
use allhands_store::tree::scan::{ORIGINALS_DIRECTORY, UNSHARED_DIRECTORY_MARKS};
use rustix::fs::FileType;
use serde::{Deserialize, Serialize};

use super::facts::{Digest, State, digest_of, file_digest};
use super::observer::{is_ignored_name, is_users};

/// A larger tree counts by the sizes and times of its files. A worker would have to fetch them all.
const HASHED_BYTES_MAX: u64 = 64 << 20;

/// A tree with more entries is never as it was.
const ENTRIES_MAX: usize = 1_000_000;

const KEPT_WALKS_MAX: usize = 16;

/// Which files of a tree count. Stored results have this type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Scope {
    /// A command may have read them: all but virtual environments and build directories.
    Named,
    /// The call has read too many of them to list. Those that were modified after `until_ns` were
    /// not among them.
    Read { until_ns: Option<i64> },
    /// The same for the earlier calls of its process.
    ReadEarlier { until_ns: Option<i64> },
}

impl Scope {
    pub(super) const fn until_ns(self) -> Option<i64> {
        match self {
            Self::Named => None,
            Self::Read { until_ns } | Self::ReadEarlier { until_ns } => until_ns,
        }
    }
}

/// One look at a tree.
#[derive(Debug)]
pub(super) struct Walk {
    root: PathBuf,
    scope: Scope,
    moment: Option<u32>,
    /// Until when it serves for the reads of earlier calls.
    good_until: Instant,
    /// Each entry by its path from the root, in order. `None` if there are too many.
    entries: Option<Vec<(PathBuf, Version)>>,
    is_settled: bool,
    bytes: u64,
    stamp: u64,
    digest: OnceLock<Option<Digest>>,
}

/// Looks at a tree, unless a look from the same `moment` will do.
pub(super) fn walk(root: &Path, scope: Scope, moment: Option<u32>) -> Arc<Walk> {
    static KEPT: Mutex<Vec<Arc<Walk>>> = Mutex::new(Vec::new());
    let is_of_tree = |walk: &Walk| walk.root == root && walk.scope == scope;

    // A process would not notice at once either that a file which it has loaded earlier has
    // changed.
    let is_good = |walk: &Walk| {
        moment.is_some() && walk.moment == moment
            || matches!(scope, Scope::ReadEarlier { .. }) && Instant::now() < walk.good_until
    };
    let kept = KEPT.try_lock().and_then(|kept| kept.iter().find(|it| is_of_tree(it)).cloned());
    if let Some(walk) = kept.filter(|walk| is_good(walk)) {
        return walk;
    }

    let walk = Arc::new(Walk::new(root, scope, moment));
    if let Some(mut kept) = KEPT.try_lock() {
        kept.retain(|it| !is_of_tree(it));
        kept.insert(0, Arc::clone(&walk));
        kept.truncate(KEPT_WALKS_MAX);
    }
    walk
}

impl Walk {
    pub(super) fn new(root: &Path, scope: Scope, moment: Option<u32>) -> Self {
        let begun = Instant::now();
        let entries = list(root, scope);
        let all = || entries.iter().flatten();

        // The stamp of a directory changes with files that do not count.
        let files = || all().filter(|(_, version)| version.kind == FileType::RegularFile);
        let names = digest_of(all().map(|(path, _)| path.as_os_str().as_bytes()));
        let stamps = digest_of(files().map(|(_, version)| version.stamp.to_le_bytes()));

        // Looking at large trees then takes a twentieth of the time, and small ones are always
        // fresh.
        let spare_time = (20 * begun.elapsed()).saturating_sub(Duration::from_millis(100));
        Self {
            root: root.into(),
            scope,
            moment,
            good_until: Instant::now() + spare_time,
            is_settled: files().all(|(_, version)| version.is_settled()),
            bytes: files().map(|(_, version)| version.bytes).sum(),
            stamp: u128::from_le_bytes(digest_of([names, stamps])) as u64,
            digest: OnceLock::new(),
            entries,
        }
    }

    pub(super) fn state(&self) -> State {
        if self.entries.is_none() {
            return State::Unknown;
        }

        let digest = self.digest();
        let stamp = (self.is_settled || digest.is_none()).then_some(self.stamp);
        State::Contents { bytes: self.bytes, stamp, digest }
    }

    pub(super) fn has_changed_since(&self, time_ns: i64) -> bool {
        self.entries.iter().flatten().any(|(_, version)| version.modified_ns >= time_ns)
    }

    pub(super) fn is_in(&self, state: &State) -> bool {
        let State::Contents { bytes, stamp, digest } = state else { return false };
        self.entries.is_some()
            && *bytes == self.bytes
            && (*stamp == Some(self.stamp) || digest.is_some() && *digest == self.digest())
    }

    fn digest(&self) -> Option<Digest> {
        let of_entry = |(path, version): &(PathBuf, Version)| {
            let contents = match version.kind {
                FileType::RegularFile => file_digest(&joined(&self.root, path))?,
                _ => Digest::default(),
            };
            Some(digest_of([path.as_os_str().as_bytes(), &contents]))
        };
        *self.digest.get_or_init(|| {
            let entries = self.entries.as_ref().filter(|_| self.bytes <= HASHED_BYTES_MAX)?;
            Some(digest_of(entries.iter().map(of_entry).collect::<Option<Vec<_>>>()?))
        })
    }
}

/// Unlike `join`, this adds no slash to a root that is a file.
fn joined(root: &Path, path: &Path) -> PathBuf {
    root.iter().chain(path).collect()
}

fn list(root: &Path, scope: Scope) -> Option<Vec<(PathBuf, Version)>> {
    let mut entries = Vec::new();
    let mut visited = 0;
    let mut to_visit = vec![PathBuf::new()];

    while let Some(path) = to_visit.pop() {
        visited += 1;
        if visited > ENTRIES_MAX {
            return None;
        }

        let whole = joined(root, &path);
        let Ok(version) = Version::of(&whole) else { continue };
        if version.kind == FileType::Directory {
            if path != Path::new("") && is_left_out(&whole, scope) {
                continue;
            }
            let names = fs::read_dir(&whole).into_iter().flatten().flatten();
            let names = names.map(|entry| entry.file_name()).filter(|name| !is_ignored_name(name));
            to_visit.extend(names.map(|name| path.join(name)));
        }

        let counts = match scope.until_ns() {
            Some(until_ns) => {
                version.kind != FileType::Directory && version.modified_ns <= until_ns
            }
            None => true,
        };
        if counts {
            entries.push((path, version));
        }
    }

    entries.sort_unstable_by(|(one, _), (other, _)| one.as_os_str().cmp(other.as_os_str()));
    Some(entries)
}

fn is_left_out(directory: &Path, scope: Scope) -> bool {
    // Such a link would lead the walk in a circle.
    let leads_upwards = || {
        let parent = directory.parent().and_then(|parent| parent.canonicalize().ok());
        parent.zip(directory.canonicalize().ok()).is_none_or(|(from, to)| from.starts_with(to))
    };
    let is_marked = || UNSHARED_DIRECTORY_MARKS.iter().any(|mark| directory.join(mark).exists());

    !is_users(directory)
        || directory.ends_with(ORIGINALS_DIRECTORY)
        || directory.is_symlink() && leads_upwards()
        || scope == Scope::Named && is_marked()
}
