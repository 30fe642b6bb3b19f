//! Outcomes as a caller receives them: a segment, and the large results (above 1 MiB) that it
//! refers to.

use std::fmt::Debug;
use std::ops::Deref;
use std::sync::Arc;

use crate::platform::{Blob, ReadError};
use crate::platform::{FileRange, Map};
use allhands_common::blob::{BlobId, BlobRef};
use allhands_common::codec;
use allhands_common::execution::TASK_ID_BYTES;
use allhands_common::failure::{Cause, Failed};
use allhands_common::range::TaskRange;
use allhands_common::segment::{ARITY_MAX, ERROR, STORED, Segment, SegmentBuilder, SegmentError};

use super::writer::STORED_WEIGHT_DIVISOR;
use crate::arrays::mapping::{self, Mapping};
use crate::promise::{Promise, outer};

/// An outcome segment with its large results and arrays.
#[derive(Debug, Clone)]
pub struct Outcomes {
    segment: Segment,
    /// Holding the large results keeps them in the blob store. There are few, as each is above
    /// 1 MiB.
    large_results: Vec<LargeResult>,
    /// The shared arrays that the results in `segment` refer to.
    arrays: Vec<Arc<Mapping>>,
    /// Keeps the batch on the cluster, for the executions that its results may contain.
    batch_promise: Option<Arc<Promise>>,
}

/// A large result in a local store.
#[derive(Debug, Clone)]
pub enum LargeResult {
    /// Taken over from the embedded cluster's worker, which runs in this process.
    Local(Blob),
    /// Fetched from another machine.
    Fetched(Arc<dyn FetchedBlob>),
}

/// A guard on a result that is fetched from another machine. The local blob store keeps the result
/// while the guard lives.
pub trait FetchedBlob: Debug + Send + Sync {
    /// The result, if all of it has arrived.
    fn blob(&self) -> Option<&Blob>;
}

impl LargeResult {
    fn blob(&self) -> Option<&Blob> {
        match self {
            Self::Local(blob) => Some(blob),
            Self::Fetched(received) => received.blob(),
        }
    }

    fn has_id(&self, id: &BlobId) -> bool {
        self.blob().is_some_and(|blob| blob.id() == *id)
    }
}

/// Why a large result is unavailable.
#[derive(Debug, thiserror::Error)]
pub enum LargeResultError {
    /// The reference is malformed, or this process did not obtain the blob from the worker.
    #[error("the worker that ran the task no longer has its result")]
    Gone,
    /// The blob cannot be mapped.
    #[error("cannot load its temporary file: {}", allhands_common::chain::chain(.0))]
    Read(#[from] ReadError),
}

impl Outcomes {
    /// Wraps a segment without large results.
    pub const fn from_segment(segment: Segment) -> Self {
        Self { segment, large_results: Vec::new(), arrays: Vec::new(), batch_promise: None }
    }

    /// Attaches the arrays that the values refer to.
    pub fn with_arrays(self, arrays: Vec<Arc<Mapping>>) -> Self {
        Self { arrays, ..self }
    }

    /// Attaches the [outer] promise of the executions in the values.
    pub fn with_batch_promise(self, promise: Arc<Promise>) -> Self {
        Self { batch_promise: Some(promise), ..self }
    }

    /// The mapping of the large result in `row`, if the result was left on its worker instead of
    /// being fetched.
    pub fn result_on_worker(&self, row: u32) -> Option<&Arc<Mapping>> {
        let content = large_result_of(&self.segment, row)?.content();
        self.arrays.iter().find(|mapping| mapping.content() == content)
    }

    /// Runs `read`, which decodes results from this segment. Array handles in the results resolve
    /// to `self.arrays`.
    #[inline]
    pub fn with_arrays_in_scope<R>(&self, read: impl FnOnce() -> R) -> R {
        mapping::with_preferred(&self.arrays, read)
    }

    /// Passes `value`, a result from this segment, to `decode`, with the arrays and the batch that
    /// its handles need.
    #[inline]
    pub fn decode_value<R>(&self, value: &[u8], decode: impl FnOnce(&[u8]) -> R) -> R {
        // A short value has no room for an execution, and there may be millions of them.
        let batch = self.batch_promise.as_ref().filter(|_| value.len() > TASK_ID_BYTES);
        self.with_arrays_in_scope(|| match batch {
            Some(batch) => outer::within(batch, || decode(value)),
            None => decode(value),
        })
    }

    /// Estimates the size of the largest result. For the results inside the segment, this uses
    /// their average size.
    pub fn largest_result_bytes(&self) -> u64 {
        let stored = self.large_results.iter().filter_map(LargeResult::blob);
        let stored = stored.map(|blob| blob.manifest().bytes()).max().unwrap_or(0);
        stored.max(self.segment.bytes().len() as u64 / u64::from(self.segment.task_count()).max(1))
    }

    /// The size for flow control: the bytes in memory, plus a fraction of the bytes in the blob
    /// store.
    pub fn weighted_bytes(&self) -> usize {
        let stored = self.large_results.iter().filter_map(LargeResult::blob);
        let stored: u64 = stored.map(|blob| blob.manifest().bytes()).sum();
        self.segment.bytes().len()
            + usize::try_from(stored).unwrap_or(usize::MAX) / STORED_WEIGHT_DIVISOR
    }

    /// Wraps a segment from the embedded cluster. `claim` obtains each large result from the local
    /// worker.
    pub fn with_local_results(
        segment: Segment,
        claim: impl Fn(u32, &BlobId) -> Option<Blob>,
    ) -> Self {
        let claimed =
            large_result_rows(&segment).filter_map(|(row, reference)| claim(row, &reference.id));
        let large_results = claimed.map(LargeResult::Local).collect();
        Self { large_results, ..Self::from_segment(segment) }
    }

    /// The references to the large results of a segment, row by row.
    pub fn large_result_refs(segment: &Segment) -> Vec<BlobRef> {
        large_result_rows(segment).map(|(_, reference)| reference).collect()
    }

    /// Wraps a segment with its fetched results. A task whose fetch failed gets an error as its
    /// outcome.
    ///
    /// # Errors
    /// The rewritten segment is invalid.
    pub fn with_fetched_results(
        segment: Segment,
        results: impl IntoIterator<Item = (BlobId, Result<Arc<dyn FetchedBlob>, String>)>,
    ) -> Result<Self, SegmentError> {
        let mut large_results = Vec::new();
        let mut lost = Vec::new();
        for (id, result) in results {
            match result {
                Ok(received) => large_results.push(LargeResult::Fetched(received)),
                Err(why) => lost.push((id, why)),
            }
        }
        let why = |_, tag, string: &[u8]| {
            let BlobRef { id, bytes } = BlobRef::from_bytes(string).filter(|_| tag == STORED)?;
            let (_, why) = lost.iter().find(|(lost, _)| *lost == id)?;
            Some(format!("cannot download its {bytes} bytes: {why}"))
        };
        let segment = if lost.is_empty() { segment } else { mark_lost(&segment, why)? };
        Ok(Self { large_results, ..Self::from_segment(segment) })
    }

    /// Maps the large result that `reference` names.
    pub fn map_large_result(&self, reference: &[u8]) -> Result<Map, LargeResultError> {
        let (blob, bytes) = self.find_blob(reference).ok_or(LargeResultError::Gone)?;
        Ok(blob.map(0..bytes)?)
    }

    /// The file of the large result that `reference` names.
    pub fn large_result_file(&self, reference: &[u8]) -> Result<FileRange, LargeResultError> {
        let (blob, bytes) = self.find_blob(reference).ok_or(LargeResultError::Gone)?;
        Ok(blob.file_range(0..bytes)?)
    }

    fn find_blob(&self, reference: &[u8]) -> Option<(&Blob, u64)> {
        let BlobRef { id, bytes } = BlobRef::from_bytes(reference)?;
        Some((self.large_results.iter().find(|stored| stored.has_id(&id))?.blob()?, bytes))
    }

    /// Copies the outcome of the task in `row` into an `Outcomes` of its own.
    ///
    /// # Errors
    /// There is no such row.
    pub fn extract_row(&self, row: u32) -> Result<Self, SegmentError> {
        let segment = Segment::parse(self.segment.slice(TaskRange::new(row, row + 1))?)?;
        let named = segment.tag_and_value(0).filter(|(tag, _)| *tag == STORED);
        let id = named.and_then(|(_, string)| BlobRef::from_bytes(string)).map(|named| named.id);
        let is_named = |stored: &&LargeResult| id.is_some_and(|id| stored.has_id(&id));
        let large_results = self.large_results.iter().filter(is_named).cloned().collect();
        // This also keeps the other rows' arrays alive, because finding this row's arrays would
        // require decoding the result.
        let (arrays, batch_promise) = (self.arrays.clone(), self.batch_promise.clone());
        Ok(Self { segment, large_results, arrays, batch_promise })
    }
}

impl Deref for Outcomes {
    type Target = Segment;

    fn deref(&self) -> &Segment {
        &self.segment
    }
}

/// The rows with large results, and their references.
pub fn large_result_rows(segment: &Segment) -> impl Iterator<Item = (u32, BlobRef)> + '_ {
    let stored = segment.tag_ranges().filter(|(tag, _)| *tag == STORED);
    let rows = stored.flat_map(|(_, rows)| rows.start..rows.end);
    rows.filter_map(|row| Some((row, large_result_of(segment, row)?)))
}

/// The reference to a row's result, if the result is large.
pub fn large_result_of(segment: &Segment, row: u32) -> Option<BlobRef> {
    BlobRef::from_bytes(segment.tag_and_value(row).filter(|(tag, _)| *tag == STORED)?.1)
}

/// Copies `segment`, replacing each row whose result is `blob` with the first row of `other`.
///
/// # Errors
/// A segment is invalid.
#[cold]
pub fn replace_outcome(
    segment: &Segment,
    blob: &BlobId,
    other: &Segment,
) -> Result<Segment, SegmentError> {
    segment.replace_rows(|row| {
        large_result_of(segment, row).filter(|it| it.id == *blob).map(|_| other.clone())
    })
}

/// Copies `segment`, with a `ResultLost` error in each row for which `why(row, tag, string)`
/// returns a reason.
#[cold]
pub fn mark_lost(
    segment: &Segment,
    why: impl Fn(u32, u16, &[u8]) -> Option<String>,
) -> Result<Segment, SegmentError> {
    rewrite_rows(
        segment,
        |names| names,
        |row, tag, string| {
            let message =
                format!("{}. To get a new result, call the task again", why(row, tag, string)?);
            Some(Cause::ResultLost { message })
        },
    )
}

/// Copies `segment`, with an error in each row for which `why(row, tag, string)` returns a cause.
/// In the other rows, `keep` trims the encoded list of the result's arrays and output files.
#[cold]
pub(crate) fn rewrite_rows(
    segment: &Segment,
    keep: impl Fn(&[u8]) -> &[u8],
    why: impl Fn(u32, u16, &[u8]) -> Option<Cause>,
) -> Result<Segment, SegmentError> {
    let mut builder = SegmentBuilder::new(segment.codec());
    for row in 0..segment.task_count() {
        let mut strings = [&[][..]; ARITY_MAX];
        let (tag, arity) =
            segment.row(row, &mut strings).ok_or(SegmentError::InvalidField("row"))?;
        match why(row, tag, strings[0]) {
            Some(cause) => {
                let failed = Failed { cause, worker: None, attempt: None, tries: 1 };
                let mut string = Vec::new();
                // Encoding cannot fail here. If it did, readers would report the empty string as
                // corrupt instead of taking it for a result.
                if codec::encode(&failed, &mut string).is_err() {
                    string.clear();
                }
                builder.push(ERROR, std::iter::once(string.as_slice()));
            }
            None => {
                strings[1] = segment.second_string(row).map_or(strings[1], &keep);
                builder.push(tag, strings[..arity].iter().copied());
            }
        }
    }
    Segment::parse(builder.finish())
}

#[cfg(test)]
mod tests;
