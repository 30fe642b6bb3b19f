//! The one Rust function that runs all of Python's, and how it is called under their names.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use allhands::interpreter::{self, Alias, Cache};
use allhands::{Delayed, Resources};
use pyo3::prelude::*;

use crate::error::of_cluster;
use crate::execution::{Execution, Given, Handle, Outcome, Parcel, Raised, handles};
use crate::wait::duration;

/// Arguments of [`run`], a bit each.
const PARCELS: u8 = 1;
const AWAITED: u8 = 2;
const TEXT: u8 = 8;

/// What unpickles and calls, in an executor.
static RUN: OnceLock<Py<PyAny>> = OnceLock::new();

/// The task starts when `_awaited` have ended. `_key` is all that the cache sees of the call, and `_text` all that people do.
fn run(parcels: Vec<Parcel>, _awaited: Vec<Handle>, _key: String, _text: String) -> Outcome {
    let outcome = Python::attach(|py| {
        let run = RUN.get().expect("tasks run only in executors").bind(py);
        let parcels: Vec<_> = parcels.into_iter().map(|parcel| parcel.take(py)).collect();
        let (parcel, raised): (Given<'_>, Option<_>) = run.call1((parcels,))?.extract()?;
        let parcel = Parcel::new(parcel)?;
        PyResult::Ok(match raised {
            None => Ok(parcel),
            Some((text, retry)) => Err(Raised { text, retry, parcel }),
        })
    });
    // The executor makes the task's failure of a panic.
    outcome.unwrap_or_else(|error| panic!("its outcome cannot be sent: {error}"))
}

#[pyfunction]
pub(crate) fn enter(py: Python<'_>, run: Py<PyAny>) -> bool {
    _ = RUN.set(run);
    py.detach(interpreter::enter)
}

#[pyfunction]
pub(crate) fn retire() {
    interpreter::retire();
}

/// Lets other processes find [`run`] and `echo`.
pub(crate) fn list(echo: &interpreter::Function<Outcome>) {
    interpreter::list(&Function::new(String::new(), None).0, echo);
}

#[pyclass(frozen, module = "allhands._native")]
pub(crate) struct Function(pub(crate) interpreter::Function<Outcome>);

#[pymethods]
impl Function {
    #[new]
    fn new(name: String, cache: Option<(String, u128, Option<u64>)>) -> Self {
        let ignored = PARCELS | AWAITED | TEXT;
        let cache = cache.map(|(namespace, version, max_age_ms)| Cache {
            namespace,
            version,
            max_age_ms,
            ignored,
        });
        let alias = Alias { name, waits: AWAITED, cache };
        Self(interpreter::Function::of(run).alias(alias, |raised: &Raised| raised.retry))
    }

    #[pyo3(signature = (options, parcels, text, awaited=Vec::new(), key=String::new()))]
    fn submit(
        &self,
        py: Python<'_>,
        options: &Options,
        parcels: Vec<Given<'_>>,
        text: String,
        awaited: Vec<Py<Execution>>,
        key: String,
    ) -> PyResult<Execution> {
        let parcels: Vec<Parcel> = parcels.into_iter().map(Parcel::new).collect::<PyResult<_>>()?;
        let arguments = (parcels, handles(&awaited)?, key, text);
        let call = || self.0.call(&arguments, Arc::clone(&options.env));
        py.detach(|| options.apply(call()).submit()).map(Execution::new).map_err(of_cluster)
    }
}

/// How calls are run. Times are seconds.
#[pyclass(frozen, module = "allhands._native")]
pub(crate) struct Options {
    env: Arc<[(String, String)]>,
    retries: Option<(u32, f64, f64)>,
    delay: f64,
    timeout: f64,
    resources: Option<Resources>,
}

#[pymethods]
impl Options {
    #[new]
    #[pyo3(signature = (env, *, retries=None, delay=0.0, timeout=0.0, resources=None))]
    fn new(
        env: BTreeMap<String, String>,
        retries: Option<(u32, f64, f64)>,
        delay: f64,
        timeout: f64,
        resources: Option<(u32, u64, BTreeMap<String, u32>)>,
    ) -> Self {
        let resources = resources.map(|(cpus, memory_bytes, custom)| {
            let plain = Resources::cpus(cpus).memory(memory_bytes);
            custom.into_iter().fold(plain, |all, (name, count)| all.with(name, count))
        });
        Self { env: env.into_iter().collect(), retries, delay, timeout, resources }
    }
}

impl Options {
    pub(crate) fn env(&self) -> &[(String, String)] {
        &self.env
    }

    fn apply(&self, mut call: Delayed<Outcome>) -> Delayed<Outcome> {
        if let Some((retries, first, longest)) = self.retries {
            call = call.retries(retries).backoff(duration(first), duration(longest));
        }
        if self.delay > 0.0 {
            call = call.delay(duration(self.delay));
        }
        if self.timeout > 0.0 {
            call = call.timeout(duration(self.timeout));
        }
        if let Some(resources) = &self.resources {
            call = call.resources(resources.clone());
        }
        call
    }
}
