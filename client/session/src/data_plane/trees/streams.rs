//! Lets the calls that come from an iterator see the files which that has written for them.
//!
//! Their batch has the version of the folder from before the first call. So an executor asks for a
//! later one before a load whose calls were made after its last question.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Instant;

use allhands_calls::questions::StreamVersion;
use allhands_common::options::BatchOptions;
use allhands_os::sync::Mutex;
use allhands_store::folder::{Check, Entry, has_output_arrived};

use super::folders::{Folder, scan_time, version_of as folder_of};

static STREAMS: Mutex<Vec<(u64, Weak<Stream>)>> = Mutex::new(Vec::new());

/// The calls of one `Parallel`.
#[derive(Debug)]
pub struct Stream {
    /// What its batches have as their [`stream`](BatchOptions::stream).
    pub number: u64,
    folder: Arc<Folder>,
    first_version: u32,
    scanned_at: Instant,
    task_count: AtomicU32,
    /// What executors are told, and the newest version that has been compared with that.
    state: Mutex<(StreamVersion, u32)>,
}

impl Stream {
    /// Returns `None` if calls with these options have no folder of this program's.
    pub fn open(options: &BatchOptions) -> Option<Arc<Self>> {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let ((folder, version), scanned_at) = folder_of(options).zip(scan_time(options))?;
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let stream = Arc::new(Self {
            number,
            folder,
            first_version: version,
            scanned_at,
            task_count: 0.into(),
            state: (StreamVersion { version, is_final: false, task_count: 0 }, version).into(),
        });

        let mut all = STREAMS.lock();
        all.retain(|(_, other)| other.strong_count() > 0);
        all.push((number, Arc::downgrade(&stream)));
        Some(stream)
    }

    /// Notes how many tasks its batch has. That must be zero once there are several batches.
    #[inline]
    pub fn set_task_count(&self, count: u32) {
        self.task_count.store(count, Ordering::Release);
    }

    /// Looks for changes a last time, now that no further call will be read.
    pub fn end(&self) {
        self.update(true);
    }

    fn update(&self, is_last: bool) -> StreamVersion {
        let (told, compared) = &mut *self.state.lock();
        if told.is_final || !self.folder.is_of_this_process() {
            return *told;
        }

        // What was written for these calls is among the changes that are taken next.
        told.task_count = self.task_count.load(Ordering::Acquire);
        let mut tracker = self.folder.tracker();
        let newest = tracker.update(Check::Events).unwrap_or(*compared);
        let history = tracker.history();

        // The files of the run's own tasks are no reason, nor is the time of a directory.
        let is_directory =
            |version, path| matches!(history.get(version, path), Some(Entry::Directory { .. }));
        let differences = history.differences(*compared, newest);
        let mut changed = differences
            .iter()
            .filter(|it| !(is_directory(*compared, it) && is_directory(newest, it)));
        if changed.any(|path| !has_output_arrived(path, self.scanned_at)) {
            told.version = newest;
        }
        (*compared, told.is_final) = (newest, is_last);
        *told
    }
}

fn find(number: u64) -> Option<Arc<Stream>> {
    STREAMS.lock().iter().find(|(other, _)| *other == number)?.1.upgrade()
}

/// Blocks on the disk.
pub(crate) fn version_of(number: u64) -> Option<StreamVersion> {
    Some(find(number)?.update(false))
}

/// Whether the iterator has ended without a change, so that no executor need ask.
pub(crate) fn is_needless(number: u64) -> bool {
    let is_unchanged = |stream: Arc<Stream>| {
        let told = stream.state.try_lock().map(|state| state.0);
        told.is_some_and(|told| told.is_final && told.version == stream.first_version)
    };
    find(number).is_none_or(is_unchanged)
}
