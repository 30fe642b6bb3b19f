//! The list of arrays that a task's result has handles on. It travels beside the result, so that
//! nodes on the way can keep those arrays without decoding the result.
//!
//! An outcome that has handles carries the encoded [`ResultRefs`] as its second string. So does an
//! outcome that is too large to travel and stays on its worker, and one with
//! [outputs](crate::outputs), which follow the references in that string.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::blob::{BlobRef, Content};
use crate::codec::{self, DecodeError};
use crate::id::WorkerId;
use crate::segment::{DONE, STORED};

/// The maximum number of handles in one result. They take about 700 KiB, which fit a log entry
/// beside a result of 1 MiB.
pub const RESULT_REFS_MAX: usize = 1 << 14;

/// The arrays that one result refers to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResultRefs {
    /// The worker that ran the task and holds the blobs that it made. `None` for a cached result,
    /// whose blobs may be anywhere.
    pub worker: Option<WorkerId>,
    /// Each distinct blob or file, and whether the task's worker has stored it as a result.
    pub referenced_data: Vec<(Content, bool)>,
    /// Whether the task has called other tasks. Running it again would repeat those calls.
    pub has_called_tasks: bool,
}

impl ResultRefs {
    /// Decodes an outcome's second string.
    ///
    /// # Errors
    /// It was damaged, or comes from another release.
    pub fn decode(string: &[u8]) -> Result<Self, DecodeError> {
        Self::decode_with_outputs(string).map(|(refs, _)| refs)
    }

    /// As [`Self::read`]. Also returns the encoded [outputs](crate::outputs::Outputs), or nothing.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn decode_with_outputs(string: &[u8]) -> Result<(Self, &[u8]), DecodeError> {
        codec::decode_prefix(string)
    }
}

/// The blobs that an outcome depends on: those that it has handles on, and its own if it is stored.
/// Returns `None` for an outcome without a value, and for one that refers to a file used in place
/// and so cannot outlive its program.
pub fn required_blobs(tag: u16, strings: &[&[u8]]) -> Option<Vec<BlobRef>> {
    let (value, refs) = match (tag, strings) {
        (DONE, [_]) => return Some(Vec::new()),
        (DONE | STORED, [value, refs]) => (*value, ResultRefs::decode(refs).ok()?),
        _ => return None,
    };
    let large = match tag {
        STORED => Some(BlobRef::from_bytes(value)?),
        _ => None,
    };
    let named = refs.referenced_data.iter().map(|(content, _)| match content {
        Content::Blob { id, bytes } => Some(BlobRef { id: *id, bytes: *bytes }),
        Content::File(_) => None,
    });
    let mut blobs = named.chain(large.map(Some)).collect::<Option<Vec<_>>>()?;
    blobs.sort_unstable();
    blobs.dedup();
    Some(blobs)
}

/// Everything that an outcome refers to, with or without a value, and its own blob if it is stored.
/// Damaged parts are skipped.
pub fn referenced_contents(tag: u16, strings: &[&[u8]]) -> Vec<Content> {
    let [value, refs] = strings else { return Vec::new() };
    let large = if tag == STORED { BlobRef::from_bytes(value) } else { None };
    let named = ResultRefs::decode(refs).map(|refs| refs.referenced_data).unwrap_or_default();
    named.into_iter().map(|(content, _)| content).chain(large.map(BlobRef::content)).collect()
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::blob::BlobId;
    use crate::limit::SEGMENT_BYTES_MAX;
    use crate::segment::{DONE, Segment, SegmentBuilder};

    fn refs(many: usize) -> ResultRefs {
        let blob = Content::Blob { id: BlobId([7; 32]), bytes: u64::MAX };
        let worker = Some(WorkerId(u64::MAX));
        ResultRefs { worker, referenced_data: vec![(blob, true); many], has_called_tasks: false }
    }

    #[test]
    fn longest_list_of_arrays_referenced_by_a_result_fits_the_size_limit() {
        let mut string = Vec::new();
        codec::encode(&refs(RESULT_REFS_MAX), &mut string).unwrap();
        assert!(string.len() + (1 << 20) < SEGMENT_BYTES_MAX, "{}", string.len());
        assert_eq!(ResultRefs::decode(&string), Ok(refs(RESULT_REFS_MAX)));
        assert!(ResultRefs::decode(&string[..string.len() - 1]).is_err());
    }

    #[test]
    fn result_and_its_list_of_referenced_arrays_can_be_read_separately() {
        let mut string = Vec::new();
        codec::encode(&refs(2), &mut string).unwrap();
        let mut builder = SegmentBuilder::new(1);
        builder.push(DONE, [&b"plain"[..]].into_iter());
        builder.push(DONE, [&b"value"[..], &string].into_iter());
        let segment = Segment::parse(builder.finish()).unwrap();
        assert_eq!(segment.tag_and_value(1), Some((DONE, &b"value"[..])));
        let naming: Vec<_> = segment.ranges_with_result_refs().collect();
        assert_eq!(naming, [crate::range::TaskRange::new(1, 2)]);
        assert_eq!((segment.result_refs(0), segment.result_refs(1)), (None, Some(string.as_slice())));
        let one = Segment::parse(segment.slice(naming[0]).unwrap()).unwrap();
        assert_eq!(one.result_refs(0), Some(string.as_slice()));
    }

    #[test]
    fn blob_list_of_a_result_includes_its_arrays_and_its_value_if_stored_as_a_blob() {
        let blob = |n| BlobRef { id: BlobId([n; 32]), bytes: n.into() };
        let string = |contents: Vec<Content>| {
            let referenced_data = contents.into_iter().map(|content| (content, true)).collect();
            let mut string = Vec::new();
            let refs = ResultRefs { worker: None, referenced_data, has_called_tasks: false };
            codec::encode(&refs, &mut string).unwrap();
            string
        };
        let arrays = string(vec![blob(2).content(), blob(1).content()]);
        assert_eq!(required_blobs(DONE, &[b"value"]), Some(vec![]));
        assert_eq!(required_blobs(DONE, &[b"value", &arrays]), Some(vec![blob(1), blob(2)]));
        let large = blob(3).to_bytes();
        assert_eq!(required_blobs(STORED, &[&large, &arrays]), Some(vec![blob(1), blob(2), blob(3)]));
        assert_eq!(
            required_blobs(STORED, &[&large, &string(vec![blob(3).content()])]),
            Some(vec![blob(3)])
        );
        let contents = [blob(2), blob(1), blob(3)].map(BlobRef::content);
        assert_eq!(referenced_contents(STORED, &[&large, &arrays]), contents);
        assert_eq!(referenced_contents(crate::segment::FAILED, &[b"error", &arrays]), contents[..2]);
        assert_eq!(referenced_contents(DONE, &[b"value"]), []);
        assert_eq!(required_blobs(crate::segment::FAILED, &[b"error"]), None);
        assert_eq!(required_blobs(STORED, &[b"short", &arrays]), None);
        let file =
            crate::blob::FileRef { device: 1, inode: 1, bytes: 1, modified_ns: 1, changed_ns: 1 };
        assert_eq!(required_blobs(DONE, &[b"value", &string(vec![Content::File(file)])]), None);
    }
}
