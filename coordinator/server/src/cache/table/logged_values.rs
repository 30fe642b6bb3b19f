//! The values that a coordinator's cache leaves in the [log's files](crate::extent).
//!
//! `logged/` has a hard link to each such file, and a table lists the byte ranges that cached
//! results use. Once the cache has the only link to a file, holes are punched into the unused
//! ranges. So the cache takes only the space of its results, and never moves a result.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use allhands_common::sorted::SortedSet;
use allhands_os::disk::{Disk, DiskFile, RealDisk};
use allhands_os::sync::{Mutex, MutexGuard};
use heed::types::{Bytes, Unit};
use heed::{Database, RwTxn};

use super::{PAGE_BYTES, Table};
use crate::cache::entry::{self, LogLocation};
use crate::extent::LogFile;
use crate::segments::SEGMENT_BYTES_MAX;

#[derive(Debug)]
pub(super) struct LoggedValues {
    directory: PathBuf,
    /// Each key is a [`LogLocation`] followed by the key of its result, because equal values of one
    /// segment share a location.
    locations: Database<Bytes, Unit>,
    /// The files that may have unused space.
    untrimmed_files: Mutex<SortedSet<u64>>,
}

impl LoggedValues {
    pub(super) fn new(directory: PathBuf, locations: Database<Bytes, Unit>) -> Self {
        let files = fs::read_dir(&directory).into_iter().flatten().flatten();
        let numbers = files.filter_map(|file| file.file_name().to_str()?.parse().ok());
        Self { untrimmed_files: Mutex::new(numbers.collect()), directory, locations }
    }

    pub(super) fn add(
        &self,
        txn: &mut RwTxn<'_>,
        location: LogLocation,
        key: &[u8],
    ) -> heed::Result<()> {
        self.locations.put(txn, &[&location.to_bytes(), key].concat(), &())
    }

    pub(super) fn remove(
        &self,
        txn: &mut RwTxn<'_>,
        location: LogLocation,
        key: &[u8],
    ) -> heed::Result<()> {
        self.lock_untrimmed().insert(location.file);
        self.locations.delete(txn, &[&location.to_bytes(), key].concat()).map(drop)
    }

    /// Returns the encoded result with its value inline. If the value is in a log file, the result
    /// is assembled in `buffer`. The checksum is not verified.
    pub(super) fn with_inline_value<'a>(
        &self,
        bytes: &'a [u8],
        buffer: &'a mut Vec<u8>,
    ) -> Option<&'a [u8]> {
        let Some(location) = entry::log_location(bytes) else { return Some(bytes) };
        let file = File::open(self.path(location.file))
            .ok()
            .filter(|_| location.length as usize <= SEGMENT_BYTES_MAX)?;
        file.read_at(entry::prepare_inline_copy(bytes, location, buffer), location.offset.into())
            .ok()?;
        Some(buffer)
    }

    fn path(&self, file: u64) -> PathBuf {
        self.directory.join(file.to_string())
    }

    fn lock_untrimmed(&self) -> MutexGuard<'_, SortedSet<u64>> {
        self.untrimmed_files.lock()
    }
}

impl Table {
    /// Creates the directory for links to the log's files. Fails if its file system cannot punch
    /// holes.
    pub(in crate::cache) fn prepare_links(&self) -> io::Result<()> {
        fs::create_dir_all(&self.logged_values.directory)?;
        let probe = self.logged_values.directory.join("probe");
        let file = File::create(&probe)?;
        fs::remove_file(probe)?;
        file.punch_hole(0..PAGE_BYTES)
    }

    /// Hard-links a log file into the cache. Results that point into the file must be written to
    /// the table before the file is [trimmed](Self::trim_log_file).
    pub(in crate::cache) fn link_log_file(&self, file: &LogFile) -> io::Result<()> {
        let path = self.logged_values.path(file.number);
        self.logged_values.lock_untrimmed().insert(file.number);
        match fs::hard_link(&file.path, &path) {
            Ok(()) => RealDisk.sync_directory(&self.logged_values.directory),
            // The link may exist already. Its inode is compared, because a restored backup has two
            // separate files.
            Err(_) if fs::metadata(&path)?.ino() == fs::metadata(&file.path)?.ino() => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// The lowest-numbered file, starting at `from`, that may have unused space.
    pub(in crate::cache) fn next_untrimmed(&self, from: u64) -> Option<u64> {
        self.logged_values.lock_untrimmed().range(from..).next().copied()
    }

    /// Frees the parts of a file that no written result uses, unless the log or a snapshot still
    /// links to the file.
    pub(in crate::cache) fn trim_log_file(&self, number: u64) -> heed::Result<()> {
        self.logged_values.lock_untrimmed().remove(&number);
        let txn = self.env.read_txn()?;
        let path = self.logged_values.path(number);
        let mut rows = self
            .logged_values
            .locations
            .prefix_iter(&txn, &LogLocation::prefix(number))?
            .peekable();
        if rows.peek().is_none() {
            return Ok(fs::remove_file(path)?);
        }
        let metadata = fs::metadata(&path)?;
        if metadata.nlink() > 1 {
            self.logged_values.lock_untrimmed().insert(number);
            return Ok(());
        }
        let file = File::options().write(true).open(path)?;
        let mut used_end = 0;
        // Only whole pages are freed, because the kernel would write zeros to a partial page.
        let free = |start: u64, end: u64| {
            let pages = start.next_multiple_of(PAGE_BYTES)..end - end % PAGE_BYTES;
            if pages.is_empty() { Ok(()) } else { file.punch_hole(pages) }
        };
        for row in rows {
            let Some(location) = row?.0.get(..16).and_then(LogLocation::from_bytes) else {
                continue;
            };
            free(used_end, location.offset.into())?;
            used_end = used_end.max(u64::from(location.offset) + u64::from(location.length));
        }
        Ok(free(used_end, metadata.len().next_multiple_of(PAGE_BYTES))?)
    }
}
