//! The program's session with its cluster, and the lines that tasks log.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;

use allhands::interpreter::{self, Script};
use allhands::{Cluster, Level, Line, TaskMessage};
use allhands_os::sync::Mutex;
use pyo3::prelude::*;

use crate::error::from_cluster_error;
use crate::exit::end_pending_session;
use crate::fork::{ProcessLocal, forget_parent};
use crate::wait::{duration_from_seconds, run_interruptibly, wait_in_steps};

#[pyfunction]
pub(crate) fn start(
    py: Python<'_>,
    name: String,
    script: (String, bool),
    command: (PathBuf, Vec<String>),
    slots: Option<u32>,
    job: Option<String>,
    lease: Option<f64>,
) -> PyResult<Lines> {
    forget_parent();
    let (text, is_portable) = script;
    let (interpreter, arguments) = command;
    interpreter::describe(Script { name, text, interpreter, is_portable }, arguments);
    interpreter::name_job(job);
    let (sender, receiver) = sync_channel(0);
    let start = || {
        end_pending_session();
        if let Some(slots) = slots {
            interpreter::adopt(Cluster::embedded().slots(slots).start()?);
        }
        interpreter::connect(lease.map(duration_from_seconds))?.listen(move |note| {
            match note.said {
                TaskMessage::Line(line) => _ = sender.send(line),
                TaskMessage::Dropped(lines) => {
                    let text = format!("{lines} log lines of tasks were dropped");
                    _ = sender.send(Line::new(Level::Warn, &text, &[]));
                }
                TaskMessage::Progress { .. } => {}
            }
        })
    };
    py.detach(start).map_err(from_cluster_error)?;
    Ok(Lines(ProcessLocal::new(Mutex::new(receiver))))
}

#[pyfunction]
pub(crate) fn shutdown(py: Python<'_>) {
    py.detach(interpreter::disconnect);
}

#[pyfunction]
pub(crate) fn slots() -> PyResult<u32> {
    Ok(Cluster::from_env().map_err(from_cluster_error)?.slots())
}

#[pyfunction]
pub(crate) fn check(py: Python<'_>, timeout: f64) -> PyResult<u32> {
    run_interruptibly(py, move || Cluster::from_env()?.check(duration_from_seconds(timeout)))
}

#[pyfunction]
pub(crate) fn resize(py: Python<'_>, slots: u32) -> PyResult<()> {
    let cluster = Cluster::from_env().map_err(from_cluster_error)?;
    py.detach(|| interpreter::resize(&cluster, slots));
    Ok(())
}

#[pyfunction]
pub(crate) fn round_trip() -> PyResult<f64> {
    Ok(interpreter::round_trip(&Cluster::from_env().map_err(from_cluster_error)?).as_secs_f64())
}

/// Returns the working directory, or "" if it was removed. Unlike `os.getcwd`, this keeps the GIL,
/// which saves a thread switch on each call.
#[pyfunction]
pub(crate) fn directory() -> std::ffi::OsString {
    std::env::current_dir().unwrap_or_default().into_os_string()
}

/// Returns when a file was modified, in nanoseconds, or 0 if it is missing. This too keeps the GIL.
#[pyfunction]
pub(crate) fn modified_at(path: std::ffi::OsString) -> i64 {
    std::fs::metadata(path)
        .map_or(0, |file| file.mtime().wrapping_mul(1_000_000_000).wrapping_add(file.mtime_nsec()))
}

#[pyfunction]
pub(crate) fn wait_all(py: Python<'_>) -> PyResult<()> {
    run_interruptibly(py, || Cluster::from_env()?.wait_all())
}

/// Waits for the calls that the end of a program waits for.
#[pyfunction]
pub(crate) fn wait_for_calls(py: Python<'_>, is_last: bool) -> PyResult<()> {
    run_interruptibly(py, move || {
        interpreter::wait_for_calls(is_last);
        Ok(())
    })
}

type LogFields = Vec<(String, String)>;

/// The stream of lines that tasks log. It ends with the session.
#[pyclass(frozen, module = "allhands._native")]
pub(crate) struct Lines(ProcessLocal<Mutex<Receiver<Line>>>);

#[pymethods]
impl Lines {
    fn next(&self, py: Python<'_>) -> PyResult<Option<(String, LogFields)>> {
        let Ok(lines) = self.0.get() else { return Ok(None) };
        let next = |time| match lines.lock().recv_timeout(time) {
            Err(RecvTimeoutError::Timeout) => Ok(None),
            line => Ok(Some(line.ok())),
        };
        let line = wait_in_steps(py, None, Duration::MAX, next)?.flatten();
        Ok(line.map(|line| (line.text, line.fields)))
    }
}
