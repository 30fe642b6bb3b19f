//! Notices files that the iterator of a `Parallel` writes. Its tasks see the folder as it was
//! before, so they would miss a new file, and silently read the old contents of another.

use std::cell::LazyCell;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Instant;

use allhands_common::options::BatchOptions;
use allhands_common::sorted::SortedSet;
use allhands_os::proc;
use allhands_os::sync::Mutex;
use allhands_store::folder::{Check, Entry, has_output_arrived};

use super::folders::{Folder, scan_time, version_of};
use crate::warning_queue;

static RUNS: Mutex<Vec<Weak<LateFiles>>> = Mutex::new(Vec::new());

/// Warns once for each folder, and only if a worker has a copy of it. Workers that use the folder
/// in place see every change.
#[derive(Debug, Default)]
pub(super) struct LateFileWarning {
    path: OnceLock<PathBuf>,
    is_copied: Mutex<bool>,
    given: OnceLock<()>,
}

impl LateFileWarning {
    /// A worker has asked for the folder.
    pub(super) fn on_request(&self) {
        *self.is_copied.lock() = true;
        self.give_if_due();
    }

    fn on_late_file(&self, path: &Path) {
        self.path.get_or_init(|| path.into());
        self.give_if_due();
    }

    fn give_if_due(&self) {
        if *self.is_copied.lock()
            && let Some(path) = self.path.get()
        {
            self.given.get_or_init(|| {
                warning_queue::warn(format!(
                    "{} was changed while the calls of a `Parallel` or `map` were being read, but \
                     their tasks see the folder as it was before. If they need that change, \
                     collect the calls in a list first",
                    path.display()
                ))
            });
        }
    }
}

/// Which code of the program runs while the calls of a `Parallel` are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Writers {
    Iterator,
    /// The loop over the results runs too. Files that stay open are taken for its own.
    IteratorAndConsumer,
    /// The calls come from a list, so no file is written for them.
    Consumer,
}

/// What has been written to the folder of one `Parallel` while its calls were read.
#[derive(Debug)]
pub struct LateFiles {
    folder: Arc<Folder>,
    writers: Writers,
    version: u32,
    scanned_at: Instant,
    /// Unset until all calls have been read.
    paths: OnceLock<SortedSet<PathBuf>>,
}

impl LateFiles {
    /// Returns `None` if calls with these options have no folder of this program's, or no iterator.
    pub fn watch(options: &BatchOptions, writers: Writers) -> Option<Arc<Self>> {
        if writers == Writers::Consumer {
            return None;
        }
        let (folder, version) = version_of(options)?;
        let scanned_at = scan_time(options)?;
        let run = Arc::new(Self { folder, writers, version, scanned_at, paths: OnceLock::new() });
        let mut all = RUNS.lock();
        all.retain(|run| run.strong_count() > 0);
        all.push(Arc::downgrade(&run));
        Some(run)
    }

    /// Looks for changes, now that no further call will be read.
    pub fn on_last_call(&self) {
        if !self.folder.is_of_this_process() {
            return;
        }
        self.paths.get_or_init(|| {
            let mut tracker = self.folder.tracker();
            let newest = tracker.update(Check::Events).unwrap_or(self.version);
            let history = tracker.history();
            let mut paths = history.differences(self.version, newest);
            paths.retain(|path| !has_output_arrived(path, self.scanned_at));
            // A log changes all the time.
            let logs = LazyCell::new(match self.writers {
                Writers::Iterator => proc::log_files,
                Writers::IteratorAndConsumer | Writers::Consumer => proc::files_open_for_writing,
            });
            let stale = paths.iter().find(|path| {
                matches!(history.get(self.version, path), Some(Entry::File(_)))
                    && !path.metadata().is_ok_and(|it| logs.contains(&(it.dev(), it.ino())))
            });
            if let Some(path) = stale {
                self.folder.late_file_warning.on_late_file(path);
            }
            paths.retain(|path| matches!(history.get(newest, path), Some(Entry::File(_))));
            paths.into_iter().collect()
        });
    }

    fn has(&self, path: &Path) -> bool {
        match self.paths.get() {
            Some(paths) => paths.contains(path),
            None => path.is_file() && !has_output_arrived(path, self.scanned_at),
        }
    }
}

/// Warns if a task has missed a file in its folder because that has been written too late.
pub(crate) fn on_missing_file(path: &Path) {
    let runs: Vec<_> = RUNS.lock().iter().filter_map(Weak::upgrade).collect();
    if let Some(run) = runs.iter().find(|run| run.has(path)) {
        run.folder.late_file_warning.on_late_file(path);
    }
}
