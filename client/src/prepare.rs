//! Prepares a [`Call`] for sending: checks its limits, makes its arrays available to the cluster,
//! and stores its large arguments as blobs.

mod offload;

pub(crate) use offload::Offloader;

use std::sync::Arc;

use allhands_calls::arrays::handles;
use allhands_calls::caller::Caller;
use allhands_calls::keep_alive::{KeepAlive, KeepAlives};
use allhands_calls::needs::ChunkNeeds;
use allhands_calls::writer::{
    ARRAY_REF_BYTES, CALL_BYTES_MAX, DEPENDENCY_BYTES, STORED_WEIGHT_DIVISOR,
};
use allhands_common::id::ClusterId;
use allhands_common::limit::DEPENDENCIES_MAX;

use self::offload::OffloadedArguments;
use crate::backend::task;
use crate::cluster::Cluster;
use crate::error::{Error, ErrorKind, RunFailure};
use crate::function::call::Call;

/// Returns the object that calls are sent through: the session with `cluster` or, given `None`, the
/// worker that runs this thread's task.
pub(crate) fn caller_of(cluster: Option<&Cluster>) -> Arc<dyn Caller> {
    cluster.map_or_else(task::caller, |cluster| cluster.link().caller())
}

/// A call that can be sent.
#[derive(Debug)]
pub(crate) struct PreparedCall<'a> {
    offloaded: OffloadedArguments<'a>,
    /// The encoded size of the call's arguments and of its dependencies on other executions.
    pub(crate) encoded_bytes: usize,
    /// The blob chunks that the task needs on its worker. `None` on an embedded cluster, which has
    /// all data already.
    pub(crate) chunk_needs: Option<ChunkNeeds>,
    /// The call's arrays and stored arguments, which must live until the task has ended.
    pub(crate) keep_alives: Vec<KeepAlive>,
}

impl<'a> PreparedCall<'a> {
    /// Prepares `call` for `cluster` or, with `None`, for the worker of this thread's task.
    ///
    /// The cluster already has the arrays in `provided`. `index` is the call's position in a
    /// `Parallel`.
    pub(crate) fn new(
        call: &'a Call,
        cluster: Option<&Cluster>,
        offloader: &mut Offloader,
        provided: &KeepAlives,
        index: Option<usize>,
    ) -> Result<Self, RunFailure> {
        check_dependencies(call, cluster).map_err(RunFailure::Cluster)?;
        if let Some(cluster) = cluster {
            let passed_on = call.dependencies().iter().map(|it| it.promise.awaited().task);
            passed_on.for_each(|task| cluster.link().note_passed_on(task));
        }

        let offloaded = match cluster {
            Some(cluster) => {
                store_call_data(call, cluster, offloader, provided).map_err(RunFailure::Cluster)?
            }
            None => OffloadedArguments::unchanged(&call.arguments),
        };
        let mappings = call.arrays().iter().map(|named| &named.mapping);
        let strings: usize = offloaded.row_strings.iter().map(|string| string.len()).sum();
        let encoded_bytes = strings + call.dependencies().len() * DEPENDENCY_BYTES;
        // A call from a task also lists its arrays in the message, which counts towards the limit.
        let listed = cluster
            .map_or_else(|| handles::blob_refs(mappings.clone()).len() * ARRAY_REF_BYTES, |_| 0);
        if encoded_bytes + listed > CALL_BYTES_MAX {
            let label = call.entry.label();
            let what = match (index, cluster) {
                (Some(index), _) => format!("the arguments of task {index}, {label}"),
                (None, Some(_)) => format!("the arguments of a call of {label}"),
                (None, None) => format!("the arguments of a call of {label} from a task"),
            };
            return Err(RunFailure::TooLarge {
                what,
                bytes: encoded_bytes + listed,
                limit: CALL_BYTES_MAX,
            });
        }
        // A task cannot know whether its cluster is embedded.
        let is_remote = cluster.is_none_or(|cluster| !cluster.is_embedded());
        let chunk_needs =
            is_remote.then(|| ChunkNeeds::from_arguments(call.arrays(), offloaded.blob_refs()));
        let arrays = mappings.map(|mapping| Arc::clone(mapping) as KeepAlive);
        let keep_alives = arrays.chain(offloaded.keep_alives.iter().cloned()).collect();
        Ok(Self { offloaded, encoded_bytes, chunk_needs, keep_alives })
    }

    /// The call's row in a segment: one byte string for each argument, then the cache key if there
    /// is one.
    pub(crate) fn row_strings(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.offloaded.row_strings.iter().map(|string| &**string)
    }

    /// A bit mask of the arguments that are placeholders for a blob or for executions.
    pub(crate) const fn stand_in_mask(&self) -> u8 {
        self.offloaded.stand_in_mask
    }

    /// The share of the newly stored arguments that counts towards the bytes in flight.
    pub(crate) const fn weighted_stored_bytes(&self) -> usize {
        self.offloaded.stored_bytes / STORED_WEIGHT_DIVISOR
    }
}

/// Checks that `call` does not depend on too many executions, and that they belong to this cluster.
fn check_dependencies(call: &Call, cluster: Option<&Cluster>) -> Result<(), Error> {
    if call.dependencies().len() > DEPENDENCIES_MAX {
        let function = call.entry.label();
        let named = call.dependencies().len();
        return Err(Error::new(ErrorKind::TooManyDependencies {
            function,
            named,
            limit: DEPENDENCIES_MAX,
        }));
    }
    let Some(ours) = cluster.map(|cluster| cluster.link().id()) else { return Ok(()) };
    for named in call.dependencies() {
        let theirs = named.promise.cluster();
        if theirs != ours && theirs != ClusterId::default() {
            let execution = named.promise.awaited().task;
            let cluster = theirs;
            return Err(Error::new(ErrorKind::OtherExecution { execution, cluster }));
        }
    }
    Ok(())
}

/// Gives `cluster` the arrays and the large arguments of `call`.
fn store_call_data<'a>(
    call: &'a Call,
    cluster: &Cluster,
    offloader: &mut Offloader,
    provided: &KeepAlives,
) -> Result<OffloadedArguments<'a>, Error> {
    let mut new = call.arrays().iter().filter(|named| !provided.last_call_uses(&named.mapping));
    new.try_for_each(|named| cluster.link().share_array(&named.mapping))?;
    let offloaded = offloader.offload(cluster.link(), &call.arguments, call.entry)?;
    let large: Vec<_> = offloaded.blob_refs().collect();
    cluster.link().persist_blobs(call.arrays(), (&large, &offloaded.keep_alives))?;
    Ok(offloaded)
}

#[cfg(test)]
mod tests {
    use allhands_common::id::{BatchId, TaskId};

    use super::*;
    use crate::error::{PartialOutcomes, RunError};
    use crate::execution::tests::unknown;
    use crate::{Execution, delayed};

    fn refusal(call: &Call, index: Option<usize>) -> String {
        let prepared =
            PreparedCall::new(call, None, &mut Offloader::new(None), &KeepAlives::default(), index);
        RunError::new(prepared.unwrap_err(), PartialOutcomes::default()).to_string()
    }

    #[test]
    fn call_with_oversized_arguments_or_too_many_dependencies_is_refused() {
        let large = delayed(|text: String| text.len())("x".repeat(CALL_BYTES_MAX));
        let tasks =
            (0..=DEPENDENCIES_MAX as u32).map(|index| TaskId { batch: BatchId([7; 16]), index });
        let many = delayed(|all: Vec<Execution<u8>>| all.len())(tasks.map(unknown).collect());
        for index in [None, Some(3)] {
            let message = refusal(&large.call, index);
            assert!(message.contains(&format!("the limit is {CALL_BYTES_MAX}")), "{message}");
            let message = refusal(&many.call, index);
            assert!(
                message.contains(&format!(
                    "executions (other tasks), but the limit is {DEPENDENCIES_MAX}"
                )),
                "{message}"
            );
        }
    }
}
