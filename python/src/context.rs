//! Lets a running Python task read its ids and deadline, report progress, log, and cancel work.

use std::time::Instant;

use allhands::Level;
use pyo3::prelude::*;

/// The context of the running task, for any of its threads. Outside of a task it has no ids and
/// does nothing.
#[pyclass(frozen, module = "allhands._native")]
pub(crate) struct Context(allhands::Context);

#[pymethods]
impl Context {
    #[new]
    fn new() -> Self {
        Self(allhands::context())
    }

    fn ids(&self) -> Option<(String, String, u64, String)> {
        let task = self.0.task()?.to_string();
        let attempt = self.0.attempt()?.to_string();
        Some((task, attempt, self.0.job()?.0, self.0.idempotency_key()?))
    }

    fn seconds_left(&self) -> Option<f64> {
        Some(self.0.deadline()?.saturating_duration_since(Instant::now()).as_secs_f64())
    }

    fn progress(&self, done: u64, total: u64) {
        self.0.progress(done, total);
    }

    fn is_cancelled(&self, py: Python<'_>) -> bool {
        py.detach(|| self.0.cancelled().is_set())
    }

    fn cancel_group(&self, name: String) {
        self.0.cancel_group(name);
    }

    fn cancel_job(&self, reason: String) {
        self.0.cancel_job(reason);
    }
}

#[pyfunction]
pub(crate) fn log(number: i64, text: &str, fields: Vec<(String, String)>) {
    let level = match number {
        40.. => Level::Error,
        30.. => Level::Warn,
        20.. => Level::Info,
        _ => Level::Debug,
    };
    let fields: Vec<_> = fields.iter().map(|(name, value)| (name.as_str(), value as _)).collect();
    allhands::context().log(level, text, &fields);
}
