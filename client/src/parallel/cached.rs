//! What a `Parallel` does for its cached calls: it adds its options to their keys, and computes stale results again.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use allhands_calls::inbox::{Arrived, Inbox};
use allhands_calls::outcomes::Outcomes;
use allhands_common::range::TaskRange;
use allhands_common::segment::{DONE, STORED};

use super::Options;
use super::run::Run;
use crate::error::{Finished, Reason, Result, RunError, TaskErrorKind};
use crate::execution::Untyped;
use crate::execution::stale::compute_again;
use crate::function::call::{Call, Given, ParallelOptions};
use crate::payload::{Codec, Decode};

/// The state of one run's cached calls.
#[derive(Debug)]
pub(super) struct CachedCalls {
    env: Vec<(String, String)>,
    files: Vec<PathBuf>,
    outputs: Vec<PathBuf>,
    initializer: Option<[u8; 32]>,
    /// The digest of the settings above. It is computed on first use, because the files may be large.
    given: Option<Option<Given>>,
    /// Whether any call was entered into `doubts`. Others pay for no lock.
    has_doubts: bool,
    doubts: Mutex<BTreeMap<usize, Doubt>>,
}

/// A call whose cached result may be of a type that has changed.
#[derive(Debug)]
enum Doubt {
    Unchecked(Box<Call>),
    /// It was stale, and the call was submitted again.
    Repeated(Result<Untyped>),
}

impl CachedCalls {
    pub(super) fn of(options: &Options) -> Self {
        let (env, files) = (options.env.clone(), options.files.clone());
        let initializer = options.initializer_digest().copied();
        Self {
            env,
            files,
            outputs: options.outputs.clone(),
            initializer,
            given: None,
            has_doubts: false,
            doubts: Mutex::default(),
        }
    }

    fn given(&mut self) -> Result<Option<Given>> {
        match self.given {
            Some(given) => Ok(given),
            None => Ok(*self.given.insert(Given::of(
                &self.env,
                &self.files,
                &self.outputs,
                self.initializer.as_ref(),
            )?)),
        }
    }

    /// The variable that the tasks need for the keys of their own cached calls, if any.
    pub(super) fn variable(&mut self) -> Result<Option<(String, String)>> {
        let given = if Given::is_needed_by_tasks() { self.given()? } else { None };
        Ok(given.as_ref().map(Given::variable))
    }

    /// Prepares the call with this `index`, which has a key.
    #[cold]
    pub(super) fn give(
        &mut self,
        call: &mut Call,
        index: usize,
        inbox: &Inbox,
    ) -> Result<(), Reason> {
        if call.codec() != Codec::Described {
            return Ok(());
        }
        if let Some(given) = self.given().map_err(Reason::Cluster)? {
            call.add_to_key(&given);
        }
        if call.may_be_stale() {
            self.doubt(call, index, inbox);
        }
        Ok(())
    }

    /// Has the result with this `index` checked against its type, and `call` repeated if it does not fit.
    pub(super) fn doubt(&mut self, call: &Call, index: usize, inbox: &Inbox) {
        self.has_doubts = true;
        // Only a result that has come here can be checked.
        inbox.leave_large_on_workers(false);
        self.doubts().insert(index, Doubt::Unchecked(Box::new(call.clone())));
    }

    #[inline]
    pub(super) const fn has_doubts(&self) -> bool {
        self.has_doubts
    }

    fn doubts(&self) -> MutexGuard<'_, BTreeMap<usize, Doubt>> {
        self.doubts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Run {
    /// Checks the cached results that have arrived for `range` of a part. Stale ones are computed again, all at once.
    pub(super) fn recheck(&self, part: u32, range: TaskRange, outcomes: &Outcomes) {
        if !self.cached.has_doubts {
            return;
        }
        let arrived = Arrived { part, range, outcomes: outcomes.clone(), arguments: Vec::new() };
        let (batch, mut doubts) = (&self.parts[part as usize], self.cached.doubts());
        let rows = batch.indices.rows(range.start..range.end);
        for (row, index) in rows.iter().flat_map(|run| run.rows()) {
            let Some(Doubt::Unchecked(call)) = doubts.get(&index) else { continue };
            let mut fits = true;
            if let Some((DONE | STORED, _)) = outcomes.value(row) {
                _ = self.read_arrived(&arrived, row, index, &mut |codec, bytes| {
                    fits = (call.entry.result.fits)(codec, bytes);
                    Ok(())
                });
            }
            if let Some(Doubt::Unchecked(mut call)) = doubts.remove(&index)
                && !fits
            {
                let mut call_options = batch.defaults.call_options.clone();
                call_options.fail_after = None;
                call_options.errors_count = None;
                let options = batch.defaults.options.clone();
                let number = Some(self.inbox.call_number());
                call.patch_mut().base =
                    Some(Arc::new(ParallelOptions::new(call_options, options, number)));
                doubts.insert(index, Doubt::Repeated(compute_again(*call, self.backend.cluster())));
            }
        }
    }

    /// Waits for the value of the call with this `index` and gives it to `decode`, if the call was repeated.
    #[cold]
    pub(super) fn read_repeated(
        &self,
        index: usize,
        decode: Decode<'_>,
    ) -> Option<Result<(), TaskErrorKind>> {
        let Doubt::Repeated(again) = self.cached.doubts().remove(&index)? else { return None };
        let not_sent = |error| RunError::new(Reason::Cluster(error), Finished::default());
        Some(match again {
            Ok(again) => again.wait_decode(decode).map_err(|error| error.kind().clone()),
            Err(error) => Err(TaskErrorKind::Call(Arc::new(not_sent(error)))),
        })
    }
}
