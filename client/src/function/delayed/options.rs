//! The options of one call.

use std::borrow::Cow;
use std::time::{Duration, SystemTime};

use allhands_common::caching::CachedResult;
use allhands_common::policy::EqualCalls;
use allhands_common::resources::Resources;

use super::Delayed;
use crate::function::call::{CacheValidator, CallResources, ceil_millis};
use crate::function::entry;
use crate::function::predicate::{Recurs, RetryWhen};
use crate::payload::Decoder;

impl<R> Delayed<R> {
    /// Sets how often the task runs again after a panic, a timeout or an `Err`.
    ///
    /// If the task submits calls of its own, a retry reuses the results of the successful calls,
    /// and repeats the failed calls.
    pub fn retries(self, retries: u32) -> Self {
        self.with_overrides(|patch| patch.options.retries = Some(retries))
    }

    /// Sets the pause before the first retry. The pause doubles with each retry, up to `max`.
    pub fn backoff(self, first: Duration, max: Duration) -> Self {
        self.with_overrides(|patch| patch.options.set_backoff(first, max))
    }

    /// Fails the task when it has run for this long.
    pub fn timeout(self, timeout: Duration) -> Self {
        self.with_overrides(|patch| patch.options.timeout_ms = Some(ceil_millis(timeout)))
    }

    /// Fails the task when it has waited this long for a slot. Waiting for dependencies or for the
    /// [`delay`](Self::delay) does not count.
    pub fn queue_timeout(self, timeout: Duration) -> Self {
        self.with_overrides(|patch| patch.options.queue_timeout_ms = Some(ceil_millis(timeout)))
    }

    /// Starts the task no earlier than `delay` after it is submitted.
    ///
    /// For a [recurrent](Self::recurrent) call, this is also the pause between rounds.
    pub fn delay(self, delay: Duration) -> Self {
        self.with_overrides(|patch| patch.options.delay_ms = Some(ceil_millis(delay)))
    }

    /// Starts the task no earlier than `time`, or at once if `time` has passed.
    ///
    /// `time` is converted to a delay now, by this machine's clock, but the delay starts only when
    /// the call is submitted. So submit the call soon.
    #[expect(
        clippy::disallowed_methods,
        reason = "the moment is one of the caller's clock on the wall"
    )]
    pub fn start_at(self, time: SystemTime) -> Self {
        match time.duration_since(SystemTime::now()) {
            Ok(delay) => self.delay(delay),
            Err(_) => self.with_overrides(|patch| patch.options.delay_ms = Some(0)),
        }
    }

    /// Limits the time from submit to result, including all waits, retries and rounds.
    ///
    /// In contrast, the deadline of a [`Parallel`](crate::Parallel::deadline) counts from the start
    /// of the whole run.
    pub fn deadline(self, deadline: Duration) -> Self {
        self.with_overrides(|patch| patch.options.task_deadline_ms = Some(ceil_millis(deadline)))
    }

    /// Limits [`retries`](Self::retries) to the failures for which `predicate` returns `true`.
    ///
    /// The predicate is a `fn(&E) -> bool` on the function's error, or a `fn(&str) -> bool` on the
    /// message of that error or of a panic. See [`RetryWhen`].
    ///
    /// ```
    /// # use allhands::delayed;
    /// fn fetch(id: u32) -> Result<String, String> {
    ///     Err(format!("{id}: busy"))
    /// }
    /// let call = delayed(fetch)(7).retries(3).retry_when(|text: &str| text.ends_with("busy"));
    /// # let _ = call;
    /// ```
    ///
    /// The predicate runs in the executor, so it must not capture. A predicate that panics counts
    /// as `false`.
    pub fn retry_when<K>(self, predicate: impl RetryWhen<R, K>) -> Self {
        let retry_predicate = entry::for_predicate::<R, _, K>(&predicate);
        self.with_overrides(|patch| patch.options.retry_when = Some(retry_predicate))
    }

    /// Runs the task repeatedly until it returns `Some`. The call's result is the value inside.
    ///
    /// An `Err`, a panic or a timeout is retried only as [`retries`](Self::retries) allows. The
    /// count of retries restarts in each round.
    ///
    /// The pause between rounds is the [`delay`](Self::delay), or 100 ms without one. The task
    /// holds no resources during the pause. Set a [`deadline`](Self::deadline) if the task might
    /// never return `Some`: otherwise it runs until it is cancelled.
    ///
    /// If the task submits other calls, each round submits them anew. Calls from an earlier round
    /// keep running.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use allhands::{Delayed, delayed};
    /// fn look(path: String) -> Option<u64> {
    ///     std::fs::metadata(path).ok().map(|file| file.len())
    /// }
    /// let pause = Duration::from_secs(2);
    /// let bytes: Delayed<u64> = delayed(look)("ready.csv".into()).delay(pause).recurrent();
    /// # let _ = bytes.deadline(Duration::from_secs(3600));
    /// ```
    pub fn recurrent(self) -> Delayed<R::Value>
    where
        R: Recurs,
    {
        let recurs = entry::for_recurrence::<R>();
        recurs.0.result_type.register_echo();
        let Self { call, .. } = self.with_overrides(|patch| patch.options.recurs = Some(recurs));
        Delayed { call, decoder: Decoder::new() }
    }

    /// Runs equal calls only once, and shares the result.
    ///
    /// Two submitted calls are equal if both use `memo`, have the same function, arguments,
    /// environment variables, files and initializer, and come from this session or its tasks. The
    /// later call shares the earlier call's result, unless the earlier call has failed or all
    /// handles on it were dropped. Executions in the arguments are compared by identity.
    ///
    /// The shared call is cancelled only when all the calls that share it are cancelled.
    pub fn memo(self) -> Self {
        self.with_overrides(|patch| patch.options.equal_calls = Some(EqualCalls::Memo))
    }

    /// Lets a newer call with the same function and `key` replace this one, until this one starts.
    ///
    /// Of many such calls in a row only the last runs, and all callers get its result. Add a
    /// [`delay`](Self::delay) to leave time for a newer call. This applies to submitted calls from
    /// this session or its tasks.
    ///
    /// The last call is cancelled only when all the calls that share it are cancelled.
    pub fn defer(self, key: impl AsRef<[u8]>) -> Self {
        let hash = blake3::derive_key("allhands 2026 key of a deferred call", key.as_ref());
        let (key, _) = hash.split_at(16);
        let key = key.try_into().ok();
        self.with_overrides(|patch| patch.options.equal_calls = Some(EqualCalls::Defer { key }))
    }

    /// Runs the call even if a result is cached, and caches the new result. Has no effect if the
    /// function is not cached.
    pub fn refresh(self) -> Self {
        self.with_overrides(|patch| patch.refresh = true)
    }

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
    /// `is_good` runs in this process, when the call is sent. A [`Parallel`](crate::Parallel)
    /// queries many results at once, and runs `is_good` on another thread. Where the cache cannot
    /// be queried, as in a task, the call is always recomputed.
    ///
    /// To limit only the age, use `max_age`, which needs no extra request.
    pub fn cache_validation(
        mut self,
        is_good: impl Fn(&CachedResult) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.call.set_cache_validator(CacheValidator::new(is_good));
        self
    }

    /// Puts the call into a group, whose name has at most 128 bytes. The group is shown with the
    /// call's batch, and can be cancelled with [`cancel_group`](crate::Cluster::cancel_group).
    pub fn group(self, name: impl Into<String>) -> Self {
        self.with_overrides(|patch| patch.options.group = Some(Cow::Owned(name.into())))
    }

    /// Keeps the call running when the task that submitted it is cancelled or times out. By
    /// default, a task's calls are cancelled with it.
    ///
    /// The call still ends with its job. For a job that outlives its program, see
    /// [`Cluster::detached`](crate::Cluster::detached).
    pub fn detached(self) -> Self {
        self.with_overrides(|patch| patch.options.detached = Some(true))
    }

    /// Sets whether the call starts again on an idle worker if it takes far longer than other calls
    /// of its function. The default is `false`.
    ///
    /// The first result counts, and the other run is cancelled. Both run at once, so their side
    /// effects overlap. A call that is not [`idempotent`](crate::Parallel::idempotent) is refused.
    pub fn speculate(self, speculate: bool) -> Self {
        self.with_overrides(|patch| patch.options.speculate = Some(speculate))
    }

    /// Sets how many workers keep the call's large result and the arrays in it, from one to eight.
    ///
    /// A lost result is normally computed again. Copies protect one that cannot be: because the
    /// call is not idempotent, or because it is random and its result has been used.
    pub fn replicas(self, workers: u8) -> Self {
        self.with_overrides(|patch| patch.options.replicas = Some(workers))
    }

    /// Sets the priority. Calls with a higher priority start first. The default is 0.
    pub fn priority(self, priority: i16) -> Self {
        self.with_overrides(|patch| patch.options.priority = Some(priority))
    }

    /// Sets the resources that the task needs while it runs. The default is one slot.
    pub fn resources(self, resources: Resources) -> Self {
        self.with_overrides(|patch| patch.options.resources = Some(CallResources::Owned(resources)))
    }
}
