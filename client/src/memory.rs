//! [`Memory`]: caching for functions without `#[task(cache)]`.

use std::panic::Location;
use std::sync::Arc;
use std::time::Duration;

use allhands_common::caching::{
    CacheLimits, CacheRequest, CacheResponse, CacheSelection, CachedFunction, CachedResult, Caching,
};

use crate::backend::LEADER_TIMEOUT;
use crate::cluster::Cluster;
use crate::error::{Error, ErrorKind, Result};
use crate::function::call::{CacheValidator, MemoryCacheSettings, ceil_millis};
use crate::function::delayed::Delayed;
use crate::function::entry::{self, NotATask};
use crate::function::registry::{CacheSettings, state_of};
use crate::function::{Args, Function, NoCapture, Ret};

/// Caches the results of any function in a cluster, as `#[task(cache)]` does for a task.
///
/// A call with equal arguments gets the cached result, even in another program. If several programs
/// make the same call on a cluster at the same time, it runs once.
///
/// ```no_run
/// use std::time::Duration;
///
/// use allhands::{Cluster, Memory};
///
/// fn rate(currency: String, day: u32) -> f64 {
///     # let _ = (currency, day);
///     // asks a server
///     # 1.0
/// }
///
/// let cluster = Cluster::from_env()?;
/// let rate = Memory::new(&cluster).max_age(Duration::from_secs(3600)).cache(rate);
/// let one = rate("EUR".into(), 7).submit()?.result()?;
/// let again = rate("EUR".into(), 7).submit()?.result()?;         // nobody is asked
/// # Ok::<(), allhands::Error>(())
/// ```
///
/// A function is identified by its name and version. The version of a `#[task]` is the digest of
/// its source, unless the attribute sets one. Any other function has the version of the whole
/// program, so each changed build recomputes its results. Put `#[task]` on expensive functions.
#[derive(Debug, Clone)]
#[must_use = "a `Memory` does nothing until `cache` is called"]
pub struct Memory {
    cluster: Cluster,
    namespace: Option<String>,
    max_age_ms: Option<u64>,
    validation: Option<CacheValidator>,
}

impl Memory {
    /// Uses the cache of `cluster`.
    pub fn new(cluster: &Cluster) -> Self {
        Self { cluster: cluster.clone(), namespace: None, max_age_ms: None, validation: None }
    }

    /// Reads and stores results only in this namespace. The default is the namespace in the
    /// function's `#[task(cache)]`.
    ///
    /// If an admin has opened the namespace to your identity, the results of its other members
    /// count as yours: they are used, found, listed and removed.
    pub fn namespace(mut self, name: impl Into<String>) -> Self {
        self.namespace = Some(name.into());
        self
    }

    /// Recomputes results that are older than `age`. The default is the `max_age` in the function's
    /// `#[task(cache)]`, if it has one.
    pub fn max_age(mut self, age: Duration) -> Self {
        self.max_age_ms = Some(ceil_millis(age));
        self
    }

    /// Uses only results that `is_good` accepts. See
    /// [`Delayed::cache_validation`](Delayed::cache_validation).
    pub fn cache_validation(
        mut self,
        is_good: impl Fn(&CachedResult) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.validation = Some(CacheValidator::new(is_good));
        self
    }

    /// Like [`delayed(f)`](crate::delayed), but the calls are cached.
    ///
    /// Pass the calls to a [`Parallel`](crate::Parallel), or [`submit`](Delayed::submit) them.
    /// `submit` sends them to this `Memory`'s cluster.
    ///
    /// A call with an execution as an argument is not cached, because that value is unknown when
    /// the call is made.
    #[track_caller]
    pub fn cache<F, A, K>(&self, f: F) -> A::Taker<Delayed<<F::Ret as Ret<K>>::Value>>
    where
        F: Function<A> + NoCapture,
        A: Args,
        F::Ret: Ret<K, Value: 'static>,
    {
        let entry = entry::of::<F, A, K, NotATask>(&f);
        state_of(entry).set_call_site(Location::caller());
        let cache_settings =
            CacheSettings::with_overrides(entry, self.namespace.as_deref(), self.max_age_ms)
                .map(Arc::new);
        let cluster = self.cluster.clone();
        let cache_validator = self.validation.clone();
        let settings = MemoryCacheSettings { cluster, cache_settings, cache_validator };
        A::taker(move |args: A| Delayed::with_caching(entry, &settings, |writer| args.put(writer)))
    }
}

/// Inspecting and removing cached results.
impl Memory {
    /// Returns the age, run time and size of a call's cached result, if there is one.
    ///
    /// A result is found even if it is older than the call's `max_age`.
    /// [`refresh`](Delayed::refresh) recomputes it.
    ///
    /// ```no_run
    /// # use allhands::{Cluster, Memory};
    /// # #[allhands::task(cache)]
    /// # fn rate(currency: &str) -> f64 { currency.len() as f64 }
    /// # let memory = Memory::new(&Cluster::from_env()?);
    /// let call = rate::delayed("EUR");
    /// let quick = memory.find(&call)?.is_some_and(|found| found.task_us < 1_000);
    /// let rate = if quick { call.refresh() } else { call }.submit()?;
    /// # Ok::<(), allhands::Error>(())
    /// ```
    ///
    /// # Errors
    /// The cluster does not answer.
    pub fn find<R>(&self, call: &Delayed<R>) -> Result<Option<CachedResult>> {
        let Some(key) = call.call.arguments.cache_key() else { return Ok(None) };
        match self.query_cache(CacheRequest::Find(vec![key]))? {
            CacheResponse::Found(found) => Ok(found.into_iter().next().flatten()),
            CacheResponse::Functions { .. }
            | CacheResponse::Evicted(_)
            | CacheResponse::Failed { .. } => Err(unexpected_response()),
        }
    }

    /// Removes a call's cached result, and returns whether there was one.
    ///
    /// # Errors
    /// The cluster does not answer, or its disk fails. The result may then still be cached.
    pub fn forget<R>(&self, call: &Delayed<R>) -> Result<bool> {
        let (Some(key), Some(caching)) = (call.call.arguments.cache_key(), call.call.caching())
        else {
            return Ok(false);
        };
        let Caching { function, namespace, .. } = caching.clone();
        Ok(self.reduce(CacheSelection::Call { namespace, function, key }, CacheLimits::NONE)? > 0)
    }

    /// Removes the selected results, and returns their number. This includes results from other
    /// programs with the same identity, and those of your team if `which` names an open namespace.
    ///
    /// Calls that are running during the removal still return their results, but those results are
    /// not cached.
    ///
    /// # Errors
    /// The cluster does not answer, or its disk fails. Some results may then still be cached.
    pub fn clear(&self, which: CacheSelection) -> Result<u64> {
        self.reduce(which, CacheLimits::NONE)
    }

    /// Removes the least recently used of the selected results, until the rest fit into `limits`.
    /// Returns the number removed.
    ///
    /// # Errors
    /// The cluster does not answer.
    pub fn reduce(&self, selection: CacheSelection, limits: CacheLimits) -> Result<u64> {
        match self.query_cache(CacheRequest::Reduce { selection, limits })? {
            CacheResponse::Evicted(gone) => Ok(gone),
            CacheResponse::Functions { .. }
            | CacheResponse::Found(_)
            | CacheResponse::Failed { .. } => Err(unexpected_response()),
        }
    }

    /// Returns statistics for up to a thousand cached functions, those that use the most space
    /// first.
    ///
    /// # Errors
    /// The cluster does not answer.
    pub fn functions(&self) -> Result<Vec<CachedFunction>> {
        match self.query_cache(CacheRequest::Functions)? {
            CacheResponse::Functions { functions, .. } => Ok(functions),
            CacheResponse::Found(_) | CacheResponse::Evicted(_) | CacheResponse::Failed { .. } => {
                Err(unexpected_response())
            }
        }
    }

    fn query_cache(&self, request: CacheRequest) -> Result<CacheResponse> {
        if !matches!(request, CacheRequest::Find(_)) {
            self.cluster.link().record_cache_hits();
        }
        Ok(self.cluster.link().query_cache(request, LEADER_TIMEOUT)?)
    }
}

fn unexpected_response() -> Error {
    Error::new(ErrorKind::Refused {
        reason: "the result cache's reply does not match the request; this is a bug in allhands"
            .into(),
    })
}
