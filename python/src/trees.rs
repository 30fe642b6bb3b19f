//! Registers the files that workers need. Each set of files gets a name, which goes into the
//! surroundings of calls.

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;

use allhands::interpreter::trees::{Check, NamedPaths};
use allhands::interpreter::{self, RootKind, Selection, trees};
use allhands_common::options::BatchOptions;
use pyo3::prelude::*;

use crate::error::from_cluster_error;
use crate::surroundings::Surroundings;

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

/// The paths of `files`, `outputs` and `share`.
type Paths = (Vec<PathBuf>, Vec<PathBuf>, Vec<PathBuf>);

fn named((files, outputs, shared): Paths) -> NamedPaths {
    NamedPaths { files, outputs, shared, wants_default: false }
}

#[pyfunction]
pub(crate) fn name_files(
    py: Python<'_>,
    paths: Paths,
    is_single_call: bool,
) -> PyResult<Surroundings> {
    let check = if is_single_call { Check::Events } else { Check::Walk };
    let mut options = BatchOptions::default();
    let added = py.detach(|| named(paths).add_to(&mut options.surroundings, check));
    added.map_err(|error| from_cluster_error(error.into()))?;
    Ok(Surroundings(options))
}

/// Identifies the version of the default folder that a call made now sees, if there is one.
#[pyfunction]
pub(crate) fn default_folder_version(py: Python<'_>) -> PyResult<Option<([u8; 12], u32)>> {
    let current = py.detach(|| trees::default_folder::current(&[]))?;
    Ok(current.map(|folder| (folder.epoch.folder, folder.version)))
}

#[pyfunction]
pub(crate) fn withhold_modules(paths: Vec<PathBuf>) {
    interpreter::withhold_modules(paths.iter().flat_map(|path| path.canonicalize()).collect());
}

/// Like `name_files`, for the default folder. Tasks may not add modules to the `import_path`.
#[pyfunction]
pub(crate) fn name_default_folder(
    py: Python<'_>,
    import_path: Vec<PathBuf>,
) -> PyResult<Surroundings> {
    let paths = NamedPaths { wants_default: true, ..NamedPaths::default() };
    let mut options = BatchOptions::default();
    let added = py.detach(|| {
        interpreter::set_import_path(import_path.iter().flat_map(|it| it.canonicalize()).collect());
        paths.add_to(&mut options.surroundings, Check::Events)
    });
    added.map_err(|error| from_cluster_error(error.into()))?;
    Ok(Surroundings(options))
}

/// What tasks are told of the paths, to record what they read.
#[pyfunction]
pub(crate) fn name_inputs(paths: Paths) -> Surroundings {
    Surroundings(BatchOptions { inputs: named(paths).inputs(), ..BatchOptions::default() })
}

#[pyfunction]
pub(crate) fn allow_stored_outputs(outputs: Vec<PathBuf>) {
    NamedPaths { outputs, ..NamedPaths::default() }.allow_stored_outputs();
}

/// The logs of what the calls of a named run change.
#[pyclass(module = "allhands._native")]
pub(crate) struct RunFiles(pub(crate) Option<Arc<trees::RunFiles>>);

#[pymethods]
impl RunFiles {
    #[new]
    fn new(
        py: Python<'_>,
        name: &str,
        paths: Paths,
        script: PathBuf,
        is_remote: bool,
    ) -> PyResult<Self> {
        let begin = || trees::RunFiles::begin(name, named(paths), Some(&script), is_remote);
        let files = py.detach(begin).map_err(|error| from_cluster_error(error.into()))?;
        Ok(Self(Some(files.into())))
    }

    fn released_digest(&self, py: Python<'_>) -> PyResult<Option<[u8; 16]>> {
        let Some(files) = &self.0 else { return Ok(None) };
        py.detach(|| files.released_digest()).map_err(|error| from_cluster_error(error.into()))
    }

    fn end(&mut self, is_complete: bool) {
        if let Some(files) = self.0.take() {
            files.end(is_complete);
        }
    }
}
