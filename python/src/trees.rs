//! Registers the files that workers need. Each set of files gets a name, which goes into the
//! surroundings of calls.

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;

use allhands::interpreter::trees::{Check, Inventory, NamedPaths, RunLog};
use allhands::interpreter::{RootKind, Selection, trees};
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
    NamedPaths { files, outputs, shared }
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

#[pyfunction]
pub(crate) fn allow_stored_outputs(outputs: Vec<PathBuf>) {
    NamedPaths { outputs, ..NamedPaths::default() }.allow_stored_outputs();
}

/// The files that a named run reads.
#[pyclass(module = "allhands._native")]
pub(crate) struct RunFiles {
    #[pyo3(get)]
    digest: [u8; 16],
    pub(crate) inventory: Arc<Inventory>,
    log: Option<RunLog>,
}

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
        let begun = py.detach(|| named(paths).begin_run(name, Some(&script), is_remote));
        let (inventory, log) = begun.map_err(|error| from_cluster_error(error.into()))?;
        Ok(Self { digest: inventory.digest, inventory: inventory.into(), log })
    }

    fn end(&mut self, is_complete: bool) {
        if let Some(log) = self.log.take().filter(|_| !is_complete) {
            log.fail();
        }
    }
}
