//! References between tasks: dependencies, requests for outcomes, and their responses.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::blob::BlobRef;
use crate::bulk::Bulk;
use crate::function::FunctionName;
use crate::id::{BatchId, TaskId};

/// A reference from one task to another. The outcome of `target` is kept until the referring task
/// has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Dependency {
    /// The referring task's index in its batch.
    pub dependent_index: u32,
    pub target: TaskId,
    pub kind: DependencyKind,
}

impl Dependency {
    /// An upper bound on the size of an encoded dependency.
    pub const ENCODED_BYTES_MAX: usize = 5 + Awaited::ENCODED_BYTES_MAX;
}

/// The kind of a [`Dependency`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum DependencyKind {
    /// The task takes the target's result as an argument, and starts once the result exists. If the
    /// target fails, the task does not run and ends as
    /// [`Cause::DependencyFailed`](crate::failure::Cause::DependencyFailed).
    Value,
    /// Like `Value`, but an `Err` returned by the function counts as a value.
    ValueOrErr,
    /// The task starts after the target has ended, successfully or not.
    Completion,
    /// The task starts without waiting, and may ask for the outcome while it runs.
    Handle,
}

impl DependencyKind {
    /// Whether the dependent task must wait for the target before starting.
    pub const fn delays_start(self) -> bool {
        match self {
            Self::Value | Self::ValueOrErr | Self::Completion => true,
            Self::Handle => false,
        }
    }

    /// Whether the target's outcome must be sent to the worker with the dependent task.
    pub const fn takes_value(self) -> bool {
        match self {
            Self::Value | Self::ValueOrErr => true,
            Self::Completion | Self::Handle => false,
        }
    }
}

/// What a rerun task must know about its earlier tries. A call that the task repeats normally
/// reuses the earlier try's batch. These fields say when a new batch is needed instead.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlierTries {
    /// The task's index in its batch.
    pub index: u32,
    /// The round of a recurring task. It is 0 in the first round, and differs in each later one.
    pub round: u32,
    /// The batches that earlier tries submitted and that failed, sorted by id. Repeating such a
    /// call creates a new batch.
    pub failed_calls: Vec<BatchId>,
}

/// A request for an outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Awaited {
    pub task: TaskId,
    /// If the task forwards to another task's outcome, whether to follow that chain to its end.
    pub follow: bool,
}

impl Awaited {
    /// An upper bound on the size of an encoded request.
    pub const ENCODED_BYTES_MAX: usize = 16 + 5 + 1;

    /// Requests a batch's outcome segment by its zero-based `number`. A segment holds the outcomes
    /// of tasks that ended together. A parent task uses this to read a batch's outcomes in order of
    /// completion, with one request per segment.
    pub const fn segment(batch: BatchId, number: u32) -> Self {
        Self { task: TaskId { batch, index: SEGMENT_IDS_START + number }, follow: false }
    }
}

/// Task indices are below this value. Indices from here on denote outcome segments
/// ([`Awaited::segment`]).
pub const SEGMENT_IDS_START: u32 = 1 << 31;

/// The response to an [`Awaited`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct OutcomeReply {
    pub awaited: Awaited,
    /// The batch index of the first task in `outcome`. If the requested segment will never exist,
    /// the index is past the last task, and `outcome` holds the error for all tasks without an
    /// outcome.
    pub first_task_index: u32,
    /// One task's outcome, or a whole outcome segment. For an unknown or forgotten task, it holds
    /// an error that says so.
    pub outcome: Bulk,
}

/// A placeholder for an argument's bytes in a segment. The tag says which arguments are
/// placeholders ([`crate::segment::argument_tag`]).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StandIn {
    /// The argument is in a blob.
    Blob(BlobRef),
    /// The argument is built from other tasks' outcomes, which are sent to the worker with this
    /// task ([`DependencyKind::Value`]).
    Outcomes(ArgumentRecipe),
}

/// How to build an argument from the outcomes of other tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArgumentRecipe {
    /// The function in the user's program that builds the argument. It gets one byte string per
    /// outcome: a codec byte, then the outcome's bytes.
    pub builder: FunctionName,
    /// Whether the single outcome's bytes can be used as the argument unchanged, if both have the
    /// same codec.
    pub is_passthrough: bool,
    /// The tasks whose outcomes are used, in order. A task may appear several times.
    pub tasks: Vec<TaskId>,
}

/// The encoded length of a task id.
pub const TASK_ID_BYTES: usize = 20;

/// The first byte of an encoded `StandIn::Blob`.
const BLOB_TAG: u8 = 0;
/// The first byte of an encoded `StandIn::Outcomes`.
const OUTCOMES_TAG: u8 = 1;
/// The size of an encoded [`ArgumentRecipe`] before its task ids: the tag, the function, and
/// `is_passthrough`.
const RECIPE_HEADER_BYTES: usize = 1 + 2 + 8 + 1;

impl TaskId {
    /// The segment number, if this id denotes an outcome segment and not a task.
    pub const fn segment_number(self) -> Option<u32> {
        self.index.checked_sub(SEGMENT_IDS_START)
    }

    /// Encodes the id: the batch, then the index in little-endian.
    pub fn to_bytes(self) -> [u8; TASK_ID_BYTES] {
        let mut bytes = [0; TASK_ID_BYTES];
        bytes[..16].copy_from_slice(&self.batch.0);
        bytes[16..].copy_from_slice(&self.index.to_le_bytes());
        bytes
    }

    /// The inverse of [`Self::to_bytes`].
    pub fn from_bytes(bytes: [u8; TASK_ID_BYTES]) -> Self {
        let (batch, index) = bytes.split_at(16);
        let mut id = ([0; 16], [0; 4]);
        id.0.copy_from_slice(batch);
        id.1.copy_from_slice(index);
        Self { batch: BatchId(id.0), index: u32::from_le_bytes(id.1) }
    }
}

impl StandIn {
    /// Encodes the placeholder for a segment.
    pub fn to_bytes(&self) -> Vec<u8> {
        match self {
            Self::Blob(blob) => [&[BLOB_TAG][..], &blob.to_bytes()].concat(),
            Self::Outcomes(recipe) => {
                let FunctionName { module, offset } = recipe.builder;
                let mut bytes =
                    Vec::with_capacity(RECIPE_HEADER_BYTES + recipe.tasks.len() * TASK_ID_BYTES);
                bytes.push(OUTCOMES_TAG);
                bytes.extend_from_slice(&module.to_le_bytes());
                bytes.extend_from_slice(&offset.to_le_bytes());
                bytes.push(recipe.is_passthrough.into());
                for task in &recipe.tasks {
                    bytes.extend_from_slice(&task.to_bytes());
                }
                bytes
            }
        }
    }

    /// The inverse of [`Self::to_bytes`]. Returns `None` for invalid bytes.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (kind, rest) = bytes.split_first()?;
        if *kind == BLOB_TAG {
            return BlobRef::from_bytes(rest).map(Self::Blob);
        }
        let (module, rest) = rest.split_first_chunk::<2>().filter(|_| *kind == OUTCOMES_TAG)?;
        let (offset, rest) = rest.split_first_chunk::<8>()?;
        let (plain, tasks) = rest.split_first()?;
        let (tasks, over) = tasks.as_chunks::<TASK_ID_BYTES>();
        over.is_empty().then(|| {
            Self::Outcomes(ArgumentRecipe {
                builder: FunctionName {
                    module: u16::from_le_bytes(*module),
                    offset: u64::from_le_bytes(*offset),
                },
                is_passthrough: *plain != 0,
                tasks: tasks.iter().map(|task| TaskId::from_bytes(*task)).collect(),
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::id::BlobId;

    fn task(number: u8) -> TaskId {
        TaskId { batch: BatchId([number; 16]), index: u32::from(number) << 8 }
    }

    #[test]
    fn argument_that_refers_to_task_results_encodes_to_golden_bytes() {
        let builder = FunctionName { module: 0, offset: 0x0102 };
        let recipe = ArgumentRecipe { builder, is_passthrough: true, tasks: [task(7)].into() };
        let bytes = StandIn::Outcomes(recipe).to_bytes();
        assert_eq!(bytes[..12], [1, 0, 0, 2, 1, 0, 0, 0, 0, 0, 0, 1]);
        assert_eq!((&bytes[12..28], &bytes[28..]), (&[7; 16][..], &[0, 7, 0, 0][..]));
    }

    proptest! {
        #[test]
        fn argument_that_refers_to_a_blob_or_to_task_results_round_trips(
            offset in any::<u64>(), is_passthrough in any::<bool>(), of in prop::collection::vec(any::<u8>(), 0..5),
        ) {
            let builder = FunctionName { module: 0, offset };
            let tasks = of.into_iter().map(task).collect();
            let recipe = StandIn::Outcomes(ArgumentRecipe { builder, is_passthrough, tasks });
            let blob = StandIn::Blob(BlobRef { id: BlobId([9; 32]), bytes: offset });
            for stand_in in [recipe, blob] {
                let bytes = stand_in.to_bytes();
                prop_assert_eq!(StandIn::from_bytes(&bytes[..bytes.len() - 1]), None);
                prop_assert_eq!(StandIn::from_bytes(&bytes), Some(stand_in));
            }
        }
    }
}
