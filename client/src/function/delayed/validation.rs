//! Whether a result that is cached is still good, as a caller says: [`Delayed::cache_validation`].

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

/// Calls that are asked for together, ...
const CALLS_MAX: usize = 256;

/// ... as long as their arguments are no longer than this: they are in memory meanwhile.
const BYTES_MAX: usize = 1 << 20;

/// What judges a result.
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

    /// Who judges what is cached of it, if there may be something.
    fn judged(&self) -> Option<&Validation> {
        let extra = self.extra.as_deref().filter(|extra| !extra.patch.refresh)?;
        extra.validation.as_ref().filter(|_| self.encoded().key().is_some())
    }

    /// Looks whether what is cached of it is good, if its caller has said what is.
    pub(crate) fn validate(&mut self, on: Option<&Cluster>) {
        if self.judged().is_some() {
            validate(slice::from_mut(self), on);
        }
    }
}

/// Has those of `calls` computed anew whose results are not good.
fn validate<R>(calls: &mut [Delayed<R>], on: Option<&Cluster>) {
    let judged = |call: &Delayed<R>| call.judged().and_then(|_| call.encoded().key());
    let found = find(calls.iter().filter_map(judged).collect(), on).inspect_err(|error| {
        tracing::debug!(%error, "nobody says what is cached: it is computed anew");
    });
    let mut found = found.unwrap_or_default().into_iter();
    for call in calls {
        let Some(Validation(is_good)) = call.judged() else { continue };
        // What is not there is computed anyway.
        let is_good = found.next().is_some_and(|found| found.as_ref().is_none_or(|it| is_good(it)));
        if !is_good && let Some(extra) = &mut call.extra {
            extra.patch.refresh = true;
        }
    }
}

/// What there is for these keys; nothing at all in a task, which has nobody to ask.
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

/// The calls of an iterator, as they go out.
#[derive(Debug)]
pub(crate) struct Validated<R, I> {
    calls: Fuse<I>,
    /// Those that were asked for together.
    ahead: VecDeque<Delayed<R>>,
    /// Where they go, if it was said; and whether they run in this thread instead.
    on: Option<Cluster>,
    inline: bool,
}

impl<R, I: Iterator<Item = Delayed<R>>> Validated<R, I> {
    /// `inline`: in this thread, unless the results of the first are cached. A cluster has the cache.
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

    /// Whether they are to run in this thread.
    pub(crate) const fn inline(&self) -> bool {
        self.inline
    }

    /// Reads some more, and looks at all of them.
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
