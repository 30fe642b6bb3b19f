//! Types of the result cache: settings of a batch, requests and statistics.
//!
//! All tasks of a batch with [`Caching`] call the same function. Each task has one extra byte
//! string after its arguments: its [`CacheKey`], or an empty string if it has none. The caller
//! computes the key, because only it knows the arguments' types. To everybody else the key is 32
//! opaque bytes.

use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

pub use crate::id::CacheKey;

/// How the results of a batch are cached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Caching {
    /// The name under which users see and clear the function's results.
    pub function: String,
    /// A digest of the function's source, or a version given by its author.
    pub version: String,
    /// Results of another namespace are never used.
    pub namespace: String,
    /// Older results are recomputed.
    pub max_age_ms: Option<u64>,
    /// Whether to ignore existing results, and compute and store new ones.
    pub refresh: bool,
}

/// What precedes the name of a run in the namespace of its results.
pub const RUN_PREFIX: &str = "run:";

/// Extracts the key from the strings of a task whose batch has [`Caching`].
pub fn key_of(strings: &[&[u8]]) -> Option<CacheKey> {
    let key = strings.last()?;
    Some(CacheKey((*key).try_into().ok()?))
}

/// A selection of cached results.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CacheSelection {
    /// All results that the requester may see.
    All,
    /// The results in a namespace.
    Namespace(String),
    /// The results of a function, in all its versions.
    Function { namespace: String, function: String },
    /// The result of one call.
    Call {
        namespace: String,
        function: String,
        /// The call's key. In the log, this is the key scoped to the owner.
        key: CacheKey,
    },
}

impl CacheSelection {
    /// Whether the selection may contain results of this function in this namespace.
    pub fn includes(&self, of_namespace: &str, of_function: &str) -> bool {
        match self {
            Self::All => true,
            Self::Namespace(namespace) => namespace == of_namespace,
            Self::Function { namespace, function } | Self::Call { namespace, function, .. } => {
                namespace == of_namespace && function == of_function
            }
        }
    }
}

/// Limits on what stays in the cache. `None` means no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CacheLimits {
    /// Number of results.
    pub results: Option<u64>,
    /// Total size.
    pub bytes: Option<u64>,
    /// Maximum age.
    pub age_ms: Option<u64>,
}

impl CacheLimits {
    /// Keeps no result.
    pub const NONE: Self = Self { results: Some(0), bytes: None, age_ms: None };
}

/// Cache statistics of one version of a function.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CachedFunction {
    /// The certificate name of the results' owner.
    pub owner: String,
    pub namespace: String,
    pub function: String,
    pub version: String,
    /// Number of stored results.
    pub results: u64,
    /// Their total size.
    pub bytes: u64,
    pub hits: u64,
    pub misses: u64,
    /// The computing time that hits have saved.
    pub saved_us: u64,
    /// When a result was last used or computed, in milliseconds of the cache's clock.
    pub used_ms: u64,
}

/// Cache statistics of a namespace. Includes functions that have no results left.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CachedNamespace {
    /// The certificate name of the results' owner.
    pub owner: String,
    pub namespace: String,
    /// Number of function versions that have results, or were called since they last had some.
    pub functions: u64,
    /// Number of stored results.
    pub results: u64,
    /// Their total size.
    pub bytes: u64,
    pub hits: u64,
    pub misses: u64,
    /// The computing time that hits have saved.
    pub saved_us: u64,
}

/// A request to the cache. A client's request covers its own results, an operator's covers all.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CacheRequest {
    /// Statistics per function.
    Functions,
    /// Looks up keys. Only for clients.
    Find(Vec<CacheKey>),
    /// Evicts results, least recently used first, until the limits are met.
    Reduce {
        /// The results that may be evicted.
        selection: CacheSelection,
        /// How much of that selection may stay.
        limits: CacheLimits,
    },
}

/// The response to a [`CacheRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CacheResponse {
    /// The response to [`CacheRequest::Functions`].
    Functions {
        /// At most [`FUNCTIONS_SHOWN_MAX`] functions, those that use the most space first.
        functions: Vec<CachedFunction>,
        /// Number of functions left out.
        more: u64,
        /// Totals by owner and namespace. Same order and limit as `functions`.
        namespaces: Vec<CachedNamespace>,
        /// Number of namespaces left out.
        more_namespaces: u64,
        /// Now, by the cache's clock, in milliseconds.
        now_ms: u64,
    },
    /// The response to [`CacheRequest::Find`], with one entry per key.
    Found(Vec<Option<CachedResult>>),
    /// The response to [`CacheRequest::Reduce`], with the number of evicted results.
    Evicted(u64),
    /// A disk error. The contents are unknown, or results that should be evicted may remain.
    Failed { cause: String },
}

/// The maximum number of functions in one response. At a few hundred bytes each, they fill a fifth
/// of a message.
pub const FUNCTIONS_SHOWN_MAX: usize = 1000;

/// Metadata of a cached result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CachedResult {
    pub age_ms: u64,
    /// How long it took to compute.
    pub task_us: u64,
    /// The length of its encoded value.
    pub bytes: u64,
}
