//! The arrays that a task on a thread finds in the memory of its program.

use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use allhands_common::blob::{BlobRef, Content};
use allhands_common::failure::Cause;

use crate::arrays::mapping::Mapping;
use crate::platform::{Blob, FileRange, InPlaceError, Map};

/// A later task finds a blob as quickly without a cache.
pub(crate) const fn note_borrowed(_: &Arc<Mapping>) {}

pub(crate) const fn keep_mapped(_: &Arc<Mapping>) {}

/// A blob that a task has found by its id.
#[derive(Debug)]
pub struct Loan(Blob);

impl Loan {
    /// Borrows all of `content`.
    pub(crate) fn take(content: Content, _: Range<u64>) -> Result<(Self, Range<u64>, Map), Cause> {
        let found = match content {
            Content::Blob { id, .. } => Blob::find(&id),
            Content::File(_) => None,
        };
        let lost = || Cause::BlobLost {
            message: format!("{content} is gone: keep a handle on an array while tasks need it"),
            blob: None,
        };

        let blob = found.ok_or_else(lost)?;
        let map = blob.map_all();
        Ok((Self(blob), 0..content.bytes(), map))
    }

    pub(crate) const fn is_in_place(&self) -> bool {
        false
    }

    pub(crate) fn to_blob_ref(&self) -> Result<BlobRef, InPlaceError> {
        Ok(self.0.blob_ref())
    }

    pub(crate) fn file_range(&self, skipped: u64, bytes: u64) -> io::Result<FileRange> {
        self.0.file_range(skipped..skipped + bytes)
    }

    pub(crate) const fn changed_path(&self) -> Option<PathBuf> {
        None
    }
}
