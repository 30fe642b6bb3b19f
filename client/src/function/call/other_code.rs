//! The cached results that other code has computed for a function: earlier builds, and releases
//! that did not know what a function depends on.
//!
//! They are passed over, and the user is told so once. With `ALLHANDS_RESUME=any-build`, a call
//! that has no result takes the key under which other code has stored one.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use allhands_calls::notice::notice;
use allhands_common::caching::{CacheKey, CacheRequest, CacheResponse, CachedFunction};
use allhands_common::id::ClusterId;
use allhands_common::sorted::SortedMap;
use allhands_portable::sync::Mutex;
use allhands_variables::ALLHANDS_RESUME;

use super::key::{self, InputsDigest};
use super::{Call, find_cached_results};
use crate::backend::LEADER_TIMEOUT;
use crate::backend::process;
use crate::backend::task;
use crate::cluster::Cluster;
use crate::error::RunFailure;
use crate::function::registry::CacheSettings;
use crate::function::registry::code::{self, Code, PROMISED_PREFIX};

/// How long a call waits for the cache's listing, if that serves only the notice.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(1);

/// The keys of one request take 128 KiB.
const KEYS_PER_REQUEST_MAX: usize = 4096;

/// What a call keeps, to compute the key that it would have had with other code.
#[derive(Debug, Clone)]
pub(super) struct KeyParts {
    pub(super) canonical_arguments: Vec<u8>,
    pub(super) inputs: Option<InputsDigest>,
}

/// Whether the user wants the results of other builds. `None` if the variable does not say.
///
/// # Errors
/// The variable has another value.
pub(crate) fn resume_setting() -> Result<Option<bool>, RunFailure> {
    match std::env::var_os(ALLHANDS_RESUME).filter(|value| !value.is_empty()) {
        None => Ok(None),
        Some(value) if value == "any-build" => Ok(Some(true)),
        Some(value) if value == "this-build" => Ok(Some(false)),
        Some(_) => Err(RunFailure::InvalidOption(
            "the variable ALLHANDS_RESUME must be `any-build`, to use the results of other builds \
             of this program, or `this-build`",
        )),
    }
}

/// Whether calls with these settings look for the results of other code. A task cannot, since it
/// cannot list the cache.
pub(super) fn is_wanted(settings: &CacheSettings) -> bool {
    settings.code.is_some() && is_any_build_wanted()
}

pub(super) fn is_any_build_wanted() -> bool {
    static IS_WANTED: LazyLock<bool> =
        LazyLock::new(|| matches!(resume_setting(), Ok(Some(true))) && !task::is_running());
    *IS_WANTED
}

/// Whether a listed version is one of releases up to 0.1.5, which knew neither what code a function
/// can run nor what it reads.
fn is_released(version: &str) -> bool {
    !version.contains('@') && !version.starts_with(PROMISED_PREFIX)
}

impl Call {
    /// Lets the result of a library's function belong to the build. An initializer may be code of
    /// the binary, and may leave anything in the library's statics.
    pub(crate) fn tie_to_build(&mut self) {
        let Some(key) = self.arguments.cache_key() else { return };
        let is_of_library =
            |settings: &&CacheSettings| matches!(settings.code, Some(Code::Library));
        let Some(settings) = self.cache_settings().filter(is_of_library) else { return };
        // The library's id has been computed from the build, so that is known.
        let Some(build) = process::this_build() else { return };

        let build = code::short(&build.program.0);
        let mut settings = settings.clone();
        settings.code = Some(Code::Build);
        settings.caching.version += &format!("/{build:032x}");

        self.overrides_mut().cache_settings = Some(Arc::new(settings));
        self.set_key_digest(key::extend_key(key, &build.to_le_bytes()));
    }

    /// Whether the call must pass through [`adopt_results`].
    pub(crate) fn may_adopt(&self) -> bool {
        self.rare_fields.as_ref().is_some_and(|rare| rare.key_parts.is_some())
    }

    /// At the function's first call on `cluster`, says if its stored results are passed over.
    ///
    /// # Errors
    /// `ALLHANDS_RESUME` is invalid.
    pub(crate) fn tell_of_other_code(&self, cluster: &Cluster) -> Result<(), RunFailure> {
        match self.cache_settings().filter(|settings| settings.code.is_some()) {
            Some(settings) => other_versions(settings, cluster).map(drop),
            None => Ok(()),
        }
    }

    /// The key that this call has had in the listed `version` of its function.
    fn key_in_version(&self, version: &str) -> Option<CacheKey> {
        let parts = self.rare_fields.as_ref()?.key_parts.as_ref()?;
        let (version, build) = match version.split_once('/') {
            Some((of_library, build)) => (of_library, u128::from_str_radix(build, 16).ok()),
            None => (version, None),
        };

        let settings = self.cache_settings()?.in_version(version);
        let key = key::of_call(self.entry, &settings, &parts.canonical_arguments, &self.arguments);
        let key = match parts.inputs {
            Some(inputs) if is_released(version) => inputs.mix_into_released(key),
            Some(inputs) => inputs.mix_into(key),
            None => key,
        };
        Some(build.map_or(key, |build| key::extend_key(key, &build.to_le_bytes())))
    }
}

/// Gives each of `calls` that has no result the key of the newest one that other code has computed.
///
/// # Errors
/// The cache does not answer. Computing everything again is not what the user has asked for.
pub(crate) fn adopt_results(calls: &mut [Call], cluster: &Cluster) -> Result<(), RunFailure> {
    // All keys go into one request. Each call's own key comes first.
    let mut candidates: Vec<(usize, CacheKey)> = Vec::new();
    for (at, call) in calls.iter().enumerate() {
        let may_read = call.may_adopt() && call.cache_read_settings().is_some();
        let Some(settings) = call.cache_settings().filter(|_| may_read) else { continue };

        let versions = other_versions(settings, cluster)?;
        let others: Vec<_> = versions.iter().filter_map(|one| call.key_in_version(one)).collect();
        let own = call.arguments.cache_key().filter(|_| !others.is_empty());
        candidates.extend(own.into_iter().chain(others).map(|key| (at, key)));
    }

    // The order of a candidate is whether it is of other code, and then its age.
    let mut best: SortedMap<usize, (bool, u64, CacheKey)> = SortedMap::new();
    for some in candidates.chunks(KEYS_PER_REQUEST_MAX) {
        let keys = some.iter().map(|(_, key)| *key).collect();
        let found = find_cached_results(keys, Some(cluster)).map_err(RunFailure::Cluster)?;

        for (&(at, key), result) in some.iter().zip(found) {
            // An expired result would be computed again, and stored under the other code's key.
            let max_age_ms = calls[at].caching().and_then(|caching| caching.max_age_ms);
            let Some(age_ms) = result.map(|result| result.age_ms) else { continue };
            if max_age_ms.is_none_or(|max_age_ms| age_ms <= max_age_ms) {
                let candidate = (calls[at].arguments.cache_key() != Some(key), age_ms, key);
                let best = best.entry(at).or_insert(candidate);
                *best = candidate.min(*best);
            }
        }
    }

    for (at, (_, _, key)) in best {
        calls[at].set_key_digest(key);
    }
    Ok(())
}

/// The versions of a function that other code has stored results for. The cache is asked once,
/// before this program has added any.
fn other_versions(
    settings: &CacheSettings,
    cluster: &Cluster,
) -> Result<Arc<[String]>, RunFailure> {
    type Known = SortedMap<(ClusterId, CacheKey), Arc<[String]>>;
    static KNOWN: Mutex<Known> = Mutex::new(SortedMap::new());

    let id = (cluster.link().id(), settings.identity());
    if let Some(versions) = KNOWN.lock().get(&id) {
        return Ok(Arc::clone(versions));
    }

    let setting = resume_setting()?;
    let listed = match setting {
        Some(true) => list(settings, cluster, LEADER_TIMEOUT).map_err(RunFailure::Cluster)?,
        Some(false) => Vec::new(),
        None => list(settings, cluster, NOTICE_TIMEOUT).unwrap_or_default(),
    };
    let is_own = |function: &CachedFunction| function.version == settings.caching.version;
    let others = listed.iter().filter(|function| !is_own(function));
    let versions: Arc<[String]> = others.map(|function| function.version.clone()).collect();

    // Code that has results of its own was told at an earlier start.
    let is_first = KNOWN.lock().insert(id, Arc::clone(&versions)).is_none();
    if is_first && setting.is_none() && !listed.iter().any(is_own) {
        tell_of_latest(settings, &listed);
    }
    Ok(versions)
}

/// The versions of a function that have results.
fn list(
    settings: &CacheSettings,
    cluster: &Cluster,
    timeout: Duration,
) -> crate::Result<Vec<CachedFunction>> {
    let response = cluster.link().query_cache(CacheRequest::Functions, timeout)?;
    let CacheResponse::Functions { mut functions, .. } = response else { return Ok(Vec::new()) };

    let own = &settings.caching;
    functions.retain(|listed| {
        listed.results > 0 && listed.function == own.function && listed.namespace == own.namespace
    });

    // With another number, the user has said that the results differ.
    if settings.code == Some(Code::Promised) {
        let number = own.version.trim_start_matches(PROMISED_PREFIX);
        functions.retain(|listed| listed.version.trim_start_matches(PROMISED_PREFIX) == number);
    }
    Ok(functions)
}

fn tell_of_latest(settings: &CacheSettings, listed: &[CachedFunction]) {
    // Calls with and without an initializer never share results, even if the code is the same.
    let has_initializer = |version: &str| version.contains('/');
    let is_comparable = |function: &&CachedFunction| {
        is_released(&function.version)
            || has_initializer(&function.version) == has_initializer(&settings.caching.version)
    };
    let latest = listed.iter().filter(is_comparable).max_by_key(|function| function.used_ms);
    let Some(latest) = latest else { return };

    let cause = match (is_released(&latest.version), settings.code) {
        (_, Some(Code::Promised)) => "it is not known what their calls have read",
        (true, _) => "it is not known which code has computed them",
        (false, Some(Code::Library)) => "its library has been compiled again",
        (false, Some(Code::Build) | None) => "the program has changed",
    };
    let results = match latest.results {
        1 => "1 stored result is".to_owned(),
        count => format!("{count} stored results are"),
    };

    // In an open namespace, the other build may be that of a teammate.
    let may_be_of_team = latest.version.contains('@') && !latest.namespace.is_empty();
    let for_teams = match may_be_of_team {
        true => ". A team shares only the results of a function with a `version`",
        false => "",
    };
    notice(format_args!(
        "{}: {results} not used, since {cause}. If that does not affect them, start the program \
         again with {ALLHANDS_RESUME}=any-build{for_teams}",
        latest.function
    ));
}
