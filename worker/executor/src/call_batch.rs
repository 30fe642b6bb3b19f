//! The calls that a task is about to submit.

use allhands_calls::language::rust_or_python;
use allhands_calls::limits::check_spec;
use allhands_calls::writer::{ARRAY_REF_BYTES, CallSegment};
use allhands_common::batch_end::BatchEnd;
use allhands_common::blob::BlobRef;
use allhands_common::execution::Dependency;
use allhands_common::limit::ENTRY_BYTES_MAX;
use allhands_common::options::Variables;
use allhands_common::policy::BatchSpec;
use bytes::Bytes;

/// The maximum size of a batch. It must fit into one log entry, with the entry's own fields and the
/// options that are set after the check.
const BATCH_BYTES_MAX: usize = ENTRY_BYTES_MAX - 1024;

/// A batch of calls that a task submits.
#[derive(Debug)]
pub struct CallBatch {
    /// Groups the batches that share one `n_jobs` limit. It is `None` for the first batch, and
    /// afterwards the number that `submit` returned for that batch.
    pub call_number: Option<u32>,
    pub spec: BatchSpec,
    /// The context that all tasks share, or empty.
    pub context: Bytes,
    pub arguments: CallSegment,
    /// Arrays that the arguments and the context refer to.
    pub arrays: Vec<BlobRef>,
}

impl CallBatch {
    /// Refuses a batch that the leader could not log, and that the worker would resend for ever.
    pub(crate) fn check_size(&self) -> Result<(), BatchEnd> {
        check_spec(&self.spec)?;
        let CallSegment { task_count, segment, dependencies, .. } = &self.arguments;
        let references = dependencies.len() * Dependency::ENCODED_BYTES_MAX
            + self.arrays.len() * ARRAY_REF_BYTES;
        let bytes = self.spec.encoded_bytes_max() + self.context.len() + segment.len() + references;
        if bytes > BATCH_BYTES_MAX {
            return Err(BatchEnd::Refused(format!(
                "cannot submit calls from inside a task ({task_count} at once): their arguments, \
                 environment variables and any shared context take {bytes} bytes, the limit is \
                 {BATCH_BYTES_MAX}; store large values with `{}`",
                rust_or_python("allhands::put", "allhands.put")
            )));
        }
        Ok(())
    }

    /// Hashes the functions and arguments. If threads may make calls in any order, `with_variables`
    /// must be set, so that calls that differ only in their environment variables keep their ids.
    pub(crate) fn content_hash(&self, with_variables: bool) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new_derive_key("allhands 2026 call of a task");
        for function in &self.spec.functions {
            hasher.update(&function.name.module.to_le_bytes());
            hasher.update(&function.name.offset.to_le_bytes());
        }
        // A segment encodes its own length.
        hasher.update(&self.arguments.segment);
        hasher.update(&self.context);
        let options = with_variables.then(|| self.spec.options.clone());
        for (name, value) in options.into_iter().flat_map(Variables::from) {
            hasher.update(name.as_bytes()).update(b"=").update(value.as_bytes()).update(&[0]);
        }
        *hasher.finalize().as_bytes()
    }
}
