//! Handles the cached calls of a `Parallel`: mixes the run's outputs, environment and initializer
//! into each cache key, and recomputes stale results.

use std::sync::Arc;

use allhands_calls::inbox::{ArrivedSegment, Inbox};
use allhands_calls::outcomes::Outcomes;
use allhands_common::range::TaskRange;
use allhands_common::segment::{DONE, STORED};
use allhands_common::sorted::SortedMap;
use allhands_portable::sync::{Mutex, MutexGuard};

use super::Options;
use super::run::Run;
use crate::backend::files::{Check, NamedPaths};
use crate::error::{PartialOutcomes, Result, RunError, RunFailure, TaskErrorKind};
use crate::execution::UntypedExecution;
use crate::execution::stale::recompute;
use crate::function::call::{Call, InputsDigest, ParallelOptions, inherits_initializer};
use crate::payload::{Codec, DecodeFn};

/// The state of one run's cached calls.
#[derive(Debug)]
pub(super) struct CachedCalls {
    env: Vec<(String, String)>,
    paths: NamedPaths,
    initializer_digest: Option<[u8; 32]>,
    /// The digest of the settings above, which is computed on first use.
    settings_digest: Option<Option<InputsDigest>>,
    /// Whether any call was added to `stale_checks`. Runs without such calls skip the lock.
    has_stale_checks: bool,
    stale_checks: Mutex<SortedMap<usize, StaleCheck>>,
}

/// A call whose cached result may have been stored for an older version of its result type.
#[derive(Debug)]
enum StaleCheck {
    Unchecked(Box<Call>),
    /// The result was stale, and the call was submitted again.
    Resubmitted(Result<UntypedExecution>),
}

impl CachedCalls {
    pub(super) fn new(options: &Options) -> Self {
        let env = options.env.clone();
        let initializer_digest = options.initializer_digest().copied();
        Self {
            env,
            paths: options.paths.clone(),
            initializer_digest,
            settings_digest: None,
            has_stale_checks: false,
            stale_checks: Mutex::default(),
        }
    }

    fn settings_digest(&mut self) -> Result<Option<InputsDigest>> {
        match self.settings_digest {
            Some(digest) => Ok(digest),
            None => Ok(*self.settings_digest.insert(InputsDigest::compute(
                &self.env,
                &self.paths,
                Check::Walk,
                self.initializer_digest.as_ref(),
            )?)),
        }
    }

    /// The settings digest for tasks, for the cache keys of the calls that they submit. `None` if
    /// tasks do not need it.
    pub(super) fn digest_for_tasks(&mut self) -> Result<Option<[u8; 32]>> {
        let digest =
            if InputsDigest::is_needed_by_tasks() { self.settings_digest()? } else { None };
        Ok(digest.and_then(InputsDigest::to_bytes))
    }

    /// Prepares a cached call for sending: adds the run's settings to its key, and schedules a
    /// check if its result may be stale.
    #[cold]
    pub(super) fn prepare_call(
        &mut self,
        call: &mut Call,
        index: usize,
        inbox: &Inbox,
    ) -> Result<(), RunFailure> {
        if call.codec() != Codec::Described {
            return Ok(());
        }
        if let Some(digest) = self.settings_digest().map_err(RunFailure::Cluster)? {
            call.add_to_cache_key(&digest);
        }
        if self.initializer_digest.is_some() || inherits_initializer() {
            call.tie_to_build();
        }
        if call.may_be_stale() {
            self.add_stale_check(call, index, inbox);
        }
        Ok(())
    }

    /// Schedules a check that the result with this `index` still decodes as its type. If it does
    /// not, `call` is submitted again.
    pub(super) fn add_stale_check(&mut self, call: &Call, index: usize, inbox: &Inbox) {
        self.has_stale_checks = true;
        // The check needs the result's bytes, so large results must not stay on the workers.
        inbox.set_defer_large_results(false);
        self.stale_checks().insert(index, StaleCheck::Unchecked(Box::new(call.clone())));
    }

    #[inline]
    pub(super) const fn has_stale_checks(&self) -> bool {
        self.has_stale_checks
    }

    fn stale_checks(&self) -> MutexGuard<'_, SortedMap<usize, StaleCheck>> {
        self.stale_checks.lock()
    }
}

impl Run {
    /// Checks the cached results that have arrived for `range` of one batch. Resubmits each stale
    /// call without waiting, so that they are recomputed in parallel.
    pub(super) fn recompute_stale(&self, part: u32, range: TaskRange, outcomes: &Outcomes) {
        if !self.cached_calls.has_stale_checks {
            return;
        }
        let arrived =
            ArrivedSegment { part, range, outcomes: outcomes.clone(), arguments: Vec::new() };
        let batch = &self.parts[part as usize];
        let mut stale_checks = self.cached_calls.stale_checks();
        let rows = batch.call_indices.spans_in(range.start..range.end);
        for (row, index) in rows.iter().flat_map(|run| run.indexed_rows()) {
            let Some(StaleCheck::Unchecked(call)) = stale_checks.get(&index) else { continue };
            let mut fits = true;
            if let Some((DONE | STORED, _)) = outcomes.tag_and_value(row) {
                _ = self.read_segment_value(&arrived, row, index, &mut |codec, bytes| {
                    fits = (call.entry.result_type.accepts_value)(codec, bytes);
                    Ok(())
                });
            }
            if let Some(StaleCheck::Unchecked(mut call)) = stale_checks.remove(&index)
                && !fits
            {
                let mut call_options = batch.defaults.call_options.clone();
                call_options.fail_after = None;
                call_options.errors_count = None;
                let options = batch.defaults.batch_options.clone();
                let number = Some(self.inbox.call_number());
                call.overrides_mut().parallel_options =
                    Some(Arc::new(ParallelOptions::new(call_options, options, number)));
                stale_checks.insert(
                    index,
                    StaleCheck::Resubmitted(recompute(*call, self.backend.cluster())),
                );
            }
        }
    }

    /// If the call with this `index` was resubmitted, waits for its new value and passes the value
    /// to `decode`. Otherwise returns `None`.
    #[cold]
    pub(super) fn read_resubmitted(
        &self,
        index: usize,
        decode: DecodeFn<'_>,
    ) -> Option<Result<(), TaskErrorKind>> {
        let StaleCheck::Resubmitted(again) = self.cached_calls.stale_checks().remove(&index)?
        else {
            return None;
        };
        let not_sent =
            |error| RunError::new(RunFailure::Cluster(error), PartialOutcomes::default());
        Some(match again {
            Ok(again) => again.wait_and_decode(decode).map_err(|error| error.kind().clone()),
            Err(error) => Err(TaskErrorKind::Call(Arc::new(not_sent(error)))),
        })
    }
}
