//! The environment variables and files that tasks see on other machines.

use std::ffi::OsString;
use std::path::PathBuf;

use allhands::interpreter::{self, EnvSettings, variables, warnings, workspace};
use pyo3::prelude::*;

#[pyfunction]
pub(crate) fn named_by_variables() -> ([Vec<OsString>; 3], bool, Vec<(String, String)>) {
    let EnvSettings { paths, env } = EnvSettings::from_env();
    let named = [paths.files, paths.outputs, paths.shared];
    (named.map(|all| all.into_iter().map(Into::into).collect()), paths.wants_default, env)
}

#[pyfunction]
pub(crate) fn is_of_machine(name: &[u8]) -> bool {
    variables::is_machine_specific(name)
}

#[pyfunction]
pub(crate) fn assignments() -> usize {
    variables::assigned_count()
}

#[pyfunction]
pub(crate) fn assigned() -> Vec<OsString> {
    variables::assigned().into_iter().map(|(name, _)| name).collect()
}

#[pyfunction]
pub(crate) fn take_warnings() -> Vec<String> {
    warnings::take_pending()
}

#[pyfunction]
pub(crate) fn fail_at_exit() {
    interpreter::fail_at_exit();
}

#[pyfunction]
pub(crate) fn enter_view() -> PyResult<()> {
    Ok(workspace::enter_view()?)
}

#[pyfunction]
pub(crate) fn become_template() -> PyResult<()> {
    Ok(interpreter::become_template()?)
}

/// Python can read it only by changing it, which other threads would notice.
#[pyfunction]
pub(crate) fn umask() -> Option<u32> {
    interpreter::umask()
}

#[pyfunction]
pub(crate) fn note_variable(name: &[u8]) {
    interpreter::observe::unobserved(|| workspace::variables::note_unset_variable(name));
}

#[pyfunction]
pub(crate) fn is_withheld(name: &[u8]) -> bool {
    workspace::variables::is_withheld(name)
}

#[pyfunction]
pub(crate) fn note_miss(path: PathBuf, is_read: bool) {
    workspace::note_miss(&path, is_read);
}

#[pyfunction]
pub(crate) fn note_inspection(path: PathBuf) {
    workspace::note_inspection(&path);
}

#[pyfunction]
pub(crate) fn may_have_written() -> bool {
    workspace::may_have_written()
}

#[pyfunction]
pub(crate) fn observe_program(installation: Vec<PathBuf>) -> bool {
    workspace::driver::observe_program(Some(installation))
}

#[pyfunction]
pub(crate) fn follow_loader() {
    interpreter::observe::observe_new_libraries();
}

#[pyfunction]
pub(crate) fn note_initialized() {
    workspace::note_initialized();
}

#[pyfunction]
pub(crate) fn add_module(path: PathBuf, text: &[u8]) -> PyResult<()> {
    Ok(workspace::add_module(&path, text)?)
}
