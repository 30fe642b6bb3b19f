//! Registers the files that workers need. Each set of files gets a name, which executors receive in
//! an environment variable.

use std::ffi::OsString;
use std::path::PathBuf;

use allhands::interpreter::{self, RootKind, Selection, trees};
use pyo3::prelude::*;

use crate::error::from_cluster_error;

/// Registers the Python environment, and returns its name. The first path of `installed` is the
/// interpreter.
#[pyfunction]
pub(crate) fn name_environment(
    installed: Vec<OsString>,
    library: Vec<OsString>,
    packages: Vec<OsString>,
    own: Vec<OsString>,
    library_path: Vec<OsString>,
) -> PyResult<String> {
    let kinds = [
        (installed, RootKind::Installed),
        (library, RootKind::StandardLibrary),
        (packages, RootKind::Packages),
        (own, RootKind::Own),
    ];
    let roots =
        kinds.into_iter().flat_map(|(paths, kind)| paths.into_iter().map(move |path| (path, kind)));
    Ok(trees::environment(Selection { roots: roots.collect(), library_path: Some(library_path) })?)
}

#[pyfunction]
pub(crate) fn name_files(
    py: Python<'_>,
    files: Vec<PathBuf>,
    outputs: Vec<PathBuf>,
) -> PyResult<Vec<(String, String)>> {
    py.detach(|| interpreter::name_files(&files, &outputs)).map_err(from_cluster_error)
}

#[pyfunction]
pub(crate) fn digest_files(py: Python<'_>, paths: Vec<PathBuf>) -> PyResult<[u8; 16]> {
    py.detach(|| trees::digest_files(&paths)).map_err(|error| from_cluster_error(error.into()))
}
