//! The files that a task has written into the program's *outputs*. They are a part of its outcome,
//! so they come only from the attempt that counts, and are cached and kept with its value.
//!
//! ```text
//! after the names   0 | archive,  or  1 | the reference of a blob with the archive
//! archive           length u64 LE | encoded list of entries | the bytes of each file
//! ```

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::blob::BlobRef;
use crate::result_refs::ResultRefs;
use crate::segment::Segment;

/// A larger archive is stored as a blob, as a large result is.
pub const INLINE_BYTES_MAX: u64 = 1 << 20;

/// Where the archive of a task's outputs is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outputs<'a> {
    Inline(&'a [u8]),
    /// The outcome's [`ResultRefs`] list this blob, so that it is kept like an array.
    Stored(BlobRef),
}

/// A file or directory in an archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The absolute path on the program's machine.
    pub path: Vec<u8>,
    /// `None` for a directory.
    pub file: Option<OutputFileInfo>,
}

/// Describes the contents of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutputFileInfo {
    pub bytes: u64,
    pub digest: [u8; 16],
    pub is_executable: bool,
}

impl<'a> Outputs<'a> {
    /// The outputs of one row of an outcome segment, if it has any.
    pub fn of_row(segment: &'a Segment, row: u32) -> Option<Self> {
        match ResultRefs::decode_with_outputs(segment.result_refs(row)?).ok()?.1.split_first()? {
            (0, archive) => Some(Self::Inline(archive)),
            (_, reference) => BlobRef::from_bytes(reference).map(Self::Stored),
        }
    }

    /// The outputs of all rows, each with its row number.
    pub fn of_all_rows(segment: &'a Segment) -> impl Iterator<Item = (u32, Self)> {
        let rows = segment.ranges_with_result_refs().flat_map(|rows| rows.start..rows.end);
        rows.filter_map(|row| Some((row, Self::of_row(segment, row)?)))
    }

    /// Appends the outputs to `names`, the encoded [`ResultRefs`] of their outcome.
    pub fn append_to(self, result_refs: &mut Vec<u8>) {
        match self {
            Self::Inline(archive) => {
                result_refs.push(0);
                result_refs.extend_from_slice(archive);
            }
            Self::Stored(blob) => {
                result_refs.push(1);
                result_refs.extend_from_slice(&blob.to_bytes());
            }
        }
    }
}
