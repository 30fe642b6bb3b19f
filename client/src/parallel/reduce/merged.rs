//! Calls of a reduction that have `memo` or `defer`. The cluster merges only submitted calls, so each is submitted alone, and a
//! call that passes its result on takes its place.

use allhands_common::options::BatchOptions;
use std::sync::Arc;

use crate::cluster::Cluster;
use crate::error::{Error, Result};
use crate::function::Arg;
use crate::function::call::{Call, ParallelOptions, Source};
use crate::function::delayed::{self, Delayed};
use crate::parallel::Options;
use crate::parallel::run::Run;
use crate::payload::Decoder;

/// Submits a call, and returns the one that takes its place.
pub(super) type PassOn = fn(Call, Option<&Cluster>) -> Result<Call>;

/// The [`PassOn`] of calls that return `R`.
pub(super) fn pass_on<R: Arg>(call: Call, on: Option<&Cluster>) -> Result<Call> {
    let call = Delayed::<R> { call, decoder: Decoder::new() };
    let execution = match on {
        Some(cluster) => cluster.submit(call),
        None => call.submit(),
    };
    Ok(delayed::call(|result: R| result, (execution?,)).call)
}

pub(super) struct Merged {
    pass_on: PassOn,
    options: Options,
    of_batches: BatchOptions,
    /// The options of submitted calls, once there is one: it may take reading files.
    base: Option<Arc<ParallelOptions>>,
    /// Why a call could not be submitted. The source has ended there.
    pub(super) refused: Option<Error>,
}

impl Merged {
    /// The calls go to the cluster of `run`, and get its variables.
    pub(super) fn new(pass_on: PassOn, run: &Run, options: &Options) -> Self {
        let mut options = options.clone();
        options.cluster = run.backend.cluster().cloned();
        Self {
            pass_on,
            options,
            of_batches: run.defaults().options.clone(),
            base: None,
            refused: None,
        }
    }

    fn submit(&mut self, mut call: Call) -> Result<Call> {
        let Options { call_options, call: number, cluster, .. } = &self.options;
        if self.base.is_none() {
            let base =
                ParallelOptions::new(call_options.clone(), self.of_batches.clone(), number.clone());
            let given = self.options.given()?;
            self.base = Some(Arc::new(ParallelOptions { given, ..base }));
        }
        call.patch_mut().base.clone_from(&self.base);
        (self.pass_on)(call, cluster.as_ref())
    }
}

impl Source for (&mut Merged, &mut (dyn Source + '_)) {
    fn next(&mut self) -> Option<Call> {
        let (merged, source) = self;
        let call = merged.refused.is_none().then(|| source.next())??;
        let of_task = call.entry.task().is_some_and(|task| task.options.equal_calls.is_some());
        if !of_task && call.patch().is_none_or(|patch| patch.options.equal_calls.is_none()) {
            return Some(call);
        }
        merged.submit(call).map_err(|error| merged.refused = Some(error)).ok()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.1.size_hint()
    }
}
