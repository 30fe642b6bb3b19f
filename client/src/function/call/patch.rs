//! What is set on one call: its options, its cache, and the `Parallel` that submits it.

use std::sync::{Arc, OnceLock};

use allhands_calls::inbox::CallNumber;
use allhands_common::options::BatchOptions;

use super::{CallOptions, InputsDigest};
use crate::function::registry::CacheSettings;

/// What distinguishes a call from other calls of its function, apart from the arguments.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct CallOverrides {
    pub(crate) options: CallOptions,
    pub(crate) cache_settings: Option<Arc<CacheSettings>>,
    /// Ignore a cached result.
    pub(crate) refresh: bool,
    pub(crate) parallel_options: Option<Arc<ParallelOptions>>,
}

/// The options of a `Parallel` that submits its calls one by one. A `#[task]` and the call itself
/// override them.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ParallelOptions {
    pub(crate) call_options: CallOptions,
    /// The variables and files of the batches.
    pub(crate) batch_options: BatchOptions,
    pub(crate) call_number: Option<CallNumber>,
    /// The digest of other inputs that goes into the keys of cached calls.
    pub(crate) inputs_digest: Option<InputsDigest>,
}

impl ParallelOptions {
    /// Submitted calls share batches that stay open. So the deadline applies to each task instead
    /// of the batch, and there is no fixed batch size.
    pub(crate) fn new(
        mut call_options: CallOptions,
        batch_options: BatchOptions,
        call_number: Option<CallNumber>,
    ) -> Self {
        call_options.task_deadline_ms = call_options.deadline_ms.take();
        call_options.batch_size = None;
        Self { call_options, batch_options, call_number, inputs_digest: None }
    }
}

impl CallOverrides {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The number under which the cluster counts this call together with others, for `n_jobs`.
    pub(crate) fn call_number(&self) -> Option<&OnceLock<u32>> {
        self.parallel_options.as_ref()?.call_number.as_deref()
    }
}
