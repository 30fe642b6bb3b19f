//! Copies of the programs that a user has uploaded most recently. A rebuild overwrites the
//! executable, but the next upload needs the previous build as the base of its
//! [patches](super::patch).
//!
//! The copies need not be intact or survive a crash: a damaged copy only makes an upload take
//! longer.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::PathBuf;

use allhands_common::blob::CHUNK_BYTES;
use allhands_common::program::ProgramId;
use allhands_os::proc::descriptor_path;
use rustix::fs::{AtFlags, CWD, linkat};

use super::{for_each_chunk, list_programs, path};

/// The maximum number of builds to keep: enough for a few programs, each with its debug and its
/// release build.
const BUILDS_MAX: usize = 8;

/// The limit on the disk space of all kept builds. The newest build is kept even if it exceeds
/// this.
const TOTAL_BYTES_MAX: u64 = 1 << 30;

/// A directory of earlier builds.
#[derive(Debug)]
pub struct Builds(pub PathBuf);

impl Builds {
    /// Lists the builds, ordered by how close their size is to `bytes`. File names would not help:
    /// a file may be renamed, and debug and release builds share a name.
    pub fn closest_in_size(&self, bytes: u64) -> Vec<ProgramId> {
        let mut all = list_programs(&self.0).unwrap_or_default();
        all.sort_by_key(|(_, other)| other.abs_diff(bytes));
        all.into_iter().map(|(id, _)| id).take(BUILDS_MAX).collect()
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
    pub fn save_copy(&self, id: ProgramId, program: &File) -> io::Result<()> {
        let place = path(&self.0, id);
        let metadata = program.metadata()?;
        let bytes = metadata.len();
        if bytes <= CHUNK_BYTES.into() || fs::metadata(&place).is_ok_and(|it| it.len() == bytes) {
            return Ok(());
        }
        DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
        let mut total = bytes;
        for (kept, (other, bytes)) in (1..).zip(list_programs(&self.0)?) {
            total += bytes;
            if kept >= BUILDS_MAX || total > TOTAL_BYTES_MAX {
                // Another process may already have removed the file.
                _ = fs::remove_file(path(&self.0, other));
            }
        }
        // What is there may be a link to somebody's executable, so it must not be written.
        _ = fs::remove_file(&place);
        // Cargo gives an executable two names, and removes them before it builds the next. A third
        // is then as good as a copy. A file with one name may be overwritten, as `scp` does.
        let open_file = descriptor_path(program.as_fd());
        if metadata.nlink() > 1
            && linkat(CWD, open_file, CWD, &place, AtFlags::SYMLINK_FOLLOW).is_ok()
        {
            return Ok(());
        }
        let mut copy = File::create_new(&place)?;
        let copied = for_each_chunk(program, |chunk| copy.write_all(chunk).map(|()| true));
        copied.map(drop).inspect_err(|_| _ = fs::remove_file(&place))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn build_of_cargo_is_linked_and_any_other_is_copied() {
        let directory = tempfile::tempdir().unwrap();
        let builds = Builds(directory.path().join("builds"));
        let executable = directory.path().join("app");
        fs::write(&executable, vec![7; 2 << 20]).unwrap();
        let names_of_copy = |id| {
            builds.save_copy(id, &File::open(&executable).unwrap()).unwrap();
            builds.open(id).unwrap().metadata().unwrap().nlink()
        };
        assert_eq!(names_of_copy(ProgramId([1; 32])), 1);
        fs::hard_link(&executable, directory.path().join("app-1234")).unwrap();
        assert_eq!(names_of_copy(ProgramId([2; 32])), 3);
    }

    #[test]
    fn few_builds_are_kept_and_the_one_of_similar_length_comes_first() {
        let directory = tempfile::tempdir().unwrap();
        let builds = Builds(directory.path().join("builds"));
        let length = |n: u8| u64::from(CHUNK_BYTES) + 100 * u64::from(n);
        let keep = |n: u8| {
            let program = tempfile::tempfile().unwrap();
            program.set_len(length(n)).unwrap();
            builds.save_copy(ProgramId([n; 32]), &program).unwrap();
        };
        keep(0);
        assert_eq!(builds.closest_in_size(0), [], "a program of only one chunk should not be kept");
        for n in 1..=10 {
            keep(n);
        }
        let similar = builds.closest_in_size(length(7) - 1);
        assert_eq!(similar.len(), BUILDS_MAX);
        assert_eq!(similar[..3], [7, 6, 8].map(|n| ProgramId([n; 32])));
        assert_eq!(builds.open(similar[0]).unwrap().metadata().unwrap().len(), length(7));
    }
}
