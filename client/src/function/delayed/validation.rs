//! Lets the caller reject cached results: [`Delayed::cache_validation`].

use std::collections::VecDeque;
use std::fmt;
use std::iter::Fuse;
use std::slice;
use std::sync::Arc;

use allhands_common::caching::{CacheAnswer, CacheKey, CacheQuestion, CachedResult};
use allhands_executor as executor;
use allhands_session::session::thread::PATIENCE;

use super::Delayed;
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

impl<R> Delayed<R> {
    /// Uses a cached result only if `is_good` accepts its age, run time and size. Otherwise the
    /// call is recomputed, as with [`refresh`](Self::refresh).
    ///
    /// ```no_run
    /// # use allhands::prelude::*;
    /// # #[allhands::task(cache)]
    /// # fn rate(currency: String) -> f64 { currency.len() as f64 }
    /// # let currencies = vec!["EUR".to_string()];
    /// // What was computed in no time is not worth being old.
    /// let calls = currencies.into_iter().map(|currency| {
    ///     rate::delayed(currency).cache_validation(|found| found.age_ms < 100 * found.task_us)
    /// });
    /// let rates = Parallel::new().run(calls)?;
    /// # Ok::<(), allhands::Error>(())
    /// ```
    ///
    /// `is_good` runs in this process, when the call is sent. A [`Parallel`](crate::Parallel) looks
    /// up many results at once, so it reads up to 256 such calls before it sends the first. Where
    /// the cache cannot be queried, as in a task, the call is always recomputed.
    ///
    /// To limit only the age, use `max_age`, which needs no extra request.
    pub fn cache_validation(
        mut self,
        is_good: impl Fn(&CachedResult) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.extra.get_or_insert_default().validation = Some(Validation::new(is_good));
        self
    }

    /// The call's predicate, if it has one and may use a cached result.
    fn judged(&self) -> Option<&Validation> {
        let extra = self.extra.as_deref().filter(|extra| !extra.patch.refresh)?;
        extra.validation.as_ref().filter(|_| self.encoded().key().is_some())
    }

    /// Runs the call's predicate, if any, on its cached result.
    pub(crate) fn validate(&mut self, on: Option<&Cluster>) {
        if self.judged().is_some() {
            validate(slice::from_mut(self), on);
        }
    }
}

/// Sets `refresh` on the calls whose cached result is rejected, or cannot be looked up.
fn validate<R>(calls: &mut [Delayed<R>], on: Option<&Cluster>) {
    let judged = |call: &Delayed<R>| call.judged().and_then(|_| call.encoded().key());
    let found = find(calls.iter().filter_map(judged).collect(), on).inspect_err(|error| {
        tracing::debug!(%error, "nobody says what is cached: it is computed anew");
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

/// An iterator that validates the cached results of calls before it yields them.
#[derive(Debug)]
pub(crate) struct Validated<R, I> {
    calls: Fuse<I>,
    /// Calls that were read ahead for one lookup.
    ahead: VecDeque<Delayed<R>>,
    /// The chosen cluster, if any.
    on: Option<Cluster>,
    inline: bool,
}

impl<R, I: Iterator<Item = Delayed<R>>> Validated<R, I> {
    /// `inline` is ignored if the first call is cached, because only a cluster has a cache.
    pub(crate) fn new(calls: I, on: Option<Cluster>, inline: bool) -> Self {
        let mut calls = Self { calls: calls.fuse(), ahead: VecDeque::new(), on, inline };
        if inline && let Some(first) = calls.calls.next() {
            calls.inline = first.caching().is_none();
            match calls.inline || first.judged().is_none() {
                true => calls.ahead.push_back(first),
                false => calls.look(first),
            }
        }
        calls
    }

    /// Whether the calls run in this thread.
    pub(crate) const fn inline(&self) -> bool {
        self.inline
    }

    /// Reads more calls after `first`, and validates them in one lookup.
    #[cold]
    fn look(&mut self, first: Delayed<R>) {
        let mut bytes = first.encoded().bytes();
        self.ahead.push_back(first);
        while self.ahead.len() < CALLS_MAX
            && bytes < BYTES_MAX
            && let Some(call) = self.calls.next()
        {
            bytes += call.encoded().bytes();
            self.ahead.push_back(call);
        }
        validate(self.ahead.make_contiguous(), self.on.as_ref());
    }
}

impl<R, I: Iterator<Item = Delayed<R>>> Iterator for Validated<R, I> {
    type Item = Delayed<R>;

    #[inline]
    fn next(&mut self) -> Option<Delayed<R>> {
        if self.ahead.is_empty() {
            let call = self.calls.next()?;
            if call.extra.is_none() || self.inline || call.judged().is_none() {
                return Some(call);
            }
            self.look(call);
        }
        self.ahead.pop_front()
    }

    #[inline]
    fn size_hint(&self) -> (usize, Option<usize>) {
        let (ahead, (least, most)) = (self.ahead.len(), self.calls.size_hint());
        (least.saturating_add(ahead), most.and_then(|most| most.checked_add(ahead)))
    }
}
