//! The encoding of a task's *outputs*: the files that it has written to paths which the program
//! wants back. The files are part of the task's outcome, so they come only from the winning
//! attempt, and are cached and stored with the result.
//!
//! ```text
//! after the names   reads, provenance, own files: each if there are any
//! provenance        2 | length u32 LE | what the task passes on from earlier tasks
//! own files         0 | archive,  or  1 | the reference of a blob with the archive
//! archive           length u64 LE | encoded list of entries | the bytes of each file
//! ```

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::blob::BlobRef;
use crate::reads::Reads;
use crate::result_refs::ResultRefs;
use crate::segment::Segment;

/// The largest archive that is embedded in an outcome. A larger archive is stored as a blob.
pub const INLINE_BYTES_MAX: u64 = 1 << 20;

const PROVENANCE_TAG: u8 = 2;

/// Where the archive of a task's outputs is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outputs<'a> {
    Inline(&'a [u8]),
    /// The archive is in this blob. The outcome's [`ResultRefs`] also list the blob, so that
    /// workers keep it.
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

/// A file's size, digest and executable bit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutputFileInfo {
    pub bytes: u64,
    pub digest: [u8; 16],
    pub is_executable: bool,
}

impl<'a> Outputs<'a> {
    /// The outputs of one row of an outcome segment, if it has any.
    pub fn of_row(segment: &'a Segment, row: u32) -> Option<Self> {
        match split_trailer(segment, row)?.1.split_first()? {
            (0, archive) => Some(Self::Inline(archive)),
            (_, reference) => BlobRef::from_bytes(reference).map(Self::Stored),
        }
    }

    /// The outputs of all rows, each with its row number.
    pub fn of_all_rows(segment: &'a Segment) -> impl Iterator<Item = (u32, Self)> {
        let rows = segment.ranges_with_result_refs().flat_map(|rows| rows.start..rows.end);
        rows.filter_map(|row| Some((row, Self::of_row(segment, row)?)))
    }

    /// Encodes the outputs, and appends them to an outcome's encoded [`ResultRefs`].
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

/// The encoded provenance of one row of an outcome segment. Only programs and executors decode it.
pub fn provenance_of_row(segment: &Segment, row: u32) -> Option<&[u8]> {
    split_trailer(segment, row)?.0
}

/// Appends an encoded provenance to an outcome's encoded [`ResultRefs`], before any [`Outputs`].
pub fn append_provenance(provenance: &[u8], result_refs: &mut Vec<u8>) {
    result_refs.push(PROVENANCE_TAG);
    result_refs.extend_from_slice(&(provenance.len() as u32).to_le_bytes());
    result_refs.extend_from_slice(provenance);
}

/// The rows that have outputs or a provenance.
pub fn rows_with_files(segment: &Segment) -> impl Iterator<Item = u32> {
    let rows = segment.ranges_with_result_refs().flat_map(|rows| rows.start..rows.end);
    rows.filter(|row| split_trailer(segment, *row).is_some())
}

/// Splits what follows a row's names and [reads](Reads) into the provenance and the task's own
/// files.
fn split_trailer(segment: &Segment, row: u32) -> Option<(Option<&[u8]>, &[u8])> {
    let (_, trailer) = ResultRefs::decode_with_outputs(segment.result_refs(row)?).ok()?;
    let (_, trailer) = Reads::split_off(trailer);
    let (&PROVENANCE_TAG, rest) = trailer.split_first()? else { return Some((None, trailer)) };
    let (length, rest) = rest.split_first_chunk()?;
    let (provenance, own) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    Some((Some(provenance), own))
}
