//! The arrays that an executor borrows from its worker.

use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use allhands_common::blob::{BlobRef, Content, FileRef};
use allhands_common::chain::chain;
use allhands_common::failure::Cause;

use crate::arrays::blob_socket::{self, LentRange};
pub(crate) use crate::arrays::cache::{insert as keep_mapped, note_borrowed};
use crate::platform::{FileInPlace, FileRange, InPlaceError, Map};

/// An open file that the worker has passed to this executor.
#[derive(Debug)]
pub struct Loan {
    file: OwnedFd,
    /// Where the lent bytes begin in the file.
    offset: u64,
    /// Set for a user's file that is used in place.
    in_place_file: Option<FileRef>,
}

impl Loan {
    /// Borrows at least `range` of `content`, and returns the bytes that it has mapped.
    pub(crate) fn take(
        content: Content,
        range: Range<u64>,
    ) -> Result<(Self, Range<u64>, Map), Cause> {
        let LentRange { byte_range, file, in_place_file } =
            blob_socket::borrow_range(content, range)?;
        let map = file.map().map_err(|error| Cause::Unlent { message: chain(&error) })?;
        Ok((Self { file: file.file, offset: file.offset, in_place_file }, byte_range, map))
    }

    pub(crate) const fn is_in_place(&self) -> bool {
        self.in_place_file.is_some()
    }

    /// Hashes the lent file.
    pub(crate) fn to_blob_ref(&self) -> Result<BlobRef, InPlaceError> {
        let path = self.path();
        let copying = |source| InPlaceError::Io {
            path: path.clone(),
            what: "duplicating the file descriptor",
            source,
        };
        let file = self.file.try_clone().map_err(copying)?;

        let manifest = FileInPlace::from_fd(file, &path)?.manifest()?;
        Ok(BlobRef { id: manifest.id(), bytes: manifest.bytes() })
    }

    /// The `bytes` that follow the first `skipped` of the loan.
    pub(crate) fn file_range(&self, skipped: u64, bytes: u64) -> std::io::Result<FileRange> {
        Ok(FileRange { file: self.file.try_clone()?, offset: self.offset + skipped, bytes })
    }

    /// The file's path, if it is a user's file that has changed since it was opened.
    pub(crate) fn changed_path(&self) -> Option<PathBuf> {
        let expected = self.in_place_file?;
        let file = self.file.try_clone().ok();
        let now = file.and_then(|file| FileInPlace::from_fd(file, Path::new("")).ok());
        now.is_none_or(|now| now.file_ref() != expected).then(|| self.path())
    }

    fn path(&self) -> PathBuf {
        let link = allhands_os::proc::descriptor_path(self.file.as_fd());
        std::fs::read_link(&link).unwrap_or(link)
    }
}
