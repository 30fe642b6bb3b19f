//! Notices files that the iterator of a `Parallel` writes. Its tasks see the folder as it was before,
//! so they would miss a new file, and silently read the old contents of another.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Instant;

use allhands_common::options::BatchOptions;
use allhands_os::proc;
use allhands_store::folder::{Check, has_output_arrived};

use super::folders::{Folder, scan_time, version_of};

/// The subject of the warning.
pub(crate) const SUBJECT: &str = "late files";

static RUNS: Mutex<Vec<Weak<LateFiles>>> = Mutex::new(Vec::new());

/// A file that has been rewritten, until the user is told.
static REWRITTEN: Mutex<Option<(Arc<Folder>, PathBuf)>> = Mutex::new(None);

/// What has been written to the folder of one `Parallel` while its calls were read.
#[derive(Debug)]
pub struct LateFiles {
    folder: Arc<Folder>,
    version: u32,
    scanned_at: Instant,
    /// Unset until all calls have been read.
    paths: OnceLock<BTreeSet<PathBuf>>,
}

impl LateFiles {
    /// Returns `None` if calls with these options have no folder of this program's.
    pub fn watch(options: &BatchOptions) -> Option<Arc<Self>> {
        let (folder, version) = version_of(options)?;
        let scanned_at = scan_time(options)?;
        let run = Arc::new(Self { folder, version, scanned_at, paths: OnceLock::new() });
        let mut all = lock(&RUNS);
        all.retain(|run| run.strong_count() > 0);
        all.push(Arc::downgrade(&run));
        Some(run)
    }

    /// Looks for changes, now that all calls have been read.
    pub fn on_last_call(&self) {
        self.paths.get_or_init(|| {
            let mut tracker = self.folder.tracker();
            let newest = tracker.update(Check::Events).unwrap_or(self.version);
            let files = tracker.files_of(self.version + 1..newest + 1).iter().map(|it| it.path());
            let paths: Vec<_> =
                files.filter(|it| !has_output_arrived(it, self.scanned_at)).collect();
            // The program's log changes all the time.
            let open = LazyCell::new(proc::files_open_for_writing);
            let rewritten = paths.iter().find(|path| {
                tracker.history().get(self.version, path).is_some()
                    && path.metadata().is_ok_and(|it| !open.contains(&(it.dev(), it.ino())))
            });
            if let Some(path) = rewritten {
                *lock(&REWRITTEN) = Some((Arc::clone(&self.folder), path.into()));
            }
            paths.into_iter().map(PathBuf::from).collect()
        });
    }

    fn has(&self, path: &Path) -> bool {
        match self.paths.get() {
            Some(paths) => paths.contains(path),
            None => path.is_file() && !has_output_arrived(path, self.scanned_at),
        }
    }
}

/// The warning about a rewritten file. Workers that use the folder in place need none.
pub(crate) fn take_warning() -> Option<String> {
    let due = lock(&REWRITTEN).take_if(|(folder, _)| folder.is_requested.load(Ordering::Relaxed));
    due.map(|(_, path)| warning(&path))
}

/// The warning for a file that a task has missed in its folder, if it has been written too late.
pub(crate) fn warning_for_missing(path: &Path) -> Option<String> {
    let runs: Vec<_> = lock(&RUNS).iter().filter_map(Weak::upgrade).collect();
    runs.iter().any(|run| run.has(path)).then(|| warning(path))
}

fn warning(path: &Path) -> String {
    format!(
        "{} was written while the calls of a `Parallel` or `map` were being read, but their tasks \
         see the folder as it was before. If they need that file, collect the calls in a list first",
        path.display()
    )
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
