//! The messages with which the command line copies results out of a cache, and into one.
//!
//! Results travel in pages. A page only names the blobs of its results, which travel as chunks like
//! all others. Pages are also stored in the log and in exported files.

use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::blob::BlobRef;
use crate::bulk::{Bulk, HasBulk};
use crate::id::{BlobId, CacheKey};
use crate::result_refs::required_blobs;

/// One step of an export or an import. Each may be repeated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferRequest {
    /// Counts some of the results after the key `after`.
    Count { filter: ResultFilter, after: Option<CacheKey> },
    /// Reads a page of the results after the key `after`.
    Read { filter: ResultFilter, after: Option<CacheKey> },
    /// Stores results, except where the cache has a newer one. Answered like a `Find` of them.
    Write(ResultPage),
    /// Asks what the cache has under these keys.
    Find { owner: String, keys: Vec<CacheKey> },
    /// Asks whether the cluster has these blobs.
    Locate(Vec<BlobId>),
}

/// The response to a [`TransferRequest`]. A scan continues after `next`, unless that is `None`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferResponse {
    Counted {
        summary: Summary,
        next: Option<CacheKey>,
    },
    Page {
        page: ResultPage,
        /// The function of each result that cannot be read. Its names are empty if they are lost.
        damaged: Vec<PageFunction>,
        next: Option<CacheKey>,
    },
    /// One item for each key.
    Found(Vec<Option<FoundResult>>),
    /// One item for each blob.
    Located(Vec<BlobPresence>),
    /// The request may succeed later. The text says why it cannot yet.
    NotYet(String),
    Failed {
        cause: String,
    },
}

/// Selects cached results. The default selects all that the requester may see.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResultFilter {
    pub owner: Option<String>,
    pub namespace: Option<String>,
    /// Selects only the results that count as [`Summary::promised`].
    pub only_promised: bool,
}

/// How much a cache holds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    pub all: Tally,
    /// The results of named runs, except those that are known to be older than their run's `keep`.
    pub promised: Tally,
}

/// A number of results, and their size with their blobs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally {
    pub results: u64,
    pub bytes: u64,
}

impl Tally {
    /// The tally of a single result.
    pub const fn one(bytes: u64) -> Self {
        Self { results: 1, bytes }
    }
}

impl core::ops::AddAssign for Tally {
    fn add_assign(&mut self, other: Self) {
        self.results += other.results;
        self.bytes = self.bytes.saturating_add(other.bytes);
    }
}

/// Some results of one owner.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResultPage {
    pub owner: String,
    pub functions: Vec<PageFunction>,
    pub results: Vec<PageResult>,
}

/// A version of a function, named as in [`Caching`](crate::caching::Caching).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageFunction {
    pub namespace: String,
    pub function: String,
    pub version: String,
    /// The longest `keep` of a named run that has called the function, if it is known.
    pub keep_ms: Option<u64>,
}

/// A cached result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageResult {
    /// An index into [`ResultPage::functions`].
    pub function: u32,
    /// The first 8 bytes do not count. A cache derives them from the page's owner.
    pub key: CacheKey,
    pub computed_at_ms: u64,
    pub task_us: u32,
    /// The [kind of outcome](crate::segment).
    pub tag: u16,
    pub codec: u8,
    pub value: Bulk,
    /// The encoded [references](crate::result_refs) and output files. Empty if there are none.
    pub refs: Bulk,
}

/// What a cache has under a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundResult {
    pub computed_at_ms: u64,
    pub blobs: Vec<BlobId>,
}

/// Whether a cluster has a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BlobPresence {
    Present,
    /// A worker is fetching a copy, or a new leader has not heard from all workers yet.
    Pending,
    Absent,
}

impl ResultPage {
    /// Whether each result has a function, and is an outcome that can be cached.
    pub fn is_well_formed(&self) -> bool {
        self.results.iter().all(|result| {
            (result.function as usize) < self.functions.len() && result.required_blobs().is_some()
        })
    }
}

impl PageResult {
    fn required_blobs(&self) -> Option<Vec<BlobRef>> {
        let strings = [&self.value.bytes[..], &self.refs.bytes];
        required_blobs(self.tag, &strings[..1 + usize::from(!self.refs.bytes.is_empty())])
    }

    /// The blobs that the result needs, provided that its page is well formed.
    pub fn blobs(&self) -> Vec<BlobRef> {
        self.required_blobs().unwrap_or_default()
    }

    /// The size of the result with its blobs.
    pub fn bytes(&self) -> u64 {
        let inline = (self.value.bytes.len() + self.refs.bytes.len()) as u64;
        self.blobs().iter().map(|blob| blob.bytes).fold(inline, u64::saturating_add)
    }
}

impl HasBulk for ResultPage {
    fn each_bulk(&mut self, visit: &mut dyn FnMut(&mut Bulk)) {
        for result in &mut self.results {
            visit(&mut result.value);
            visit(&mut result.refs);
        }
    }
}
