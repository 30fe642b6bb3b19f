//! Tells the changes that the calls of a named run have made from those of others, on an embedded
//! cluster. Its executors add to the [log of the run's start](allhands_store::folder::writes)
//! before they write a file.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use allhands_common::path::PathBytes;
use allhands_os::sync::Mutex;
use allhands_store::folder::writes::{self, Writes};

/// The logs that this process has opened. An observer may use one at any time, so none is closed.
static LOGS: [OnceLock<(PathBytes, File)>; 64] = [const { OnceLock::new() }; 64];

/// The log of the latest call. There is none if this is out of range.
static CURRENT_LOG: AtomicUsize = AtomicUsize::new(usize::MAX);

/// Has the changes of this process go to `log` from now on.
pub(super) fn use_log(log: Option<&PathBytes>) {
    let open = |path: &PathBytes| {
        let is_for_path = |place: &OnceLock<(PathBytes, File)>| match place.get() {
            Some((known, _)) => known == path,
            None => {
                let file = File::options().append(true).open(path);
                file.is_ok_and(|file| place.set((path.clone(), file)).is_ok())
            }
        };
        LOGS.iter().position(is_for_path)
    };
    CURRENT_LOG.store(log.and_then(open).unwrap_or(usize::MAX), Relaxed);
}

/// This neither allocates nor locks.
pub(super) fn note(path: &Path, existed: bool, is_removal: bool) {
    if let Some((_, log)) = LOGS.get(CURRENT_LOG.load(Relaxed)).and_then(OnceLock::get) {
        // A change that is not logged only keeps a result from being used.
        _ = (&*log).write(&writes::entry(path, existed, is_removal));
    }
}

/// Calls `ask` with what the starts of the run with this `log` have written so far.
pub(super) fn with_writes<T>(log: &Path, ask: impl FnOnce(&Writes) -> T) -> T {
    static KNOWN: Mutex<Option<Writes>> = Mutex::new(None);

    let mut known = KNOWN.lock();
    known.take_if(|writes| !writes.has_log(log));
    let writes = known.get_or_insert_with(|| Writes::new(log));
    writes.update();
    ask(writes)
}
