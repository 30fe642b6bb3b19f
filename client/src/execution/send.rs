//! Submits a single encoded call, through the session or, in a task, through the worker.

use std::any::Any;
use std::ptr;
use std::sync::{Arc, OnceLock};

use allhands_calls::keep_alive::KeepAlives;
use allhands_calls::promise::Promise;
use allhands_calls::submission::{BatchingKey, Submission};
use allhands_common::segment::argument_tag;
use bytes::Bytes;

use crate::backend::process::Circumstances;
use crate::cluster::Cluster;
use crate::error::{
    Error, ErrorKind, PartialOutcomes, Result, RunError, RunFailure, batch_end_error,
};
use crate::function::call::{Call, CallOverrides};
use crate::function::entry::Entry;
use crate::function::refusals;
use crate::function::registry::code::program_surroundings;
use crate::prepare::{Offloader, PreparedCall, caller_of};

/// An argument above this size is stored as a blob instead of being sent inline. `Parallel` has the
/// same default.
const OFFLOADED_BYTES_MIN: usize = 1 << 20;

/// Submitted calls share a batch if they have the same function, options, environment variables and
/// working directory.
#[derive(Debug, Clone)]
struct BatchKey {
    entry: &'static Entry,
    overrides: Option<CallOverrides>,
    circumstances: Circumstances,
}

impl BatchingKey for BatchKey {
    fn can_share_batch(&self, other: &dyn BatchingKey) -> bool {
        let other: &dyn Any = other;
        other.downcast_ref::<Self>().is_some_and(|other| {
            ptr::eq(self.entry, other.entry)
                && self.overrides == other.overrides
                && self.circumstances == other.circumstances
        })
    }

    fn group(&self) -> Option<&str> {
        let requested = self.overrides.as_ref().and_then(|patch| patch.options.group.as_deref());
        let of_parallel =
            || self.overrides.as_ref()?.parallel_options.as_ref()?.call_options.group.as_deref();
        requested.or_else(|| self.entry.task()?.options.group.as_deref()).or_else(of_parallel)
    }

    fn call_number(&self) -> Option<&OnceLock<u32>> {
        self.overrides.as_ref()?.call_number()
    }

    fn context(&self) -> Option<&Bytes> {
        Some(&self.overrides.as_ref()?.context.as_ref()?.0)
    }

    fn to_box(&self) -> Box<dyn BatchingKey> {
        Box::new(self.clone())
    }
}

pub(super) fn into_error(reason: RunFailure) -> Error {
    match reason {
        RunFailure::Cluster(error) => error,
        reason => RunError::new(reason, PartialOutcomes::default()).into(),
    }
}

/// Sends `call` to `cluster` or, with `None`, to the worker of this thread's task.
pub(super) fn send(call: &Call, cluster: Option<&Cluster>) -> Result<Arc<Promise>> {
    cluster.map_or(Ok(()), |cluster| cluster.link().check_may_submit())?;
    call.check_options().map_err(|wrong| into_error(RunFailure::InvalidOption(wrong)))?;
    let name = call
        .function_name()
        .map_err(|source| into_error(RunFailure::Function { index: 0, source }))?;

    let base = call.overrides().and_then(|patch| patch.parallel_options.as_deref());
    let initializer = base.and_then(|base| base.batch_options.surroundings.initializer.as_ref());
    refusals::check_before_call(call.entry, initializer.map(|it| it.function))
        .map_err(|text| into_error(RunFailure::Refused(text)))?;

    let offloader = &mut Offloader::new(Some(OFFLOADED_BYTES_MIN));
    let mut prepared = PreparedCall::new(call, cluster, offloader, &KeepAlives::default(), None)
        .map_err(into_error)?;
    let chunk_needs = prepared.chunk_needs.take().filter(|_| !prepared.keep_alives.is_empty());
    let submission = Submission {
        batching_key: &BatchKey {
            entry: call.entry,
            overrides: call.overrides().cloned(),
            circumstances: Circumstances::now(),
        },
        function: Some(call.entry),
        codec: call.codec().byte(),
        tag: argument_tag(0, prepared.stand_in_mask()),
        chunk_needs,
        keep_alives: std::mem::take(&mut prepared.keep_alives),
        encoded_arguments: &prepared.row_strings().collect::<Vec<_>>(),
        dependencies: call.dependencies(),
        arrays: call.arrays(),
        stored_bytes: prepared.weighted_stored_bytes(),
    };
    let remote = cluster.filter(|cluster| !cluster.is_embedded());
    let mut trees =
        base.map(|base| base.batch_options.surroundings.trees.clone()).unwrap_or_default();
    remote.map_or(Ok(()), |remote| remote.link().prepare_trees(&mut trees))?;
    let spec = || {
        let mut spec = call.batch_spec(name, program_surroundings(remote.is_some()));
        spec.options.surroundings.trees.clone_from(&trees);
        spec
    };
    let taken = caller_of(cluster).submit(submission, &spec);
    taken.map_err(|end| batch_end_error(&end).unwrap_or_else(|| Error::new(ErrorKind::Closed)))
}
