//! The list of shared arrays that a task's result refers to. The list is sent with the result, so
//! that the cluster can keep the arrays alive without decoding the result.
//!
//! The encoded [`ResultRefs`] are the second byte string of an outcome. That string is present if
//! the result has array handles, is itself stored as a blob, or comes with
//! [reads](crate::reads) or [output files](crate::outputs). Those follow in the same string.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::blob::{BlobRef, Content};
use crate::codec::{self, DecodeError};
use crate::id::WorkerId;
use crate::segment::{DONE, STORED};

/// The maximum number of array handles in one result. Their references take about 700 KiB, and fit
/// into a log entry beside a result of 1 MiB.
pub const RESULT_REFS_MAX: usize = 1 << 14;

/// The arrays that one result refers to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResultRefs {
    /// The worker that ran the task, and so holds the task's new blobs. `None` for a cached result,
    /// whose blobs may be anywhere.
    pub worker: Option<WorkerId>,
    /// Each distinct blob or file that the result refers to. The flag is set if the task's worker
    /// has stored that blob for this result.
    pub referenced_data: Vec<(Content, bool)>,
    /// Whether the task has called other tasks. A rerun of the task would repeat those calls.
    pub has_called_tasks: bool,
}

impl ResultRefs {
    /// Decodes the references from an outcome's second byte string.
    ///
    /// # Errors
    /// The bytes are damaged, or come from an incompatible release.
    pub fn decode(string: &[u8]) -> Result<Self, DecodeError> {
        Self::decode_with_outputs(string).map(|(refs, _)| refs)
    }

    /// Like [`Self::decode`], but also returns the remaining bytes: the encoded
    /// [reads](crate::reads) and [output files](crate::outputs::Outputs), if any.
    ///
    /// # Errors
    /// As for [`Self::decode`].
    pub fn decode_with_outputs(string: &[u8]) -> Result<(Self, &[u8]), DecodeError> {
        codec::decode_prefix(string)
    }
}

/// The blobs that must be kept for a successful outcome: the arrays in the result, and the result
/// itself if it is a blob. Returns `None` if the outcome has no value of its own, or refers to a
/// user's file, which is available only while the program runs.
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

/// All blobs and files that an outcome refers to, even if the task has failed. This includes the
/// result itself if it is a blob. Damaged references are skipped.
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
        assert!(
            string.len() + (1 << 20) < SEGMENT_BYTES_MAX,
            "the list of {} bytes should leave 1 MiB of a segment free",
            string.len()
        );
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
        assert_eq!(
            (segment.result_refs(0), segment.result_refs(1)),
            (None, Some(string.as_slice()))
        );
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
        assert_eq!(
            required_blobs(STORED, &[&large, &arrays]),
            Some(vec![blob(1), blob(2), blob(3)])
        );
        assert_eq!(
            required_blobs(STORED, &[&large, &string(vec![blob(3).content()])]),
            Some(vec![blob(3)])
        );
        let contents = [blob(2), blob(1), blob(3)].map(BlobRef::content);
        assert_eq!(referenced_contents(STORED, &[&large, &arrays]), contents);
        assert_eq!(
            referenced_contents(crate::segment::FAILED, &[b"error", &arrays]),
            contents[..2]
        );
        assert_eq!(referenced_contents(DONE, &[b"value"]), []);
        assert_eq!(required_blobs(crate::segment::FAILED, &[b"error"]), None);
        assert_eq!(required_blobs(STORED, &[b"short", &arrays]), None);
        let file =
            crate::blob::FileRef { device: 1, inode: 1, bytes: 1, modified_ns: 1, changed_ns: 1 };
        assert_eq!(required_blobs(DONE, &[b"value", &string(vec![Content::File(file)])]), None);
    }
}
