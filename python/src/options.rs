//! Converts Python's keyword arguments to the call options of the Rust client.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::RangeInclusive;

use allhands::interpreter::{Backoff, CallNumber, CallOptions, CallResources, Settings};
use allhands::{Prefer, Resources};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::error::invalid_options;
use crate::surroundings::Surroundings;
use crate::wait::duration_from_seconds;

/// Calls that have the same `Cap` share one `n_jobs` limit.
#[pyclass(frozen, module = "allhands._native")]
pub(crate) struct Cap(CallNumber);

#[pymethods]
impl Cap {
    #[new]
    fn new() -> Self {
        Self(CallNumber::default())
    }
}

/// The options of calls. Times are in seconds, and 0 means no limit.
#[pyclass(frozen, module = "allhands._native")]
pub(crate) struct Options {
    pub(crate) settings: Settings,
    /// Among the calls with this key, only the newest runs.
    pub(crate) defer: Option<String>,
}

#[pymethods]
impl Options {
    #[new]
    #[pyo3(signature = (
        surroundings, *, retries=None, delay=0.0, timeout=0.0, deadline=0.0, queue_timeout=0.0, resources=None,
        priority=0, idempotent=true, speculate=false, replicas=None, group=None, record=true, defer=None, n_jobs=-1, cap=None,
        threads=false, batch_size=None
    ))]
    #[expect(clippy::too_many_arguments, reason = "they are keywords")]
    fn new(
        surroundings: &Surroundings,
        retries: Option<(i128, f64, f64)>,
        delay: f64,
        timeout: f64,
        deadline: f64,
        queue_timeout: f64,
        resources: Option<(u32, i128, BTreeMap<String, u32>)>,
        priority: i16,
        idempotent: bool,
        speculate: bool,
        replicas: Option<u8>,
        group: Option<String>,
        record: bool,
        defer: Option<String>,
        n_jobs: i32,
        cap: Option<&Cap>,
        threads: bool,
        batch_size: Option<i128>,
    ) -> PyResult<Self> {
        let limit = |seconds: f64| (seconds > 0.0).then(|| millis(seconds));
        let mut options = CallOptions {
            delay_ms: limit(delay),
            timeout_ms: limit(timeout),
            deadline_ms: limit(deadline),
            queue_timeout_ms: limit(queue_timeout),
            prefer: Some(if threads { Prefer::Threads } else { Prefer::Processes }),
            priority: Some(priority),
            idempotent: Some(idempotent),
            speculate: Some(speculate),
            replicas,
            group: group.map(Into::into),
            record: Some(record),
            n_jobs: Some(n_jobs),
            batch_size: batch_size
                .map(|size| in_range("batch_size", size, 1..=u32::MAX))
                .transpose()?,
            ..CallOptions::UNSET
        };
        if let Some((retries, first, longest)) = retries {
            options.retries = Some(in_range("retries", retries, 0..=u32::MAX)?);
            options.backoff = Some(Backoff { first_ms: millis(first), max_ms: millis(longest) });
        }
        if let Some((cpus, memory_bytes, custom)) = resources {
            let memory_bytes = in_range("memory", memory_bytes, 0..=u64::MAX)?;
            let plain = Resources::cpus(cpus).memory(memory_bytes);
            let all = custom.into_iter().fold(plain, |all, (name, count)| all.with(name, count));
            options.resources = Some(CallResources::Owned(all));
        }
        let settings = Settings::new(options, surroundings.0.clone(), cap.map(|cap| cap.0.clone()));
        Ok(Self { settings: settings.map_err(invalid_options)?, defer })
    }
}

/// Narrows an integer. PyO3's own error would name neither the option nor its limit.
fn in_range<T>(name: &str, value: i128, range: RangeInclusive<T>) -> PyResult<T>
where
    T: TryFrom<i128> + PartialOrd + Display,
{
    T::try_from(value).ok().filter(|value| range.contains(value)).ok_or_else(|| {
        let (min, max) = range.into_inner();
        PyValueError::new_err(format!("{name} must be from {min} to {max}, not {value}"))
    })
}

fn millis(seconds: f64) -> u64 {
    u64::try_from(duration_from_seconds(seconds).as_nanos().div_ceil(1_000_000))
        .unwrap_or(u64::MAX)
        .max(1)
}
