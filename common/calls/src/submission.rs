//! A single call in bytes, as [`Caller::submit`](crate::caller::Caller::submit) takes it.

use std::any::Any;
use std::fmt;
use std::sync::OnceLock;

use allhands_common::policy::BatchSpec;

use crate::arrays::handles::ReferencedArray;
use crate::keep_alive::KeepAlive;
use crate::needs::ChunkNeeds;
use crate::promise::Function;
use crate::promise::referenced::ReferencedExecution;
use crate::writer::{CallSegment, DEPENDENCY_BYTES, Writer};

/// A call as it is submitted. It must fit into a segment.
#[derive(Debug)]
pub struct Submission<'a> {
    /// The function and its settings.
    pub batching_key: &'a dyn BatchingKey,
    pub codec: u8,
    pub tag: u16,
    pub encoded_arguments: &'a [&'a [u8]],
    /// The executions that the arguments refer to.
    pub dependencies: &'a [ReferencedExecution],
    /// The arrays that the arguments refer to.
    pub arrays: &'a [ReferencedArray],
    /// The chunks that the task maps, if the cluster has to know.
    pub chunk_needs: Option<ChunkNeeds>,
    /// The extra weight of its stored arguments, in bytes.
    pub stored_bytes: usize,
    /// What a session holds until the task has ended.
    pub keep_alives: Vec<KeepAlive>,
    /// The function, for the messages of its promise.
    pub function: Option<&'static dyn Function>,
}

impl<'a> Submission<'a> {
    /// A call whose arguments refer to nothing.
    pub const fn new(
        batching_key: &'a dyn BatchingKey,
        codec: u8,
        tag: u16,
        encoded_arguments: &'a [&'a [u8]],
    ) -> Self {
        Self {
            batching_key,
            codec,
            tag,
            encoded_arguments,
            dependencies: &[],
            arrays: &[],
            chunk_needs: None,
            stored_bytes: 0,
            keep_alives: Vec::new(),
            function: None,
        }
    }

    /// A segment of this call alone, as a task sends it: without chunk needs or stored arguments.
    pub fn to_segment(&self) -> CallSegment {
        let mut writer = Writer::default();
        writer.push(self.codec, self.tag, self.encoded_arguments.iter().copied(), self.dependencies, 0);
        writer.finish_segment()
    }

    /// The length of its arguments and dependencies.
    #[inline]
    pub fn encoded_bytes(&self) -> usize {
        let strings: usize = self.encoded_arguments.iter().map(|string| string.len()).sum();
        strings + self.dependencies.len() * DEPENDENCY_BYTES
    }
}

/// Decides which calls share a batch: those with the same function and settings.
pub trait BatchingKey: Any + fmt::Debug + Send + Sync {
    /// Whether calls with the key `other` may share a batch with these.
    fn can_share_batch(&self, other: &dyn BatchingKey) -> bool;

    /// The group of these calls.
    fn group(&self) -> Option<&str>;

    /// The cell for the call number under which the cluster counts several batches together, for
    /// `n_jobs`.
    fn call_number(&self) -> Option<&OnceLock<u32>> {
        None
    }

    /// An owned copy.
    fn to_box(&self) -> Box<dyn BatchingKey>;
}

impl BatchingKey for BatchSpec {
    fn can_share_batch(&self, other: &dyn BatchingKey) -> bool {
        let other: &dyn Any = other;
        other.downcast_ref() == Some(self)
    }

    fn group(&self) -> Option<&str> {
        self.policy.group.as_deref()
    }

    fn to_box(&self) -> Box<dyn BatchingKey> {
        Box::new(self.clone())
    }
}
