//! Logs which files the calls of a named run write on an embedded cluster, where they use the
//! program's disk itself. A later start can then tell the run's own changes from those of others.
//!
//! ```text
//! DIR/writes-RUN/BEGIN-PID   the log of the start at BEGIN, in nanoseconds since 1970
//! an entry                   hash of the directory u64 | hash of the path u64 | flags u8
//! flags                      1: the file was there before;  2: it is removed
//! ```
//! As with the logs of [`runs`](super::runs), a start was going until its log's modification time.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::{Range, RangeInclusive};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use allhands_common::hex;
use allhands_common::sorted::SortedMap;
use twox_hash::XxHash3_64;

use super::runs::{HEARTBEAT_INTERVAL, Heartbeat, modified, remove_expired};
use crate::tree::digest;
use crate::tree::scan::wall_clock;

/// The log of one start, which goes on until this is dropped.
#[derive(Debug)]
pub struct WriteLog {
    pub path: PathBuf,
    heartbeat: Option<Heartbeat>,
}

impl WriteLog {
    /// Begins a start of the run `name`, in the working directory.
    ///
    /// # Errors
    /// `directory` cannot be written.
    pub fn begin(directory: &Path, name: &str) -> io::Result<Self> {
        let run = hex::encode(&digest(&(name, std::env::current_dir()?.into_os_string())));
        let of_run = directory.join(format!("writes-{run}"));
        if !of_run.exists() {
            remove_expired(directory);
            fs::create_dir_all(&of_run)?;
        }

        // The clock that dates files lags by a few milliseconds.
        let begun = wall_clock() - HEARTBEAT_INTERVAL;
        let path = of_run.join(format!("{}-{}", begun.as_nanos(), std::process::id()));
        let file = Arc::new(File::options().create_new(true).append(true).open(&path)?);
        Ok(Self { path, heartbeat: Some(Heartbeat::start(file, Duration::ZERO)?) })
    }
}

impl Drop for WriteLog {
    fn drop(&mut self) {
        if let Some(heartbeat) = self.heartbeat.take() {
            heartbeat.stop(Duration::ZERO);
        }

        // Most runs write nothing, and some programs make thousands.
        if self.path.metadata().is_ok_and(|stat| stat.len() == 0) {
            _ = fs::remove_file(&self.path);
        }
    }
}

const EXISTED: u8 = 1;
const REMOVED: u8 = 2;

/// The hashes of a directory and of a path in it.
type PathId = [u8; 16];

/// The entry for a change of the absolute `path`. This does not allocate.
pub fn entry(path: &Path, existed: bool, is_removal: bool) -> [u8; 17] {
    let mut entry = [EXISTED * u8::from(existed) + REMOVED * u8::from(is_removal); 17];
    entry[..16].copy_from_slice(&id_of(path));
    entry
}

fn id_of(path: &Path) -> PathId {
    let [directory, path] = [path.parent().unwrap_or(path), path].map(hash_of);
    std::array::from_fn(|at| if at < 8 { directory[at] } else { path[at - 8] })
}

fn hash_of(path: &Path) -> [u8; 8] {
    XxHash3_64::oneshot(path.as_os_str().as_bytes()).to_le_bytes()
}

/// What the starts of one run have written.
#[derive(Debug)]
pub struct Writes {
    directory: PathBuf,
    /// Oldest first.
    starts: SortedMap<PathBuf, Start>,
}

#[derive(Debug, Default)]
struct Start {
    period: Range<Duration>,
    files: BTreeMap<PathId, FileChanges>,
    read_bytes: u64,
}

#[derive(Debug)]
struct FileChanges {
    /// Whether the file was there before the first of them.
    existed: bool,
    has_removal: bool,
    has_write: bool,
}

impl Writes {
    /// The writes of the run that has this `log`. They are unknown until the first update.
    pub fn new(log: &Path) -> Self {
        Self { directory: log.parent().unwrap_or(log).into(), starts: SortedMap::new() }
    }

    pub fn has_log(&self, log: &Path) -> bool {
        log.parent() == Some(&self.directory)
    }

    /// Reads what has been added to the logs.
    pub fn update(&mut self) {
        for log in fs::read_dir(&self.directory).into_iter().flatten().flatten() {
            // A log that cannot be read only excuses nothing.
            _ = self.starts.entry(log.path()).or_default().update(&log.path());
        }
    }

    /// Whether the run's calls have changed any file in `directory`.
    pub fn has_changed(&self, directory: &Path) -> bool {
        self.changes_in(directory).next().is_some()
    }

    /// Describes which files `directory` would have if the run's calls had changed none. It has the
    /// files at `paths` now.
    pub fn original_listing(&self, directory: &Path, paths: &[PathBuf]) -> BTreeSet<PathId> {
        let mut listing: BTreeSet<_> = paths.iter().map(|path| id_of(path)).collect();

        // The oldest start decides.
        for (id, changes) in self.changes_in(directory).rev() {
            if changes.existed {
                listing.insert(*id)
            } else {
                listing.remove(id)
            };
        }
        listing
    }

    fn changes_in(
        &self,
        directory: &Path,
    ) -> impl DoubleEndedIterator<Item = (&PathId, &FileChanges)> {
        let hash = hash_of(directory);
        let bound = |filler| std::array::from_fn(|at| hash.get(at).copied().unwrap_or(filler));
        let ids: RangeInclusive<PathId> = bound(0)..=bound(u8::MAX);

        let starts = Vec::from_iter(self.starts.values());
        starts.into_iter().flat_map(move |start| start.files.range(ids.clone()))
    }

    /// Whether `path` is as the run's calls have left it.
    pub fn explains(&self, path: &Path) -> bool {
        let changed_at = path.metadata().ok().as_ref().map(changed_at);
        self.starts.values().any(|Start { period, files, .. }| {
            files.get(&id_of(path)).is_some_and(|changes| match changed_at {
                Some(time) => changes.has_write && period.contains(&time),
                None => changes.has_removal,
            })
        })
    }
}

impl Start {
    fn update(&mut self, log: &Path) -> Option<()> {
        let begun_ns = log.file_name()?.to_str()?.split_once('-')?.0.parse().ok()?;

        // An entry dates the log anew, just before its file is written.
        let mut file = File::open(log).ok()?;
        let ended = modified(log)?;
        let was_dated_by_entry = ended == changed_at(&file.metadata().ok()?);
        let ended = ended + 2 * HEARTBEAT_INTERVAL * u32::from(was_dated_by_entry);
        self.period = Duration::from_nanos(begun_ns)..ended;

        let mut bytes = Vec::new();
        file.seek(SeekFrom::Start(self.read_bytes)).ok()?;
        file.read_to_end(&mut bytes).ok()?;

        let (entries, _) = bytes.as_chunks::<17>();
        for &[id @ .., flags] in entries {
            let first =
                FileChanges { existed: flags & EXISTED != 0, has_removal: false, has_write: false };
            let changes = self.files.entry(id).or_insert(first);
            changes.has_removal |= flags & REMOVED != 0;
            changes.has_write |= flags & REMOVED == 0;
        }
        self.read_bytes += size_of_val(entries) as u64;
        Some(())
    }
}

fn changed_at(stat: &Metadata) -> Duration {
    Duration::new(stat.ctime().max(0) as u64, stat.ctime_nsec() as u32)
}
