//! Calls of a reduction that have `memo` or `defer`. The cluster merges equal calls only if they
//! are submitted singly. So each is submitted alone, and replaced in the reduction by a call that
//! forwards its result.

use allhands_common::options::BatchOptions;
use std::sync::Arc;

use crate::cluster::Cluster;
use crate::error::{Error, Result};
use crate::function::Arg;
use crate::function::call::{Call, CallSource, ParallelOptions};
use crate::function::delayed::{self, Delayed};
use crate::parallel::Options;
use crate::parallel::run::Run;
use crate::payload::Decoder;

/// Submits a call on its own, and returns a replacement call that only forwards the result.
pub(super) type ForwardFn = fn(Call, Option<&Cluster>) -> Result<Call>;

/// Submits a call that returns `R`, and returns a replacement call that only forwards the result.
pub(super) fn submit_and_forward<R: Arg>(call: Call, on: Option<&Cluster>) -> Result<Call> {
    let call = Delayed::<R> { call, decoder: Decoder::new() };
    let execution = match on {
        Some(cluster) => cluster.submit(call),
        None => call.submit(),
    };
    Ok(delayed::call(|result: R| result, (execution?,)).call)
}

pub(super) struct MergeableCalls {
    forward: ForwardFn,
    options: Options,
    batch_options: BatchOptions,
    /// The options of submitted calls. They are built on first use, because that may read files.
    base_options: Option<Arc<ParallelOptions>>,
    /// Why a call could not be submitted. No further calls are read after that error.
    pub(super) submit_error: Option<Error>,
}

impl MergeableCalls {
    /// The calls will be submitted to the cluster of `run`, with the same environment variables.
    pub(super) fn new(forward: ForwardFn, run: &Run, options: &Options) -> Self {
        let mut options = options.clone();
        options.cluster = run.backend.cluster().cloned();
        Self {
            forward,
            options,
            batch_options: run.defaults().batch_options.clone(),
            base_options: None,
            submit_error: None,
        }
    }

    fn submit(&mut self, mut call: Call) -> Result<Call> {
        let Options { call_options, call_number: number, cluster, .. } = &self.options;
        if self.base_options.is_none() {
            let base = ParallelOptions::new(
                call_options.clone(),
                self.batch_options.clone(),
                number.clone(),
            );
            let inputs_digest = self.options.settings_digest()?;
            self.base_options = Some(Arc::new(ParallelOptions { inputs_digest, ..base }));
        }
        call.overrides_mut().parallel_options.clone_from(&self.base_options);
        (self.forward)(call, cluster.as_ref())
    }
}

impl CallSource for (&mut MergeableCalls, &mut (dyn CallSource + '_)) {
    fn next(&mut self) -> Option<Call> {
        let (merged, source) = self;
        let call = merged.submit_error.is_none().then(|| source.next())??;
        let of_task = call.entry.task().is_some_and(|task| task.options.equal_calls.is_some());
        if !of_task && call.overrides().is_none_or(|patch| patch.options.equal_calls.is_none()) {
            return Some(call);
        }
        merged.submit(call).map_err(|error| merged.submit_error = Some(error)).ok()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.1.size_hint()
    }
}
