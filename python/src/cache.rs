//! Lets Python code look up and store results in the cluster's cache, when the caller computes them
//! in its own process.

use allhands::interpreter::{self, CacheStep, CallOptions, Settings};
use allhands::{CacheLimits, CacheSelection, Cluster, Delayed, Memory};
use allhands_common::options::BatchOptions;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::error::from_cluster_error;
use crate::execution::{Execution, Outcome, Parcel, ParcelFromPython, Raised};
use crate::function::Function;
use crate::options::Options;
use crate::wait::run_interruptibly;

/// The placeholder function that a [`CacheStep`] calls. Its arguments are in the same positions as
/// those of `function::run`, so that calls of both functions get the same cache key.
fn echo(outcome: Outcome, _awaited: (), _key: String, _text: String) -> Outcome {
    outcome
}

pub(crate) fn echo_function() -> interpreter::Function<Outcome> {
    interpreter::Function::of(echo)
}

/// A handle on the cached results of one version of a function.
#[pyclass(frozen, module = "allhands._native")]
pub(crate) struct Results(interpreter::Function<Outcome>);

#[pymethods]
impl Results {
    #[new]
    fn new(function: &Function) -> Self {
        Self(echo_function().standing_in_for(&function.0))
    }

    fn ask(
        &self,
        py: Python<'_>,
        options: &Options,
        step: &str,
        key: String,
    ) -> PyResult<Execution> {
        let step = match step {
            "find" => CacheStep::Find,
            "reserve" => CacheStep::Reserve,
            "release" => CacheStep::Release,
            other => {
                return Err(PyValueError::new_err(format!(
                    "unknown cache operation {other:?}; this is a bug in allhands"
                )));
            }
        };
        self.submit(py, options, step, cache_miss(), key)
    }

    fn store(
        &self,
        py: Python<'_>,
        options: &Options,
        key: String,
        parcel: ParcelFromPython<'_>,
        seconds: f64,
    ) -> PyResult<Execution> {
        let task_us = (seconds * 1e6) as u32;
        let step = match parcel.1.is_empty() {
            true => CacheStep::Store { task_us },
            false => CacheStep::Upload { task_us },
        };
        self.submit(py, options, step, Ok(Parcel::new(parcel)?), key)
    }

    fn age_ms(&self, py: Python<'_>, key: String) -> PyResult<Option<u64>> {
        let call = self.call_with_key(key)?;
        py.detach(|| interpreter::cached_result_age_ms(&call)).map_err(from_cluster_error)
    }

    fn forget(&self, py: Python<'_>, key: String) -> PyResult<bool> {
        let call = self.call_with_key(key)?;
        py.detach(|| cluster_cache()?.forget(&call)).map_err(from_cluster_error)
    }
}

impl Results {
    /// A call that only names a result, and is never submitted.
    fn call_with_key(&self, key: String) -> PyResult<Delayed<Outcome>> {
        let settings = Settings::new(CallOptions::UNSET, BatchOptions::default(), None)
            .map_err(from_cluster_error)?;
        Ok(self.build_call(cache_miss(), key, &settings))
    }

    fn build_call(&self, outcome: Outcome, key: String, settings: &Settings) -> Delayed<Outcome> {
        self.0.call(&(outcome, (), key, String::new()), settings, None)
    }

    fn submit(
        &self,
        py: Python<'_>,
        options: &Options,
        step: CacheStep,
        outcome: Outcome,
        key: String,
    ) -> PyResult<Execution> {
        let submit = || {
            let settings = options.settings.for_step(step);
            let call = self.build_call(outcome, key, &settings);
            match step {
                CacheStep::Find | CacheStep::Reserve => call.submit(),
                // These steps get the highest priority, because other callers wait for them.
                _ => call.refresh().priority(i16::MAX).submit(),
            }
        };
        py.detach(submit).map(Execution::new).map_err(from_cluster_error)
    }
}

/// The outcome that stands for a cache miss.
fn cache_miss() -> Outcome {
    Err(Raised { text: "not in the cache".into(), retry: false, parcel: Parcel::default() })
}

fn cluster_cache() -> allhands::Result<Memory> {
    Ok(Memory::new(&Cluster::from_env()?))
}

/// The number of results of each version of a function.
#[pyfunction]
pub(crate) fn count_results(
    py: Python<'_>,
    namespace: String,
    function: String,
) -> PyResult<Vec<(String, u64)>> {
    let mut listed = run_interruptibly(py, || cluster_cache()?.functions())?;
    listed.retain(|row| row.namespace == namespace && row.function == function);
    Ok(listed.into_iter().map(|row| (row.version, row.results)).collect())
}

#[pyfunction]
pub(crate) fn reduce_cache(
    py: Python<'_>,
    namespace: String,
    function: Option<String>,
    results: Option<u64>,
    bytes: Option<u64>,
    age_ms: Option<u64>,
) -> PyResult<u64> {
    let which = match function {
        Some(function) => CacheSelection::Function { namespace, function },
        None => CacheSelection::Namespace(namespace),
    };
    run_interruptibly(py, move || {
        cluster_cache()?.reduce(which, CacheLimits { results, bytes, age_ms })
    })
}
