//! Lets the caller reject cached results:
//! [`Delayed::cache_validation`](crate::Delayed::cache_validation).

use std::fmt;
use std::slice;
use std::sync::Arc;

use allhands_common::caching::{CacheKey, CacheRequest, CacheResponse, CachedResult};

use super::Call;
use crate::backend::LEADER_TIMEOUT;
use crate::backend::task;
use crate::cluster::Cluster;
use crate::error::Result;

/// The caller's predicate that decides whether a cached result may be used.
#[derive(Clone)]
pub(crate) struct CacheValidator(Arc<dyn Fn(&CachedResult) -> bool + Send + Sync>);

impl CacheValidator {
    pub(crate) fn new(is_good: impl Fn(&CachedResult) -> bool + Send + Sync + 'static) -> Self {
        Self(Arc::new(is_good))
    }
}

impl fmt::Debug for CacheValidator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Validation")
    }
}

impl Call {
    /// Lets `validation` decide whether a cached result is used.
    pub(crate) fn set_cache_validator(&mut self, validation: CacheValidator) {
        self.rare_fields_mut().cache_validator = Some(validation);
    }

    /// The call's predicate, if it has one and may use a cached result.
    pub(crate) fn active_cache_validator(&self) -> Option<&CacheValidator> {
        let extra = self.rare_fields.as_deref().filter(|extra| !extra.overrides.refresh)?;
        extra.cache_validator.as_ref().filter(|_| self.arguments.cache_key().is_some())
    }

    /// Runs the call's predicate, if any, on its cached result.
    pub(crate) fn validate_cached_result(&mut self, on: Option<&Cluster>) {
        if self.active_cache_validator().is_some() {
            validate_cached_results(slice::from_mut(self), on);
        }
    }
}

/// Sets `refresh` on each call whose validator rejects its cached result. If the cache cannot be
/// queried, every call with a validator is refreshed.
pub(crate) fn validate_cached_results(calls: &mut [Call], on: Option<&Cluster>) {
    let key_to_validate =
        |call: &Call| call.active_cache_validator().and_then(|_| call.arguments.cache_key());
    let found = find_cached_results(calls.iter().filter_map(key_to_validate).collect(), on)
        .inspect_err(|error| {
            tracing::debug!(%error, "cannot query the result cache; recomputing");
        });
    let mut found = found.unwrap_or_default().into_iter();
    for call in calls {
        let Some(CacheValidator(is_good)) = call.active_cache_validator() else { continue };
        // A cache miss needs no `refresh`, because the call runs anyway.
        let is_good = found.next().is_some_and(|found| found.as_ref().is_none_or(|it| is_good(it)));
        if !is_good && let Some(extra) = call.rare_fields.as_mut().map(Arc::make_mut) {
            extra.overrides.refresh = true;
        }
    }
}

/// Queries the cache for `keys`. Returns an empty list in a task, which cannot query the cache.
pub(crate) fn find_cached_results(
    keys: Vec<CacheKey>,
    on: Option<&Cluster>,
) -> Result<Vec<Option<CachedResult>>> {
    if keys.is_empty() || task::is_running() {
        return Ok(Vec::new());
    }
    let cluster = on.map_or_else(Cluster::from_env, |cluster| Ok(cluster.clone()))?;
    match cluster.link().query_cache(CacheRequest::Find(keys), LEADER_TIMEOUT)? {
        CacheResponse::Found(found) => Ok(found),
        CacheResponse::Functions { .. }
        | CacheResponse::Evicted(_)
        | CacheResponse::Failed { .. } => Ok(Vec::new()),
    }
}
