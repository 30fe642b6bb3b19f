//! [`Parallel::initializer`]: a call that each process makes before its first task.

use std::sync::{Arc, LazyLock};

use allhands_calls::arrays::handles::ReferencedArray;
use allhands_common::function::FunctionName;
use allhands_common::hex;
use allhands_common::options::surroundings::{self, InitializerArguments};
use allhands_common::segment::SegmentBuilder;
use bytes::Bytes;

use super::{OnError, Parallel};
use crate::backend::process::random_id;
use crate::backend::task;
use crate::cluster::Cluster;
use crate::error::{Error, Result};
use crate::function::call::Call;
use crate::function::delayed::call;
use crate::function::into_arg::IntoArgs;
use crate::function::{Args, Function, NoCapture, Ret};
use crate::payload::{ArgWriter, Arguments, compact_form_is_lossy};
use crate::shared::put::store_bytes;

/// Arguments above this size are stored as a blob instead of in an environment variable, because
/// the environment is sent again with every batch.
const INLINE_ARGUMENT_BYTES_MAX: usize = 1 << 10;

/// The maximum length of the initializer's name in error messages.
const LABEL_BYTES_MAX: usize = 200;

/// The call of an initializer, encoded.
#[derive(Debug)]
pub(crate) struct Initializer {
    /// A digest of the function's name and of the arguments in canonical form. It goes into cache
    /// keys, because an initializer can affect results.
    pub(crate) digest: [u8; 32],
    name: FunctionName,
    label: String,
    encoded_arguments: Bytes,
    /// Arrays that the arguments refer to.
    arrays: Vec<ReferencedArray>,
}

impl<M: OnError> Parallel<M> {
    /// Makes each executor process call `f` once, before its first task of this `Parallel`. Use
    /// this to initialise statics, because executors do not run the body of `main`.
    ///
    /// ```no_run
    /// # use allhands::prelude::*;
    /// static RATE: std::sync::OnceLock<f64> = std::sync::OnceLock::new();
    ///
    /// let parallel = Parallel::new().initializer(|rate: f64| RATE.set(rate).unwrap(), (1.19,));
    /// let gross = parallel.run([10.0, 20.0].map(delayed(|net: f64| net * RATE.get().unwrap())))?;
    /// # Ok::<(), allhands::Error>(())
    /// ```
    ///
    /// `arguments` is a tuple, as for [`call`], and may have any size. Tasks share a process only
    /// if their initializers and initializer arguments are equal, so they run on the cluster even
    /// with `n_jobs(1)`. Calls that a task submits inherit the initializer, unless they set their
    /// own.
    ///
    /// If `f` panics or returns an `Err`, the tasks fail with that error. The time spent in `f`
    /// does not count towards a [`timeout`](Self::timeout).
    #[track_caller]
    pub fn initializer<F, A, K, X>(mut self, f: F, arguments: X) -> Self
    where
        F: Function<A> + NoCapture,
        A: Args,
        F::Ret: Ret<K>,
        X: IntoArgs<A>,
    {
        let mut canonical = Arguments::for_cache_key(0);
        let keyed = allhands_calls::promise::referenced::collect_executions(|| {
            arguments.put_all(&mut ArgWriter::new(&mut canonical)).map_err(|why| why.to_string())
        });
        let made = Initializer::new(call(f, arguments).call, keyed.0.map(|()| canonical));
        self.options.initializer = Some(made.map(Arc::new));
        self
    }
}

impl Initializer {
    fn new(mut call: Call, canonical: Result<Arguments, String>) -> Result<Self, String> {
        let mut label = call.entry.label();
        label.truncate(label.floor_char_boundary(LABEL_BYTES_MAX));
        let refused = |why: &dyn std::fmt::Display| format!("the initializer {label}: {why}");
        call.take_error()
            .map_or(Ok(()), |error| Err(refused(&allhands_common::chain::chain(&error))))?;
        if !call.dependencies().is_empty() {
            return Err(refused(
                &"its arguments cannot hold an execution: pass the result instead",
            ));
        }
        let canonical = canonical.map_err(|why| refused(&why))?;
        let name = call.function_name().map_err(|why| refused(&why))?;
        let path = call.entry.type_name();
        // All closures in one function have the same path, so their offset must tell them apart.
        let offset = if path.contains("{{closure}}") { name.offset } else { 0 };
        let mut digest = blake3::Hasher::new_derive_key("allhands 2026 initializer");
        digest.update(path.as_bytes()).update(&[0]).update(&offset.to_le_bytes());
        digest.update(canonical.canonical_bytes());
        for (place, (bytes, echo)) in
            (0..).zip(call.arguments.iter().zip(call.entry.argument_round_trips))
        {
            if compact_form_is_lossy(bytes, *echo) {
                digest.update(&[place]).update(blake3::hash(bytes).as_bytes());
            }
        }
        let digest = digest.finalize().into();
        let mut segment = SegmentBuilder::new(call.codec().byte());
        segment.push(0, call.arguments.iter().take(call.arguments.arity()));
        Ok(Self {
            digest,
            name,
            label,
            encoded_arguments: segment.finish(),
            arrays: call.arrays().to_vec(),
        })
    }

    /// Describes the initializer to executors. `cluster` is
    /// `None` inside a task. Appends the arrays that the initializer needs to `arrays`.
    pub(super) fn describe(
        &self,
        cluster: Option<&Cluster>,
        arrays: &mut Vec<ReferencedArray>,
    ) -> Result<surroundings::Initializer> {
        for array in &self.arrays {
            cluster.map_or(Ok(()), |cluster| cluster.link().share_array(&array.mapping))?;
            arrays.push(array.clone());
        }

        let arguments = match self.encoded_arguments.len() {
            ..=INLINE_ARGUMENT_BYTES_MAX => {
                InitializerArguments::Inline(Bytes::copy_from_slice(&self.encoded_arguments))
            }
            _ => {
                let mapping = store_bytes(&self.encoded_arguments, cluster)?;
                let blob = mapping.to_blob_ref().map_err(Error::from_array_error)?;
                arrays.push(ReferencedArray { mapping, byte_range: 0..blob.bytes });
                InitializerArguments::Stored(blob)
            }
        };

        let scope = format!("{}-{}", hex::encode(&self.digest), program_run_id());
        Ok(surroundings::Initializer {
            scope,
            function: self.name,
            arguments,
            label: self.label.clone(),
        })
    }
}

/// Identifies this run of the program. A later run must not reuse this run's executors, since the
/// initializer may have read files that have changed.
fn program_run_id() -> String {
    static RUN_ID: LazyLock<[u8; 16]> = LazyLock::new(|| random_id().unwrap_or_default());
    task::program_run_id().unwrap_or_else(|| hex::encode(&*RUN_ID))
}
