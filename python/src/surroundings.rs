//! The variables and files around tasks on other machines.

use std::ffi::OsString;
use std::path::PathBuf;

use allhands::interpreter::warnings::{self, Finding};
use allhands::interpreter::{self, Named, variables, workspace};
use pyo3::prelude::*;

#[pyfunction]
pub(crate) fn named_by_variables() -> (Vec<OsString>, Vec<OsString>, Vec<(String, String)>) {
    let Named { files, outputs, env } = Named::now();
    let [files, outputs] = [files, outputs].map(|all| all.into_iter().map(Into::into).collect());
    (files, outputs, env)
}

#[pyfunction]
pub(crate) fn is_of_machine(name: &[u8]) -> bool {
    variables::is_of_machine(name)
}

#[pyfunction]
pub(crate) fn assignments() -> usize {
    variables::assignments()
}

#[pyfunction]
pub(crate) fn assigned() -> Vec<OsString> {
    variables::assigned().into_iter().map(|(name, _)| name).collect()
}

#[pyfunction]
pub(crate) fn take_findings() -> Vec<(bool, String)> {
    let pair = |finding| match finding {
        Finding::Warning(text) => (true, text),
        Finding::Lookups(text) => (false, text),
    };
    warnings::take().into_iter().map(pair).collect()
}

#[pyfunction]
pub(crate) fn was_created(path: PathBuf) -> bool {
    interpreter::was_created(&path)
}

#[pyfunction]
pub(crate) fn enter_view() -> PyResult<()> {
    Ok(workspace::enter_view()?)
}

#[pyfunction]
pub(crate) fn note_lookup(is_news: bool) {
    workspace::note_lookup(is_news);
}

#[pyfunction]
pub(crate) fn is_private(folder: PathBuf) -> bool {
    workspace::is_private(&folder)
}

#[pyfunction]
pub(crate) fn add_module(path: PathBuf, text: &[u8]) -> PyResult<()> {
    Ok(workspace::add_module(&path, text)?)
}
