//! Spools are files that protect the newest results of a named (resumable) run from a crash, until
//! the embedded cluster has written them to its cache.
//!
//! On their way to the cache, results wait in buffers that die with the program. So an executor
//! appends each one to its spool before it starts the next task. Nothing is synced, and only other
//! programs read a spool.
//!
//! ```text
//! spools/BATCH/        locked by the program, and removed when the batch's results are written
//!     batch            one frame: whose results these are
//!     PID-N            frames of one executor: key [32] | codec u8 | value,
//!                      or with reads: key [32] | codec u8 | length u32 LE | names and reads | value
//! ```

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use allhands_common::caching::{CacheKey, Caching};
use allhands_common::codec;
use allhands_common::id::{BatchId, JobId};

use crate::frames::{self, Frame};
use crate::scratch::Directory;

/// How long an executor appends to one file before it starts the next. The executor keeps its last
/// two files, which gives the cache time to write a file's results before the file is removed. A
/// cache that is further behind drops results anyway.
const ROTATION_INTERVAL: Duration = if cfg!(test) { Duration::MAX } else { Duration::from_secs(5) };
const FILE_BYTES_MAX: usize = if cfg!(test) { 4 << 20 } else { 128 << 20 };

const BATCH_FILE: &str = "batch";

fn spools_directory(cache: &Path) -> PathBuf {
    cache.join("spools")
}

fn directory_of(cache: &Path, batch: BatchId) -> PathBuf {
    spools_directory(cache).join(format!("{:032x}", u128::from_le_bytes(batch.0)))
}

fn child_paths(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// The spool of one batch.
#[derive(Debug)]
pub struct Spool {
    path: PathBuf,
    /// Set if this process holds the spool's lock. Dropping the directory removes the files.
    owned_directory: Option<Directory>,
}

/// A result that was read from a spool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SpooledResult<'a> {
    pub key: CacheKey,
    pub codec: u8,
    pub value: &'a [u8],
    /// The outcome's second string, which has what the task has read.
    pub result_refs: &'a [u8],
    /// When its task ended, by the wall clock.
    pub ended_at_ms: u64,
}

impl<'a> SpooledResult<'a> {
    fn decode(frame: &Frame<'a>) -> Option<Self> {
        let (key, [codec, rest @ ..]) = frame.payload.split_first_chunk()? else { return None };
        let (result_refs, value) = match frame.kind {
            frames::SPOOLED_RESULT => (&[][..], rest),
            frames::SPOOLED_RESULT_WITH_READS => {
                let (length, rest) = rest.split_first_chunk()?;
                rest.split_at_checked(u32::from_le_bytes(*length) as usize)?
            }
            _ => return None,
        };
        let key = CacheKey(*key);
        Some(Self { key, codec: *codec, value, result_refs, ended_at_ms: frame.unix_ms })
    }
}

impl Spool {
    /// Lets executors spool the results of `batch`.
    ///
    /// # Errors
    /// The cache's directory cannot be written.
    pub fn create(
        cache: &Path,
        batch: BatchId,
        owner: &str,
        caching: &Caching,
    ) -> io::Result<Self> {
        let path = directory_of(cache, batch);
        // Until the directory is locked, another program may consider it abandoned and remove it.
        let directory = loop {
            fs::create_dir_all(&path)?;
            if let Some(directory) = Directory::take_over(path.clone())? {
                break directory;
            }
            std::thread::yield_now();
        };
        let frame = frames::write(frames::SPOOLED_BATCH, JobId(0), 0, &(owner, caching));
        fs::write(path.join(BATCH_FILE), frame.map_err(io::Error::other)?)?;
        Ok(Self { path, owned_directory: Some(directory) })
    }

    /// Opens all spools of a cache, each with its batch id. This process takes over the spools of
    /// killed programs, so dropping those removes their files.
    pub fn open_all(cache: &Path) -> impl Iterator<Item = (BatchId, Self)> + use<> {
        child_paths(&spools_directory(cache)).filter_map(|path| {
            let name = path.file_name()?.to_str().filter(|name| name.len() == 32)?;
            let batch = BatchId(u128::from_str_radix(name, 16).ok()?.to_le_bytes());
            Some((batch, Self { owned_directory: Directory::take_over(path.clone()).ok()?, path }))
        })
    }

    /// Whether this process holds the spool's lock, so that dropping the spool removes its files.
    pub const fn is_owned(&self) -> bool {
        self.owned_directory.is_some()
    }

    /// Discards its results. Executors can still append new ones.
    pub fn clear(&self) {
        for file in self.result_files() {
            // The executor that wrote the file may already have removed it.
            _ = File::options().write(true).truncate(true).open(file);
        }
    }

    fn result_files(&self) -> impl Iterator<Item = PathBuf> {
        child_paths(&self.path).filter(|path| !path.ends_with(BATCH_FILE))
    }

    /// Reads the owner and the cache settings of the spooled batch. Returns `None` if they are
    /// unreadable.
    pub fn read_batch_info(&self) -> Option<(String, Caching)> {
        let bytes = fs::read(self.path.join(BATCH_FILE)).ok()?;
        let frame = Frame::read(&bytes).filter(|frame| frame.kind == frames::SPOOLED_BATCH)?;
        codec::decode(frame.payload).ok()
    }

    /// Calls `visit` with each intact result.
    pub fn for_each_result(&self, visit: &mut dyn FnMut(SpooledResult<'_>)) {
        for bytes in self.result_files().filter_map(|path| fs::read(path).ok()) {
            let results = Frame::read_all(&bytes).filter_map(|frame| SpooledResult::decode(&frame));
            results.for_each(&mut *visit);
        }
    }
}

/// Appends one executor's results to a spool.
#[derive(Debug)]
pub struct Writer {
    directory: PathBuf,
    file: Option<File>,
    /// The sequence number of the current file.
    file_number: u64,
    opened_at: Instant,
    file_bytes: usize,
}

impl Writer {
    /// `None` if `batch` has no spool.
    pub fn for_batch(cache: &Path, batch: BatchId) -> Option<Self> {
        let directory = directory_of(cache, batch);
        directory.is_dir().then(|| Self {
            directory,
            file: None,
            file_number: 0,
            opened_at: Instant::now(),
            file_bytes: 0,
        })
    }

    /// Appends a result.
    ///
    /// # Errors
    /// The disk is full, or the spool was removed.
    #[expect(clippy::disallowed_methods, reason = "a result's age outlives its program")]
    pub fn append(
        &mut self,
        key: &CacheKey,
        codec: u8,
        value: &[u8],
        result_refs: &[u8],
    ) -> io::Result<()> {
        let path = |number: u64| self.directory.join(format!("{}-{number}", std::process::id()));
        let file = match &mut self.file {
            Some(file)
                if self.file_bytes < FILE_BYTES_MAX
                    && self.opened_at.elapsed() < ROTATION_INTERVAL =>
            {
                file
            }
            file => {
                _ = fs::remove_file(path(self.file_number.saturating_sub(1)));
                self.file_number += 1;
                self.opened_at = Instant::now();
                self.file_bytes = 0;
                file.insert(File::options().create(true).append(true).open(path(self.file_number))?)
            }
        };
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let length = (result_refs.len() as u32).to_le_bytes();
        let (kind, length) = match result_refs {
            [] => (frames::SPOOLED_RESULT, &[][..]),
            _ => (frames::SPOOLED_RESULT_WITH_READS, &length[..]),
        };
        let payload = [&key.0[..], &[codec], length, result_refs, value];
        let frame = frames::encode_pieces(kind, now.as_millis() as u64, payload);
        self.file_bytes += frame.len();
        file.write_all(&frame)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BATCH: BatchId = BatchId([7; 16]);

    fn create(cache: &Path) -> (Spool, Writer) {
        let (function, version, namespace) = Default::default();
        let caching = Caching { function, version, namespace, max_age_ms: None, refresh: false };
        let spool = Spool::create(cache, BATCH, "ann", &caching).unwrap();
        assert_eq!(spool.read_batch_info(), Some(("ann".into(), caching)));
        (spool, Writer::for_batch(cache, BATCH).unwrap())
    }

    fn keys(spool: &Spool) -> Vec<u8> {
        let mut keys = Vec::new();
        spool.for_each_result(&mut |result| keys.push(result.key.0[0]));
        keys.sort_unstable();
        keys
    }

    #[test]
    fn crash_recovery_files_keep_only_the_newest_results() {
        let cache = tempfile::tempdir().unwrap();
        let (spool, mut writer) = create(cache.path());
        for n in 0..7 {
            writer.append(&CacheKey([n; 32]), 1, &vec![n; 2 << 20], &[]).unwrap();
        }
        assert_eq!(keys(&spool), [4, 5, 6]);
    }

    #[test]
    fn result_recovery_file_accepts_new_results_after_it_is_emptied() {
        let cache = tempfile::tempdir().unwrap();
        let (spool, mut writer) = create(cache.path());
        writer.append(&CacheKey([1; 32]), 1, b"old", &[]).unwrap();
        spool.clear();
        writer.append(&CacheKey([2; 32]), 1, b"new", &[]).unwrap();
        assert_eq!(keys(&spool), [2]);
    }

    #[test]
    fn result_recovery_files_of_a_running_program_do_not_count_as_abandoned() {
        let cache = tempfile::tempdir().unwrap();
        let (spool, _) = create(cache.path());
        fs::create_dir(spools_directory(cache.path()).join("unrelated")).unwrap();
        let all: Vec<_> =
            Spool::open_all(cache.path()).map(|(id, it)| (id, it.is_owned())).collect();
        assert_eq!(all, [(BATCH, false)]);
        drop(spool);
        assert!(Writer::for_batch(cache.path(), BATCH).is_none());
    }
}
