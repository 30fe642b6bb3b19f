//! Threads see the program's files, and no stored result depends on them. So named paths are only
//! kept.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use allhands_calls::error::Result;
use allhands_common::options::surroundings::DefaultFolder;
use allhands_common::options::{BatchOptions, Inputs, Surroundings, Trees};

use super::link::Link;

/// A longer text is taken for no path.
pub(crate) const PATH_BYTES_MAX: usize = 1024;

/// Threads have whatever files and variables such a list names.
pub(crate) const fn split_env_list(_: &str) -> Vec<PathBuf> {
    Vec::new()
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Check {
    Walk,
    Events,
}

#[derive(Debug, Clone, Default)]
pub struct NamedPaths {
    pub(crate) files: Vec<PathBuf>,
    pub(crate) outputs: Vec<PathBuf>,
    pub(crate) shared: Vec<PathBuf>,
    pub(crate) wants_default: bool,
}

impl NamedPaths {
    pub(crate) const fn is_empty(&self) -> bool {
        true
    }

    pub(crate) const fn has_inputs(&self) -> bool {
        false
    }

    pub(crate) const fn writable(&self) -> Vec<PathBuf> {
        Vec::new()
    }

    pub(crate) const fn allow_stored_outputs(&self) {}

    pub(crate) const fn add_to(&self, _: &mut Surroundings, _: Check) -> Result<()> {
        Ok(())
    }

    pub(crate) fn inputs(&self) -> Inputs {
        Inputs::default()
    }

    pub(crate) const fn digest(&self, _: Check) -> Result<[u8; 16]> {
        Ok([0; 16])
    }
}

#[derive(Debug)]
pub(crate) struct RunFiles;

impl RunFiles {
    pub(crate) fn begin(_: &str, _: NamedPaths, _: Option<&Path>, _: bool) -> Result<Self> {
        Ok(Self)
    }

    pub(crate) const fn add_to(&self, _: &mut Inputs) {}

    pub(crate) const fn released_digest(&self) -> Result<Option<[u8; 16]>> {
        Ok(None)
    }

    pub(crate) const fn fail(&self) {}
}

/// Nothing needs to follow the files that an iterator of calls writes.
#[derive(Debug)]
pub(crate) struct Stream {
    pub(crate) number: u64,
}

impl Stream {
    pub(crate) const fn open(_: &BatchOptions) -> Option<Arc<Self>> {
        None
    }

    pub(crate) const fn set_task_count(&self, _: u32) {}

    pub(crate) const fn end(&self) {}
}

pub(crate) const fn expand_home(path: PathBuf) -> PathBuf {
    path
}

pub(crate) fn resolved(paths: &[PathBuf]) -> Result<Vec<PathBuf>> {
    Ok(paths.to_vec())
}

pub(crate) const fn current_default_folder() -> Result<Option<DefaultFolder>> {
    Ok(None)
}

impl Link {
    pub(crate) const fn add_files(
        &self,
        _: &NamedPaths,
        _: Check,
        _: &mut Surroundings,
    ) -> Result<()> {
        Ok(())
    }

    pub(crate) const fn prepare_trees(&self, _: &mut Trees) -> Result<()> {
        Ok(())
    }
}
