//! Waiting that Ctrl-C interrupts.

use std::sync::OnceLock;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use allhands::interpreter::is_executor;
use allhands_os::sync::Mutex;
use pyo3::prelude::*;

use crate::error::{cluster_error, from_cluster_error};

/// How often a waiting program checks for Ctrl-C.
const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The shortest pause between two polls.
const POLL_INTERVAL_MIN: Duration = Duration::from_micros(200);

/// The Python function that sleeps between polls, if [`poll_with`] has set one.
static SLEEP_FUNCTION: OnceLock<Py<PyAny>> = OnceLock::new();

/// Calls `wait` until it returns a value, `timeout` seconds have passed, or a signal handler
/// raises.
pub(crate) fn wait_interruptibly<T: Send>(
    py: Python<'_>,
    timeout: Option<f64>,
    wait: impl Fn(Duration) -> PyResult<Option<T>> + Sync,
) -> PyResult<Option<T>> {
    // A task does not wake to check for signals, because each wake-up takes a slot.
    wait_in_steps(
        py,
        timeout,
        if is_executor() { Duration::MAX } else { SIGNAL_CHECK_INTERVAL },
        wait,
    )
}

/// Like [`wait_interruptibly`], but checks for signals after each `step`.
pub(crate) fn wait_in_steps<T: Send>(
    py: Python<'_>,
    timeout: Option<f64>,
    step: Duration,
    wait: impl Fn(Duration) -> PyResult<Option<T>> + Sync,
) -> PyResult<Option<T>> {
    let begun = Instant::now();
    let timeout = timeout.map_or(Duration::MAX, duration_from_seconds);
    let sleep = SLEEP_FUNCTION.get();
    loop {
        let left = timeout.saturating_sub(begun.elapsed());
        let time = if sleep.is_some() { Duration::ZERO } else { left.min(step) };
        let result = py.detach(|| wait(time))?;
        if result.is_some() || left <= time {
            return Ok(result);
        }
        if let Some(sleep) = sleep {
            // The pause grows with the time waited, so a short wait ends promptly and a long one
            // polls rarely.
            let pause =
                (begun.elapsed() / 8).clamp(POLL_INTERVAL_MIN, SIGNAL_CHECK_INTERVAL).min(left);
            sleep.call1(py, (pause.as_secs_f64(),))?;
        }
        py.check_signals()?;
    }
}

/// Makes all waits poll, and call `sleep` in between: green threads must not block their thread.
#[pyfunction]
pub(crate) fn poll_with(sleep: Py<PyAny>) {
    _ = SLEEP_FUNCTION.set(sleep);
}

/// Runs `work`, which may wait for the cluster without a timeout. In a program it runs on another
/// thread, so that Ctrl-C interrupts the wait while the work continues.
pub(crate) fn run_interruptibly<T: Send + 'static>(
    py: Python<'_>,
    work: impl FnOnce() -> allhands::Result<T> + Send + 'static,
) -> PyResult<T> {
    if is_executor() {
        return py.detach(work).map_err(from_cluster_error);
    }
    let (sender, receiver) = sync_channel(1);
    thread::Builder::new().name("allhands-wait".into()).spawn(move || _ = sender.send(work()))?;
    let receiver = Mutex::new(receiver);
    let wait = |time| match receiver.lock().recv_timeout(time) {
        Ok(done) => done.map(Some).map_err(from_cluster_error),
        Err(RecvTimeoutError::Timeout) => Ok(None),
        Err(RecvTimeoutError::Disconnected) => Err(cluster_error(
            "a background thread of allhands has panicked; this is a bug in allhands",
        )),
    };
    Ok(wait_interruptibly(py, None, wait)?.expect("there is no timeout"))
}

pub(crate) fn duration_from_seconds(seconds: f64) -> Duration {
    Duration::try_from_secs_f64(seconds.max(0.0)).unwrap_or(Duration::MAX)
}
