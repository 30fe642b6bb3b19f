//! Registers Python functions with the cluster, and submits single calls of them.

use std::sync::LazyLock;

use allhands::interpreter::{self, Alias, Cache, UntypedFunction};
use pyo3::prelude::*;

use crate::error::from_cluster_error;
use crate::execution::{
    Execution, Handle, Outcome, Parcel, ParcelFromPython, Raised, execution_handles,
};
use crate::executor::{format_row_arguments, run_row, run_single};
use crate::job::Detached;
use crate::options::Options;

/// Bit masks for the arguments of [`run`].
const PARCELS_ARGUMENT: u8 = 1;
const AWAITED_ARGUMENT: u8 = 2;
const TEXT_ARGUMENT: u8 = 8;

/// Runs a single call, once the executions in `_awaited` have ended. The cache identifies the call
/// by `_key` alone, and users see it as `_text`.
///
/// This function's path is part of the keys of cached results, so it must not be renamed or moved.
fn run(parcels: Vec<Parcel>, _awaited: Vec<Handle>, _key: String, _text: String) -> Outcome {
    run_single(parcels)
}

/// The function that executes the calls of a `Run`.
pub(crate) fn row_function() -> UntypedFunction {
    static FUNCTION: LazyLock<UntypedFunction> = LazyLock::new(|| {
        Function::new(String::new(), None).0.untyped(run_row, format_row_arguments)
    });
    *FUNCTION
}

/// Lets other processes find [`run`], [`run_row`] and `echo`.
pub(crate) fn register(echo: &interpreter::Function<Outcome>) {
    interpreter::list(&Function::new(String::new(), None).0, echo, row_function());
}

#[pyclass(frozen, module = "allhands._native")]
pub(crate) struct Function(pub(crate) interpreter::Function<Outcome>);

#[pymethods]
impl Function {
    #[new]
    fn new(name: String, cache: Option<(String, u128, Option<u64>)>) -> Self {
        let ignored = PARCELS_ARGUMENT | AWAITED_ARGUMENT | TEXT_ARGUMENT;
        let cache = cache.map(|(namespace, version, max_age_ms)| Cache {
            namespace,
            version,
            max_age_ms,
            ignored,
        });
        let alias = Alias { name, waits: AWAITED_ARGUMENT, cache };
        Self(interpreter::Function::of(run).alias(alias, |raised: &Raised| raised.retry))
    }

    fn submit(
        &self,
        options: &Bound<'_, Options>,
        parcels: Vec<ParcelFromPython<'_>>,
        text: String,
        awaited: Vec<Py<Execution>>,
        key: String,
        job: Option<&Detached>,
    ) -> PyResult<Execution> {
        let parcels: Vec<Parcel> = parcels.into_iter().map(Parcel::new).collect::<PyResult<_>>()?;
        let arguments = (parcels, execution_handles(&awaited)?, key, text);
        let Options { settings, defer } = options.get();
        let job_cluster = job.map(Detached::cluster).transpose()?;
        let submit = || {
            let mut call = self.0.call(&arguments, settings);
            if let Some(key) = defer {
                call = call.defer(key);
            }
            match job_cluster {
                Some(cluster) => cluster.submit(call),
                None => call.submit(),
            }
        };
        options.py().detach(submit).map(Execution::new).map_err(from_cluster_error)
    }
}
