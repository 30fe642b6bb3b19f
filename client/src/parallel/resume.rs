//! Cache keys for named runs, which a restarted program can resume. Each call gets a key that is
//! unique to that call and that run.
//!
//! ```text
//! call = the cache's key of the arguments, with the run's name, its variables, directory,
//!        outputs and context, and the build of the program
//! key  = blake3-derive-key("allhands 2026 call of a run",
//!            call | how many equal calls came before, u32 LE)
//! ```
//! The result cache does the rest: it holds the finished results, and makes a call wait if a call
//! with the same key is still running.

use std::ptr;
use std::sync::Arc;

use allhands_common::caching::CacheKey;
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_portable::sync::{Mutex, MutexGuard};

use super::Options;
use super::previous_results::{PreviousResults, strip_location};
use crate::backend::files::RunFiles;
use crate::backend::process;
use crate::cluster::Cluster;
use crate::cluster::DefaultCluster;
use crate::error::RunFailure;
use crate::function::call::{Call, resume_setting};
use crate::function::entry::Entry;
use crate::function::registry::CacheSettings;

/// The first 16 bytes of a call's key, and the number of equal calls that this process made before
/// it.
type Occurrence = ([u8; 16], u32);

/// The calls that this process has made in named runs. A repeated call gets a new key, even in
/// another `Parallel`, because the function may be non-deterministic.
static OCCURRENCES: Mutex<SortedSet<Occurrence>> = Mutex::new(SortedSet::new());

fn lock_occurrences() -> MutexGuard<'static, SortedSet<Occurrence>> {
    OCCURRENCES.lock()
}

/// Returns a suffix for the version: nothing for the first function of a name in a run, `#2` for
/// the second, and so on. The closures in a function share one name, and their line numbers change,
/// so another build tells them apart by the order of their first calls.
fn rank_suffix(run: &str, function: &str, offset: u64) -> String {
    static OFFSETS_BY_NAME: Mutex<SortedMap<(String, String), Vec<u64>>> =
        Mutex::new(SortedMap::new());
    let mut used = OFFSETS_BY_NAME.lock();
    let used = used.entry((run.to_owned(), strip_location(function).to_owned())).or_default();
    if !used.contains(&offset) {
        used.push(offset);
    }
    match used.iter().take_while(|other| **other != offset).count() {
        0 => String::new(),
        before => format!("#{}", before + 1),
    }
}

/// The cache key of a call that was preceded by `number` equal calls.
pub(super) fn occurrence_key(call: CacheKey, number: u32) -> CacheKey {
    let mut hasher = blake3::Hasher::new_derive_key("allhands 2026 call of a run");
    CacheKey(hasher.update(&call.0).update(&number.to_le_bytes()).finalize().into())
}

/// A digest of what all calls of a run are given. Releases up to 0.1.5 included the named `files`.
fn shared_inputs_digest(options: &Options, context: &[u8], files: Option<[u8; 16]>) -> String {
    // The working directory determines what relative paths in the arguments mean.
    let mut shared = blake3::Hasher::new();
    let directory = std::env::current_dir().ok();
    shared.update(format!("{:?}", (&options.env, directory)).as_bytes()).update(context);

    if let Some(digest) = options.initializer_digest() {
        shared.update(digest);
    }
    if let Some(digest) = &files {
        shared.update(digest);
    }
    let outputs = options.paths.writable();
    if !outputs.is_empty() {
        shared.update(format!("{outputs:?}").as_bytes());
    }

    // Python's own keys have the variables that the program has set.
    if !process::is_interpreter() {
        for variable in &SortedSet::from_iter(process::assigned_variables()) {
            shared.update(format!("{variable:?}").as_bytes());
        }
    }
    shared.finalize().to_string()
}

/// Assigns cache keys to the calls of one named run.
#[derive(Debug)]
pub(super) struct NamedRunKeys {
    name: String,
    retention_ms: u64,
    /// A digest of the inputs that all calls have in common, such as environment variables.
    shared_inputs_digest: String,
    /// The function, label and cache settings of the previous call. The next call usually reuses
    /// the settings.
    last_settings: Option<(&'static Entry, Option<String>, Arc<CacheSettings>)>,
    occurrences: Vec<Occurrence>,
    pub(super) files: Arc<RunFiles>,
    pub(super) previous_results: PreviousResults,
}

impl NamedRunKeys {
    /// Returns `None` unless `options` make the run resumable. `context` is the batch context
    /// in canonical form.
    pub(super) fn new(options: &Options, context: &[u8]) -> crate::Result<Option<Self>> {
        let Some(name) = options.run_name().map(str::to_owned) else { return Ok(None) };
        let files = match &options.run_files {
            Some(files) => Arc::clone(files),
            None => {
                let is_remote = match &options.cluster {
                    Some(cluster) => !cluster.is_embedded(),
                    None => DefaultCluster::current().is_remote(),
                };
                Arc::new(RunFiles::begin(&name, options.paths.clone(), None, is_remote)?)
            }
        };
        options.paths.allow_stored_outputs();

        // Other builds may be of a release whose keys have the named files.
        let shared_inputs_digest = shared_inputs_digest(options, context, None);
        let mut digests_of_other_builds = vec![shared_inputs_digest.clone()];
        let any_build = options.resume_any_build.or_else(|| resume_setting().ok()?);
        if any_build == Some(true) && options.paths.has_inputs() {
            let files = files.released_digest()?;
            digests_of_other_builds.push(self::shared_inputs_digest(options, context, files));
        }

        Ok(Some(Self {
            previous_results: PreviousResults::new(&name, options, digests_of_other_builds),
            name,
            retention_ms: options.retention_ms,
            shared_inputs_digest,
            last_settings: None,
            occurrences: Vec::new(),
            files,
        }))
    }

    /// How many equal calls preceded the call that most recently got a key.
    pub(super) fn last_occurrence(&self) -> u32 {
        self.occurrences.last().map_or(0, |(_, number)| *number)
    }

    /// Tells the user how many results were reused.
    pub(super) fn report_reuse(&mut self, cluster: Option<&Cluster>) {
        if let Some(cluster) = cluster {
            self.previous_results.update_reuse_count(cluster);
        }
        self.previous_results.report_reuse(self.occurrences.len());
    }

    /// Gives `call` a cache key for this run, unless the call is already cached.
    #[cold]
    pub(super) fn assign_key(
        &mut self,
        call: &mut Call,
        label: &Option<String>,
        index: usize,
    ) -> Result<(), RunFailure> {
        if call.caching().is_some() {
            return Ok(());
        }
        let entry = call.entry;
        let cached = match &self.last_settings {
            Some((of, shown, cached)) if ptr::eq(*of, entry) && shown == label => {
                Arc::clone(cached)
            }
            _ => {
                let function = label.clone().unwrap_or_else(|| entry.label());
                let name = entry.name().map_err(|source| RunFailure::Function { index, source })?;
                let (version, rank) = match call.arguments.cache_key() {
                    // A call from Python already has a digest that covers its function, so it needs
                    // no version.
                    Some(_) => Default::default(),
                    None => {
                        let build = process::own_build_id().ok_or(RunFailure::InvalidOption(
                            "cannot resume the run: /proc/self/exe is unreadable, so a changed \
                             program would not be noticed; mount /proc, or leave out `resume`",
                        ))?;
                        let rank = rank_suffix(&self.name, &function, name.offset);
                        (format!("{build}+{:x}", name.offset), rank)
                    }
                };
                let mut cached = CacheSettings::for_named_run(
                    &self.name,
                    self.retention_ms,
                    function,
                    version,
                    &self.shared_inputs_digest,
                );
                cached.caching.version.push_str(&rank);
                let cached = Arc::new(cached);
                Arc::clone(&self.last_settings.insert((entry, label.clone(), cached)).2)
            }
        };
        let keyed = call.derive_cache_key(cached, &mut |call| self.next_occurrence_key(call));
        keyed.map_err(|source| RunFailure::Argument { index, source })
    }

    fn next_occurrence_key(&mut self, call: CacheKey) -> CacheKey {
        let half = std::array::from_fn(|at| call.0[at]);
        let mut taken = lock_occurrences();
        let before = taken.range((half, 0)..=(half, u32::MAX)).next_back();
        let number = before.map_or(0, |(_, last)| last + 1);
        taken.insert((half, number));
        drop(taken);
        self.occurrences.push((half, number));
        occurrence_key(call, number)
    }

    /// Releases the keys of a failed run, so that this process can resume it.
    pub(super) fn release(&self) {
        self.files.fail();
        let mut taken = lock_occurrences();
        for turn in &self.occurrences {
            taken.remove(turn);
        }
    }
}
