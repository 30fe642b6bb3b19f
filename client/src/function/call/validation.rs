//! Lets the caller reject cached results: [`Delayed::cache_validation`](crate::Delayed::cache_validation).

use std::collections::VecDeque;
use std::fmt;
use std::slice;
use std::sync::Arc;

use allhands_common::caching::{CacheAnswer, CacheKey, CacheQuestion, CachedResult};
use allhands_common::policy::Policy;
use allhands_executor as executor;
use allhands_session::thread::PATIENCE;

use super::{Call, Source};
use crate::cluster::Cluster;
use crate::error::Result;

/// The most calls in one cache lookup.
const CALLS_MAX: usize = 256;

/// A lookup takes no further call once its arguments have this size: they stay in memory meanwhile.
const BYTES_MAX: usize = 1 << 20;

/// The caller's predicate on a cached result.
#[derive(Clone)]
pub(crate) struct Validation(Arc<dyn Fn(&CachedResult) -> bool + Send + Sync>);

impl Validation {
    pub(crate) fn new(is_good: impl Fn(&CachedResult) -> bool + Send + Sync + 'static) -> Self {
        Self(Arc::new(is_good))
    }
}

impl fmt::Debug for Validation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Validation")
    }
}

impl Call {
    /// Lets `validation` decide whether a cached result is used.
    pub(crate) fn set_validation(&mut self, validation: Validation) {
        self.extra.get_or_insert_default().validation = Some(validation);
    }

    /// The call's predicate, if it has one and may use a cached result.
    fn judged(&self) -> Option<&Validation> {
        let extra = self.extra.as_deref().filter(|extra| !extra.patch.refresh)?;
        extra.validation.as_ref().filter(|_| self.arguments.key().is_some())
    }

    /// Runs the call's predicate, if any, on its cached result.
    pub(crate) fn validate(&mut self, on: Option<&Cluster>) {
        if self.judged().is_some() {
            validate(slice::from_mut(self), on);
        }
    }
}

/// Sets `refresh` on the calls whose cached result is rejected, or cannot be looked up.
fn validate(calls: &mut [Call], on: Option<&Cluster>) {
    let judged = |call: &Call| call.judged().and_then(|_| call.arguments.key());
    let found = find(calls.iter().filter_map(judged).collect(), on).inspect_err(|error| {
        tracing::debug!(%error, "cannot query the result cache; recomputing");
    });
    let mut found = found.unwrap_or_default().into_iter();
    for call in calls {
        let Some(Validation(is_good)) = call.judged() else { continue };
        // A missing result is computed anyway.
        let is_good = found.next().is_some_and(|found| found.as_ref().is_none_or(|it| is_good(it)));
        if !is_good && let Some(extra) = &mut call.extra {
            extra.patch.refresh = true;
        }
    }
}

/// Looks up `keys` in the cache. Returns an empty list in a task, which cannot query the cache.
fn find(keys: Vec<CacheKey>, on: Option<&Cluster>) -> Result<Vec<Option<CachedResult>>> {
    if executor::is_executor() {
        return Ok(Vec::new());
    }
    let cluster = on.map_or_else(Cluster::from_env, |cluster| Ok(cluster.clone()))?;
    match cluster.session().ask_cache(CacheQuestion::Find(keys), PATIENCE)? {
        CacheAnswer::Found(found) => Ok(found),
        CacheAnswer::Functions { .. } | CacheAnswer::Gone(_) | CacheAnswer::Failed { .. } => {
            Ok(Vec::new())
        }
    }
}

/// Takes the calls of a [`Source`], and validates their cached results before it yields them.
///
/// Each method borrows the source. Held here, it would decide whether the user's futures and iterators are `Send`.
#[derive(Debug)]
pub(crate) struct Validated {
    /// Calls that were read ahead for one lookup.
    ahead: VecDeque<Call>,
    /// The chosen cluster, if any.
    on: Option<Cluster>,
    inline: bool,
}

impl Validated {
    /// `inline` is ignored if the first call [needs a cluster](Policy::needs_cluster).
    pub(crate) fn new(source: &mut dyn Source, on: Option<Cluster>, inline: bool) -> Self {
        let mut calls = Self { ahead: VecDeque::new(), on, inline };
        if inline && let Some(first) = source.next() {
            let mut policy = Policy::default();
            first.apply_policy(&mut policy);
            calls.inline = !policy.needs_cluster();
            match calls.inline || first.judged().is_none() {
                true => calls.ahead.push_back(first),
                false => calls.look(first, source),
            }
        }
        calls
    }

    /// Whether the calls run in this thread.
    pub(crate) const fn inline(&self) -> bool {
        self.inline
    }

    #[inline]
    pub(crate) fn next(&mut self, source: &mut dyn Source) -> Option<Call> {
        if self.ahead.is_empty() {
            let call = source.next();
            if self.inline || call.as_ref().is_none_or(|call| call.judged().is_none()) {
                return call;
            }
            self.look(call?, source);
        }
        self.ahead.pop_front()
    }

    /// How many calls are left, if the source knows that.
    pub(crate) fn left(&self, source: &dyn Source) -> Option<u64> {
        let (least, most) = source.size_hint();
        (most == Some(least)).then(|| least.saturating_add(self.ahead.len()) as u64)
    }

    /// Reads more calls after `first`, and validates them in one lookup.
    #[cold]
    fn look(&mut self, first: Call, source: &mut dyn Source) {
        let mut bytes = first.arguments.bytes();
        self.ahead.push_back(first);
        while self.ahead.len() < CALLS_MAX
            && bytes < BYTES_MAX
            && let Some(call) = source.next()
        {
            bytes += call.arguments.bytes();
            self.ahead.push_back(call);
        }
        validate(self.ahead.make_contiguous(), self.on.as_ref());
    }
}
