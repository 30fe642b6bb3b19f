//! Finds the cached results that earlier starts of the program left for a named run. Counts the
//! reused results for the user and, on request, also reuses results from other builds.
//!
//! The cache lists each function with a version that identifies its build. That is enough to
//! compute the key that a call would have had in that build. If a result exists under that key, the
//! call adopts the key.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Instant;

use allhands_calls::notice::notice;
use allhands_common::caching::{
    CacheKey, CacheRequest, CacheResponse, CachedFunction, Caching, RUN_PREFIX,
};
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_portable::sync::{Mutex, MutexGuard};
use allhands_variables::ALLHANDS_RESUME;

use super::lookup::LOOKUP_CALLS_MAX;
use super::resume::occurrence_key;
use super::untyped::OtherDigest;
use super::{Options, Parallel};
use crate::backend::LEADER_TIMEOUT;
use crate::backend::{link, process};
use crate::cluster::Cluster;
use crate::error::RunFailure;
use crate::function::call::{Call, find_cached_results, resume_setting};
use crate::function::registry::CacheSettings;
use crate::payload::Arguments;

/// Under this function, `allhands run` of 0.1.5 has stored what are no results of the run.
const RELEASED_FILE_LISTS: &str = "(list of files)";

/// For each run, how many results of earlier starts this process has neither reused nor reported.
/// Those of other builds have notices of their own.
static UNUSED_RESULTS: Mutex<SortedMap<String, u64>> = Mutex::new(SortedMap::new());

/// The runs whose user knows that results of other code are passed over. A program may use one name
/// for many `Parallel` calls.
static NOTIFIED_RUNS: Mutex<SortedSet<String>> = Mutex::new(SortedSet::new());

fn unused_results() -> MutexGuard<'static, SortedMap<String, u64>> {
    UNUSED_RESULTS.lock()
}

impl<M> Parallel<M> {
    /// Sets whether a [named run](Self::resume) also uses results that other builds of the program
    /// have computed. With `true`, you promise that your changes do not affect those results.
    ///
    /// The default comes from the variable `ALLHANDS_RESUME`, which is `any-build` or `this-build`.
    /// Without either, other builds' results are not used.
    ///
    /// This build's result is preferred, and then the newest. A function is recognised by its path,
    /// and the closures within a function by the order of their first calls in the run.
    pub fn resume_any_build(mut self, any: bool) -> Self {
        self.options.resume_any_build = Some(any);
        self
    }
}

/// The cached results of one named run.
#[derive(Debug)]
pub(super) struct PreviousResults {
    run_name: String,
    /// The owner of the run's results, if they are on a cluster that may have other users.
    owner: Option<String>,
    retention_ms: u64,
    /// What another build may have had as the digest of the inputs that all calls have in common.
    shared_inputs_digests: Vec<String>,
    resume_any_build: Option<bool>,
    /// Whether the cache may hold results of this run. `None` until the cache has been queried.
    may_have_results: Option<bool>,
    other_builds: Vec<OtherBuildFunction>,
    /// The number of calls that reuse a result from this build.
    reused_count: u64,
    /// The number of calls that have no cached result.
    miss_count: u64,
    /// The keys of calls that were sent without a lookup, and the time when the first such call was
    /// sent.
    uncounted_keys: Option<(Vec<CacheKey>, Instant)>,
    has_reported: bool,
}

/// A function for which another build of the program has cached results.
#[derive(Debug)]
struct OtherBuildFunction {
    listing: CachedFunction,
    /// The settings that it may have had, one for each of the shared digests.
    cache_settings: Vec<Arc<CacheSettings>>,
    /// Whether this is the only function in its build with this name and rank. The rank numbers
    /// closures that share a name. Release 0.1.1 recorded no ranks, so its closures may be
    /// ambiguous.
    is_unique: bool,
    /// Whether all the function's results are too old to use, so that the user need not be told
    /// about them.
    is_expired: bool,
    /// The number of calls that reuse a result of this function.
    reused_count: u64,
}

/// A call that has its cache key, together with what is needed to compute its key in other builds.
pub(super) struct KeyedCall<'a> {
    pub(super) call: &'a mut Call,
    /// The call's index in the run.
    pub(super) index: usize,
    /// A copy of the arguments from before the key was added. It is made only if other builds have
    /// results.
    pub(super) arguments: Option<Arguments>,
    /// How many equal calls came before this call.
    pub(super) occurrence: u32,
    pub(super) idempotent: bool,
}

/// A function's label without the file and line of a closure.
pub(super) fn strip_location(label: &str) -> &str {
    let has_line = |(_, line): (_, &str)| line.parse::<u32>().is_ok();
    let has_location =
        label.strip_suffix(')').and_then(|it| it.rsplit_once(':')).is_some_and(has_line);
    label.rsplit_once(" (").filter(|_| has_location).map_or(label, |(name, _)| name)
}

/// Identifies a function across builds, by its name and its rank. The rank numbers the closures
/// that share a name.
fn cross_build_identity<'a>(function: &'a str, version: &'a str) -> (&'a str, Option<&'a str>) {
    (strip_location(function), version.split_once('#').map(|(_, rank)| rank))
}

/// Extracts the build id from a function's version. Python's versions have none.
fn build_id(listed: &CachedFunction) -> Option<&str> {
    listed.version.split_once('+').map(|(build, _)| build)
}

impl PreviousResults {
    pub(super) fn new(run: &str, options: &Options, shared_inputs_digests: Vec<String>) -> Self {
        Self {
            run_name: run.to_owned(),
            owner: None,
            retention_ms: options.retention_ms,
            shared_inputs_digests,
            resume_any_build: options.resume_any_build,
            may_have_results: None,
            other_builds: Vec::new(),
            reused_count: 0,
            miss_count: 0,
            uncounted_keys: None,
            has_reported: false,
        }
    }

    /// Whether the cache may have results of this run. The cache is queried only once.
    pub(super) fn may_have_results(&mut self, cluster: &Cluster) -> bool {
        if self.may_have_results.is_none() {
            self.may_have_results = Some(self.load_functions(cluster));
        }
        self.may_have_results == Some(true)
    }

    pub(super) const fn has_other_builds(&self) -> bool {
        !self.other_builds.is_empty()
    }

    #[cold]
    fn load_functions(&mut self, cluster: &Cluster) -> bool {
        // If the cache is unavailable, the calls get no cached results either, and the session
        // warns about that.
        let Ok(CacheResponse::Functions { mut functions, more, now_ms, .. }) =
            cluster.link().query_cache(CacheRequest::Functions, LEADER_TIMEOUT)
        else {
            return false;
        };
        let namespace = format!("{RUN_PREFIX}{}", self.run_name);
        functions.retain(|it| it.namespace == namespace && it.results > 0);
        // Other namespaces may have the results of teammates.
        self.owner =
            functions.first().map(|it| it.owner.clone()).filter(|it| !link::is_embedded_owner(it));
        functions.retain(|it| it.function != RELEASED_FILE_LISTS);
        let own_build_id = process::own_build_id().map(|id| id.to_string());
        let is_other = |it: &&CachedFunction| {
            build_id(it).is_some() && build_id(it) != own_build_id.as_deref()
        };
        let earlier = functions.iter().filter(|it| !is_other(it)).map(|it| it.results).sum();
        unused_results().entry(self.run_name.clone()).or_insert(earlier);
        for listed in functions.iter().filter(is_other) {
            let CachedFunction { function, version, .. } = listed;
            let is_alike = |it: &&CachedFunction| {
                build_id(it) == build_id(listed)
                    && cross_build_identity(&it.function, &it.version)
                        == cross_build_identity(function, version)
            };
            let is_unique = functions.iter().filter(is_alike).count() == 1;
            let version = version.split('#').next().unwrap_or_default().to_owned();
            let settings_for = |shared: &String| {
                let (run, keep_ms) = (&self.run_name, self.retention_ms);
                CacheSettings::for_named_run(
                    run,
                    keep_ms,
                    function.clone(),
                    version.clone(),
                    shared,
                )
            };
            let cache_settings = self.shared_inputs_digests.iter().map(settings_for);
            let cache_settings = cache_settings.map(Arc::new).collect();
            // The time of last use may be zero if the program was killed before recording it.
            let is_expired =
                listed.used_ms > 0 && now_ms.saturating_sub(listed.used_ms) > self.retention_ms;
            let listing = listed.clone();
            self.other_builds.push(OtherBuildFunction {
                listing,
                cache_settings,
                is_unique,
                is_expired,
                reused_count: 0,
            });
        }
        more > 0 || !functions.is_empty()
    }

    /// Whether to use other builds' results. `None` if neither the program nor `ALLHANDS_RESUME`
    /// has chosen.
    fn any_build_setting(&self) -> Result<Option<bool>, RunFailure> {
        self.resume_any_build.map_or_else(resume_setting, |any| Ok(Some(any)))
    }

    /// Returns the age in milliseconds of the result under each key, or `None` where the result is
    /// missing or too old.
    fn result_ages(
        &self,
        keys: Vec<CacheKey>,
        cluster: &Cluster,
    ) -> Result<Vec<Option<u64>>, RunFailure> {
        let found = find_cached_results(keys, Some(cluster)).map_err(RunFailure::Cluster)?;
        let ages = found.into_iter().map(|found| found.map(|it| it.age_ms));
        Ok(ages.map(|age| age.filter(|age| *age <= self.retention_ms)).collect())
    }

    /// Counts the calls that have a cached result from this build. If other builds are allowed,
    /// redirects each remaining call to a matching result from another build, by replacing its key.
    /// `on_reuse` is called before each replacement.
    ///
    /// # Errors
    /// The cache does not answer.
    pub(super) fn find_reusable(
        &mut self,
        mut calls: Vec<KeyedCall<'_>>,
        cluster: &Cluster,
        on_reuse: &mut dyn FnMut(&KeyedCall<'_>),
    ) -> Result<(), RunFailure> {
        let any_build = self.any_build_setting()?;
        calls.retain(|it| {
            it.call.arguments.cache_key().is_some() && it.call.cache_read_settings().is_some()
        });
        let keys = calls.iter().filter_map(|it| it.call.arguments.cache_key()).collect();
        let mut ages = self.result_ages(keys, cluster)?.into_iter();
        let all = calls.len();
        calls.retain(|_| ages.next().flatten().is_none());
        self.reused_count += (all - calls.len()) as u64;

        // For each call, choose the best result from other builds: prefer functions that are
        // identified unambiguously, and then the newest result.
        let mut best = SortedMap::new();
        for (number, other) in
            self.other_builds.iter().enumerate().filter(|_| any_build == Some(true))
        {
            let candidates = calls.iter().enumerate();
            let keys: Vec<_> = candidates
                .flat_map(|(at, it)| other.cache_keys_for(it).map(move |key| (at, key)))
                .collect();
            let ages = self.result_ages(keys.iter().map(|(_, key)| *key).collect(), cluster)?;
            for ((at, key), age) in keys.into_iter().zip(ages) {
                let Some(age) = age else { continue };
                let found = (!other.is_unique, age, number, key);
                let best = best.entry(at).or_insert(found);
                *best = found.min(*best);
            }
        }
        for (at, keyed) in calls.into_iter().enumerate() {
            match best.get(&at) {
                Some((false, _, number, key)) => {
                    on_reuse(&keyed);
                    // The key replaces one of the same length, so this cannot fail.
                    _ = keyed.call.arguments.set_cache_key(Some(*key));
                    self.other_builds[*number].reused_count += 1;
                }
                _ => self.record_missing(any_build),
            }
        }
        Ok(())
    }

    /// If an interpreter's `call` has no result, acts on the first of `others` that has one.
    #[cold]
    pub(super) fn try_other_digests(
        &mut self,
        call: &mut Call,
        others: &[OtherDigest],
        occurrence: u32,
        cluster: &Cluster,
    ) -> Result<(), RunFailure> {
        let Some(own) = call.arguments.cache_key().filter(|_| self.may_have_results(cluster))
        else {
            return Ok(());
        };

        let mut keys = vec![own];
        let derived = others.iter().filter_map(|other| call.cache_key_of(&other.digest));
        keys.extend(derived.map(|key| occurrence_key(key, occurrence)));
        let ages = self.result_ages(keys.clone(), cluster)?;
        let Some(found @ 1..) = ages.iter().position(Option::is_some) else { return Ok(()) };

        let Some(text) = &others[found - 1].passed_over else {
            call.set_key_digest(keys[found]);
            return Ok(());
        };

        // The cause is known, so `report_unused` need not list the possible ones.
        unused_results().insert(self.run_name.clone(), 0);
        if !text.is_empty() && NOTIFIED_RUNS.lock().insert(self.run_name.clone()) {
            notice(text);
        }
        Ok(())
    }

    /// Remembers the key of a call that is sent without [`find_reusable`](Self::find_reusable). A
    /// later lookup checks many such keys at once, to count the reused results.
    #[cold]
    pub(super) fn defer_reuse_count(&mut self, call: &Call, cluster: &Cluster) {
        if self.may_have_results(cluster) && call.cache_read_settings().is_some() {
            let (keys, _) = self.uncounted_keys.get_or_insert_with(|| (Vec::new(), Instant::now()));
            keys.extend(call.arguments.cache_key());
            if keys.len() >= LOOKUP_CALLS_MAX {
                self.update_reuse_count(cluster);
            }
        }
    }

    /// Queries the keys from `defer_reuse_count`, and adds the reused results to the count. A
    /// result that is newer than the start of this run was computed now, and does not count.
    pub(super) fn update_reuse_count(&mut self, cluster: &Cluster) {
        let Some((keys, begun)) = &mut self.uncounted_keys else { return };
        let found = find_cached_results(std::mem::take(keys), Some(cluster)).unwrap_or_default();
        let run_ms = begun.elapsed().as_millis() as u64;
        // Leave a margin of 2 ms, because the result's age and the run's age are both rounded to
        // milliseconds.
        let earlier = run_ms + 2..=run_ms.saturating_add(self.retention_ms);
        self.reused_count +=
            found.iter().flatten().filter(|it| earlier.contains(&it.age_ms)).count() as u64;
    }

    /// Counts a call without a cached result. At the first such call, tells the user if other
    /// builds have results.
    fn record_missing(&mut self, any_build: Option<bool>) {
        self.miss_count += 1;
        if self.miss_count == 1
            && any_build.is_none()
            && self.other_builds.iter().any(|it| !it.is_expired)
            && NOTIFIED_RUNS.lock().insert(self.run_name.clone())
        {
            notice(format_args!(
                "run `{}`: not using {}. If your changes do not affect them, start the program \
                 again with {ALLHANDS_RESUME}=any-build",
                self.run_name,
                self.describe_other_builds(|other| !other.is_expired)
            ));
        }
    }

    /// Returns a text such as "12 results of another build of this program".
    fn describe_other_builds(&self, which: impl Fn(&OtherBuildFunction) -> bool) -> String {
        let mut builds = SortedMap::<_, u64>::new();
        for OtherBuildFunction { listing, .. } in
            self.other_builds.iter().filter(|other| which(other))
        {
            *builds.entry(build_id(listing)).or_default() += listing.results;
        }
        let results: u64 = builds.values().sum();
        let plural = if results == 1 { "" } else { "s" };
        match builds.len() {
            1 => format!("{results} result{plural} of another build of this program"),
            builds => format!("{results} results of {builds} other builds of this program"),
        }
    }

    /// Tells the user if no call has matched, although earlier results are left.
    fn report_unused(&self) {
        let mut all = unused_results();
        let Some(left) = all.get_mut(&self.run_name) else { return };
        *left = left.saturating_sub(self.reused_count);
        if *left > 0
            && self.reused_count == 0
            && self.other_builds.iter().all(|it| it.reused_count == 0)
        {
            notice(format_args!(
                "run `{}`: no call matches its earlier results ({}), so all calls run. Those have \
                 expired, or the code, an argument, a global, the directory or `env` differs",
                self.run_name,
                std::mem::take(left),
            ));
        }
    }

    /// Tells the user, once, how many of the run's `calls` have reused a result.
    pub(super) fn report_reuse(&mut self, calls: usize) {
        if calls > 0 && !std::mem::replace(&mut self.has_reported, true) {
            self.report_unused();
        }
        let mut reused = std::mem::take(&mut self.reused_count);
        let mut origins = String::new();
        for OtherBuildFunction { listing, reused_count: theirs, .. } in
            self.other_builds.iter().filter(|it| it.reused_count > 0)
        {
            reused += theirs;
            _ = write!(origins, ", {theirs} from {} of another build", listing.function);
        }
        if reused > 0 {
            notice(format_args!(
                "run `{}`: reusing {reused} of {calls} results{origins}",
                self.run_name
            ));
            // Without an owner, an admin's command would clear every user's run of this name.
            let owner = self.owner.as_ref().map(|it| format!(" --owner {it}")).unwrap_or_default();
            notice(format_args!(
                "to start afresh, use another name, or run `allhands cache clear --namespace \
                 '{RUN_PREFIX}{}'{owner}`",
                self.run_name
            ));
        }
        if self.miss_count > 0 && matches!(self.any_build_setting(), Ok(Some(true))) {
            if self.other_builds.iter().any(|other| !other.is_unique) {
                notice(format_args!(
                    "run `{}`: cannot use {}: they are from several closures of one function, \
                     which cannot be told apart",
                    self.run_name,
                    self.describe_other_builds(|other| !other.is_unique)
                ));
            } else if origins.is_empty() && self.other_builds.iter().any(|other| !other.is_expired)
            {
                notice(format_args!(
                    "run `{}`: no call matches the {}. The function's path, the arguments, the \
                     context, the directory and `env` must be the same",
                    self.run_name,
                    self.describe_other_builds(|other| !other.is_expired),
                ));
            }
        }
        self.other_builds.clear();
    }
}

impl OtherBuildFunction {
    /// The cache keys that `keyed` may have had in the other build. There is none if it calls a
    /// different function.
    fn cache_keys_for(&self, keyed: &KeyedCall<'_>) -> impl Iterator<Item = CacheKey> {
        let listed = cross_build_identity(&self.listing.function, &self.listing.version);
        let is_same = keyed.call.caching().is_some_and(|Caching { function, version, .. }| {
            cross_build_identity(function, version) == listed
        });

        self.cache_settings.iter().filter(move |_| is_same).filter_map(|settings| {
            let mut call = Call::with_arguments(keyed.call.entry, keyed.arguments.clone()?);
            let numbered = &mut |call| occurrence_key(call, keyed.occurrence);
            call.derive_cache_key(Arc::clone(settings), numbered).ok()?;
            call.arguments.cache_key()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn functions_of_two_builds_are_matched_without_their_lines() {
        let of = cross_build_identity("p::main::{{closure}} (src/main.rs:12)", "ab+10");
        assert_eq!(of, cross_build_identity("p::main::{{closure}} (src/main.rs:13)", "cd+20"));
        assert_eq!(of, cross_build_identity("p::main::{{closure}}", "cd+20"));
        assert_ne!(of, cross_build_identity("p::main::{{closure}} (src/main.rs:12)", "cd+20#2"));
        assert_eq!(strip_location("p::f<u8, (u8, u16)>"), "p::f<u8, (u8, u16)>");
    }
}
