//! Gives tasks on other machines the files that the program names.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use allhands_calls::error::{Error, Result};
use allhands_common::options::surroundings::DefaultFolder;
use allhands_common::options::{Surroundings, Trees};
pub(crate) use allhands_os::observe::PATH_BYTES_MAX;
use allhands_session::data_plane::trees::default_folder;
pub(crate) use allhands_session::data_plane::trees::streams::Stream;
pub(crate) use allhands_session::data_plane::trees::{
    Check, NamedPaths, RunFiles, expand_home, resolved,
};

use super::link::Link;

/// Splits the value of an environment variable at colons and commas.
pub(crate) fn split_env_list(name: &str) -> Vec<PathBuf> {
    let all = std::env::var_os(name).unwrap_or_default();
    let items = all.as_bytes().split(|byte| b":,".contains(byte)).filter(|item| !item.is_empty());
    items.map(|item| OsStr::from_bytes(item).into()).collect()
}

/// The working directory as tasks get it by default, if they do.
pub(crate) fn current_default_folder() -> Result<Option<DefaultFolder>> {
    default_folder::current(&[]).map_err(|error| Error::files(error.to_string()))
}

impl Link {
    /// Describes `paths` and the program's libraries in `surroundings`, unless the tasks see them.
    pub(crate) fn add_files(
        &self,
        paths: &NamedPaths,
        check: Check,
        surroundings: &mut Surroundings,
    ) -> Result<()> {
        if !self.is_embedded() {
            paths.add_to(surroundings, check)?;
        }
        self.prepare_trees(&mut surroundings.trees)
    }

    /// Lets workers fetch the `trees` of a batch.
    pub(crate) fn prepare_trees(&self, trees: &mut Trees) -> Result<()> {
        self.blobs().data_plane().map_or(Ok(()), |plane| plane.prepare_batch_trees(trees))
    }
}
