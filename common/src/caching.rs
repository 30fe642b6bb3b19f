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
use crate::options::Storage;

/// How the results of a batch are cached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Caching {
    /// The name under which users see and clear the function's results.
    pub function: String,
    /// Identifies the code that the function can run, or is a version given by its author.
    pub version: String,
    /// Results of another namespace are never used.
    pub namespace: String,
    /// Cached results above this age are recomputed.
    pub max_age_ms: Option<u64>,
    /// Whether to ignore existing results, and compute and store new ones.
    pub refresh: bool,
}

impl Caching {
    pub fn storage(&self) -> Storage {
        match self.namespace.starts_with(RUN_PREFIX) {
            true => Storage::NamedRun,
            false => Storage::CachedFunction,
        }
    }
}

/// The results of a named run are cached in a namespace that consists of this prefix and the run's
/// name.
pub const RUN_PREFIX: &str = "run:";

/// Extracts a task's cache key, which begins the last byte string of its row. The task's batch must
/// have [`Caching`].
pub fn key_of(strings: &[&[u8]]) -> Option<CacheKey> {
    let key = strings.last()?;
    Some(CacheKey(*key.first_chunk()?))
}

/// A selection of cached results.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CacheSelection {
    /// All of the requester's own results, and none of a teammate's.
    All,
    /// The results in a namespace. If that is open to the requester, this and the following
    /// variants also select the results of the other members.
    Namespace(String),
    /// The results of a function, in all its versions.
    Function { namespace: String, function: String },
    /// The result of one call.
    Call {
        namespace: String,
        function: String,
        /// The call's cache key. In the replicated log, the key is already combined with the
        /// owner's name.
        key: CacheKey,
    },
}

impl CacheSelection {
    /// The namespace that the selection names, if any.
    pub fn namespace(&self) -> Option<&str> {
        match self {
            Self::All => None,
            Self::Namespace(namespace)
            | Self::Function { namespace, .. }
            | Self::Call { namespace, .. } => Some(namespace),
        }
    }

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
    /// The maximum number of results.
    pub results: Option<u64>,
    /// The maximum total size of the results.
    pub bytes: Option<u64>,
    /// The maximum age of a result.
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
    /// The total size of the stored results.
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
    /// The number of function versions with cached results. A version whose results were all
    /// evicted counts again once it is called.
    pub functions: u64,
    /// Number of stored results.
    pub results: u64,
    /// The total size of the stored results.
    pub bytes: u64,
    pub hits: u64,
    pub misses: u64,
    /// The computing time that hits have saved.
    pub saved_us: u64,
}

/// A request to the cache. A client's request covers its own results and those that its
/// [teams](crate::teams) share, and an operator's covers all.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CacheRequest {
    /// Statistics per function.
    Functions,
    /// Finds the results with these keys. Only clients may send this request.
    Find(Vec<CacheKey>),
    /// Evicts results, least recently used first, until the limits are met.
    Reduce {
        /// The results that may be evicted.
        selection: CacheSelection,
        /// How much of `selection` may stay in the cache.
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
    /// A disk error has occurred. The cache could not be read, or an eviction may be incomplete.
    Failed { cause: String },
}

/// The maximum number of functions in one response. At a few hundred bytes each, they fill a fifth
/// of a message.
pub const FUNCTIONS_SHOWN_MAX: usize = 1000;

/// Metadata of a cached result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CachedResult {
    pub age_ms: u64,
    /// How long the result took to compute.
    pub task_us: u64,
    /// The size of the encoded result.
    pub bytes: u64,
}
