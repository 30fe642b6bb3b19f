//! What an export or an import needs from a cache, be it a cluster's or the embedded one.

use std::collections::BTreeSet;
use std::fs::File;

use allhands_common::blob::{BlobId, BlobRef};
use allhands_common::wire::cache_transfer::{
    BlobPresence, ResultFilter, ResultPage, Summary, TransferRequest, TransferResponse,
};
use anyhow::anyhow;

use super::file::Reader;
use crate::operator::AdminError;

pub(super) trait Cache {
    fn request(&mut self, request: TransferRequest) -> anyhow::Result<TransferResponse>;

    /// Passes each of `blobs` to `save` as a file, except those that the cache has lost.
    fn read_blobs(
        &mut self,
        blobs: &[BlobRef],
        save: &mut dyn FnMut(BlobRef, &File) -> anyhow::Result<()>,
    ) -> anyhow::Result<()>;

    /// Stores as much of a page as the cache takes, with the blobs from `file`.
    fn write(&mut self, page: ResultPage, file: &Reader) -> anyhow::Result<()>;

    /// Waits until the cache knows what the writes have evicted.
    fn finish_writes(&mut self) {}

    /// Those of `blobs` that the cache lacks, once that is settled.
    fn absent_blobs(&mut self, blobs: &[BlobId]) -> anyhow::Result<BTreeSet<BlobId>> {
        Ok(absent(blobs, &self.locate(blobs)?))
    }

    fn locate(&mut self, blobs: &[BlobId]) -> anyhow::Result<Vec<BlobPresence>> {
        if blobs.is_empty() {
            return Ok(Vec::new());
        }
        match self.request(TransferRequest::Locate(blobs.to_vec()))? {
            TransferResponse::Located(presences) => Ok(presences),
            other => Err(failure(other)),
        }
    }

    fn count(&mut self, filter: &ResultFilter) -> anyhow::Result<Summary> {
        let mut total = Summary::default();
        let mut after = None;
        loop {
            let response =
                self.request(TransferRequest::Count { filter: filter.clone(), after })?;
            let TransferResponse::Counted { summary, next } = response else {
                return Err(failure(response));
            };
            total.all += summary.all;
            total.promised += summary.promised;
            if next.is_none() {
                return Ok(total);
            }
            after = next;
        }
    }
}

/// Those of `blobs` whose item in `presences` says that they are absent.
pub(super) fn absent(blobs: &[BlobId], presences: &[BlobPresence]) -> BTreeSet<BlobId> {
    let pairs = blobs.iter().zip(presences);
    pairs.filter(|(_, presence)| **presence == BlobPresence::Absent).map(|(id, _)| *id).collect()
}

/// The distinct blobs that the results of a page need.
pub(super) fn blobs_of(page: &ResultPage) -> Vec<BlobRef> {
    let distinct: BTreeSet<_> = page.results.iter().flat_map(|result| result.blobs()).collect();
    distinct.into_iter().collect()
}

/// The error for a response that is not the expected one.
pub(super) fn failure(response: TransferResponse) -> anyhow::Error {
    match response {
        TransferResponse::NotYet(why) => anyhow!(why),
        TransferResponse::Failed { cause } => anyhow!("cannot use the result cache: {cause}"),
        _ => AdminError::Unexpected.into(),
    }
}
