//! Copies of the programs that a user has uploaded last. A rebuild replaces the executable, and the
//! next upload needs it as the base of its [compression](super::compression).
//!
//! The copies need not be intact or survive a crash: a damaged copy only makes an upload take
//! longer.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;

use allhands_common::blob::CHUNK_BYTES;
use allhands_common::program::ProgramId;

use super::{each_chunk, list, path};

/// Enough for a few programs, each with its debug and its release build.
const KEPT_MAX: usize = 8;

/// The limit on the disk space of all kept builds. The newest build is kept even if it exceeds
/// this.
const KEPT_BYTES_MAX: u64 = 1 << 30;

/// A directory of earlier builds.
#[derive(Debug)]
pub struct Builds(pub PathBuf);

impl Builds {
    /// Lists the builds, ordered by how close their size is to `bytes`. File names would not help:
    /// a file may be renamed, and debug and release builds share a name.
    pub fn similar_to(&self, bytes: u64) -> Vec<ProgramId> {
        let mut all = list(&self.0).unwrap_or_default();
        all.sort_by_key(|(_, other)| other.abs_diff(bytes));
        all.into_iter().map(|(id, _)| id).take(KEPT_MAX).collect()
    }

    /// Opens a build.
    ///
    /// # Errors
    /// Another program may have removed it.
    pub fn open(&self, id: ProgramId) -> io::Result<File> {
        File::open(path(&self.0, id))
    }

    /// Keeps a copy of a program, unless it fits in one chunk, and removes the oldest copies.
    /// Blocks.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn keep(&self, id: ProgramId, program: &File) -> io::Result<()> {
        let place = path(&self.0, id);
        let bytes = program.metadata()?.len();
        if bytes <= CHUNK_BYTES.into() || fs::metadata(&place).is_ok_and(|it| it.len() == bytes) {
            return Ok(());
        }
        DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
        let mut total = bytes;
        for (kept, (other, bytes)) in (1..).zip(list(&self.0)?) {
            total += bytes;
            if kept >= KEPT_MAX || total > KEPT_BYTES_MAX {
                // Another program may have been faster.
                _ = fs::remove_file(path(&self.0, other));
            }
        }
        let mut copy = File::create(&place)?;
        let copied = each_chunk(program, |chunk| copy.write_all(chunk).map(|()| true));
        copied.map(drop).inspect_err(|_| _ = fs::remove_file(&place))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_builds_are_kept_and_the_one_of_similar_length_comes_first() {
        let directory = tempfile::tempdir().unwrap();
        let builds = Builds(directory.path().join("builds"));
        let length = |n: u8| u64::from(CHUNK_BYTES) + 100 * u64::from(n);
        let keep = |n: u8| {
            let program = tempfile::tempfile().unwrap();
            program.set_len(length(n)).unwrap();
            builds.keep(ProgramId([n; 32]), &program).unwrap();
        };
        keep(0);
        assert_eq!(builds.similar_to(0), [], "a short one is not worth it");
        for n in 1..=10 {
            keep(n);
        }
        let similar = builds.similar_to(length(7) - 1);
        assert_eq!(similar.len(), KEPT_MAX);
        assert_eq!(similar[..3], [7, 6, 8].map(|n| ProgramId([n; 32])));
        assert_eq!(builds.open(similar[0]).unwrap().metadata().unwrap().len(), length(7));
    }
}
