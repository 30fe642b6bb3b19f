//! Lets Python code [record and check what a call reads](allhands::interpreter::reads).

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};

use allhands::interpreter::reads::{self, CallId, Circumstances};
use allhands::interpreter::task_reads::{self, Duty};
use allhands::interpreter::{observe, trees};
use allhands_common::options::Inputs;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

/// `installation` has the directories of the interpreter and its packages.
#[pyfunction]
pub(crate) fn start_observing(installation: Vec<PathBuf>) {
    reads::start(true);
    reads::ignore_directories(installation);
}

#[pyfunction]
pub(crate) fn observe_imports(is_importing: bool, is_library: bool) {
    observe::observe_new_libraries();
    reads::set_importing(is_importing, is_library);
}

#[pyfunction]
pub(crate) fn note_modules(files: Vec<PathBuf>) {
    reads::note_modules(files);
}

#[pyfunction]
pub(crate) fn note_constants(texts: Vec<OsString>) {
    reads::note_constants(into_bytes(texts));
}

#[pyfunction]
pub(crate) fn set_seeking_code(is_seeking: bool) -> bool {
    reads::set_seeking_code(is_seeking)
}

/// Returns whether this thread's observation was paused before.
#[pyfunction]
pub(crate) fn pause_observing(is_paused: bool) -> bool {
    observe::set_paused(is_paused)
}

#[pyfunction]
pub(crate) fn skip_listing(skips: bool) {
    observe::skip_next_listing(skips);
}

#[pyfunction]
pub(crate) fn is_recording() -> bool {
    reads::is_recording()
}

#[pyfunction]
pub(crate) fn note_read_variable(name: &[u8], value: Option<&[u8]>) {
    reads::note_variable(name, value);
}

#[pyfunction]
pub(crate) fn note_changed_variable(name: &[u8]) {
    reads::note_variable_change(name);
}

#[pyfunction]
pub(crate) fn note_all_variables() {
    reads::note_all_variables();
}

#[pyfunction]
pub(crate) fn is_of_login(name: &[u8]) -> bool {
    allhands::interpreter::variables::is_of_login(name)
}

#[pyfunction]
pub(crate) fn prepare_fork() {
    reads::prepare_fork();
}

/// What the running task must do about its reads: "", "record" or "rehearse".
#[pyfunction]
pub(crate) fn task_duty() -> &'static str {
    match task_reads::duty() {
        Duty::None => "",
        Duty::Recording => "record",
        Duty::Rehearsal => "rehearse",
    }
}

#[pyfunction]
pub(crate) fn name_task_arguments(texts: Vec<OsString>) {
    task_reads::name_arguments(into_bytes(texts));
}

fn into_bytes(texts: Vec<OsString>) -> Vec<Vec<u8>> {
    texts.into_iter().map(OsString::into_vec).collect()
}

/// Records what this process reads for one call of a function that `Memory` caches.
#[pyclass(frozen, module = "allhands._native")]
pub(crate) struct Recording(CallId);

#[pymethods]
impl Recording {
    /// `texts` are the strings in the call's arguments. It uses `open_files` without opening them.
    #[new]
    fn new(group: u64, texts: Vec<OsString>, open_files: Vec<PathBuf>) -> Self {
        static CALLS: AtomicU64 = AtomicU64::new(0);
        let id = CallId { group, number: CALLS.fetch_add(1, Ordering::Relaxed) };

        reads::begin(id, &Inputs::default());
        for file in open_files {
            reads::note_file(&file);
        }
        if !texts.is_empty() {
            reads::name_arguments(id, into_bytes(texts));
        }
        Self(id)
    }

    /// Returns the record, which is empty if the call has read nothing. `files` are the paths that
    /// the program has named. A task knows them itself.
    fn finish<'py>(&self, py: Python<'py>, files: Option<Vec<PathBuf>>) -> Bound<'py, PyBytes> {
        let files = files.unwrap_or_else(task_reads::named_paths);
        let inputs = trees::NamedPaths { files, ..trees::NamedPaths::default() }.inputs();

        let finish = || reads::finish(self.0, Circumstances { inputs: &inputs, moment: None });
        PyBytes::new(py, &py.detach(finish).map(|record| record.bytes).unwrap_or_default())
    }

    /// Ends the recording, unless it is finished.
    fn close(&self) {
        reads::abandon(self.0);
    }
}

/// Returns why a result with this `record` must not be used. If it may be, the running calls
/// outside `group` have now read all that too.
#[pyfunction]
pub(crate) fn check_reads(py: Python<'_>, record: &[u8], group: u64) -> Option<String> {
    let inputs = Inputs::default();
    let checked =
        py.detach(|| reads::check(record, Circumstances { inputs: &inputs, moment: None }));

    if checked.is_ok() {
        reads::include(record, Some(group));
    }
    checked.err().map(|change| change.to_string())
}
