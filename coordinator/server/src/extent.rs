//! References to bytes inside the Raft log's files.
//!
//! A segment or cached result of at least `EXTENT_BYTES_MIN` bytes is not written a second time.
//! Its store keeps a hard link to the log's file, which outlasts the purge of the log (decision
//! 37).

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;

/// Smaller slices of a log entry are copied instead of referenced, because each reference keeps
/// whole pages of the file allocated.
const EXTENT_BYTES_MIN: usize = 8 << 10;

/// A hard link to a file of the log. It stays as long as an [`Extent`] refers to it.
#[derive(Debug, PartialEq, Eq)]
pub struct LogFile {
    /// Identifies the file in this coordinator's log.
    pub number: u64,
    pub path: PathBuf,
}

/// Where bytes begin in a file of the log. They are as durable as the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Extent {
    pub file: Arc<LogFile>,
    pub offset: u64,
}

impl Extent {
    /// Returns the extent of `part`, given that `whole` is this extent's bytes in memory. Returns
    /// `None` if `part` is too small, or is not a slice of `whole`.
    pub fn part(&self, whole: &[u8], part: &[u8]) -> Option<Self> {
        let start = part.as_ptr().addr().checked_sub(whole.as_ptr().addr())?;
        let is_eligible = part.len() >= EXTENT_BYTES_MIN && start + part.len() <= whole.len();
        is_eligible
            .then(|| Self { file: Arc::clone(&self.file), offset: self.offset + start as u64 })
    }

    pub(crate) fn read(&self, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        File::open(&self.file.path)?.read_exact_at(&mut bytes, self.offset)?;
        Ok(bytes)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::path::Path;

    use super::*;

    /// Creates a log file in `dir` that holds a few filler bytes followed by `bytes`.
    pub(crate) fn write_log_file(dir: &Path, number: u64, bytes: &[u8]) -> Extent {
        let path = dir.join(format!("log-{number}"));
        std::fs::write(&path, [b"other", bytes].concat()).unwrap();
        Extent { file: Arc::new(LogFile { number, path }), offset: 5 }
    }

    #[test]
    fn only_a_large_slice_of_the_entry_has_an_extent() {
        let dir = tempfile::tempdir().unwrap();
        let buffer: Vec<u8> = (0..40_000_u32).map(|at| (at % 251) as u8).collect();
        let entry = &buffer[100..30_000];
        let extent = write_log_file(dir.path(), 0, entry);
        assert_eq!(
            extent.part(entry, &entry[7..]).unwrap().read(entry.len() - 7).unwrap(),
            entry[7..]
        );
        let copy = entry.to_vec();
        for other in [&entry[..100], &buffer[99..20_000], &buffer[200..30_001], &copy] {
            assert_eq!(extent.part(entry, other), None);
        }
    }
}
