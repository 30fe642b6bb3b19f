//! Reads `ALLHANDS_FILES`, `ALLHANDS_OUTPUTS` and `ALLHANDS_ENV`. These give tasks input files,
//! output paths and environment variables, with no change to the program.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{self, PathBuf};
use std::sync::LazyLock;

use allhands_common::options::BatchOptions;
use allhands_common::options::environment::DIRECTORY_REMOVAL_COUNT;
use allhands_os::hex;
use allhands_session::data_plane::trees;

use crate::cluster::Cluster;
use crate::function::call::{CallOptions, InputsDigest, ParallelOptions};

/// Settings from environment variables, which apply to every call of the program.
#[derive(Debug, Default)]
pub struct EnvSettings {
    /// `ALLHANDS_FILES`, as absolute paths. They need not exist yet.
    pub files: Vec<PathBuf>,
    /// `ALLHANDS_OUTPUTS`, as absolute paths.
    pub outputs: Vec<PathBuf>,
    /// The environment variables that `ALLHANDS_ENV` lists, with their values.
    pub env: Vec<(String, String)>,
}

impl EnvSettings {
    /// Reads the environment variables. Relative paths are resolved against the working directory.
    pub fn from_env() -> Self {
        let paths =
            |name| split_env_list(name).iter().filter_map(|it| path::absolute(it).ok()).collect();
        let variable = |name: &PathBuf| Some((name.to_str()?.into(), std::env::var(name).ok()?));
        Self {
            files: paths("ALLHANDS_FILES"),
            outputs: paths("ALLHANDS_OUTPUTS"),
            env: split_env_list("ALLHANDS_ENV").iter().filter_map(variable).collect(),
        }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.files.is_empty() && self.outputs.is_empty() && self.env.is_empty()
    }

    /// Returns the files that exist now. The program may create the others later.
    pub(crate) fn existing_files(&self) -> Vec<PathBuf> {
        self.files.iter().filter(|path| path.exists()).cloned().collect()
    }

    /// Returns the options that apply these settings to a single call on `cluster`. `is_cached`
    /// says whether the call has a cache key.
    pub(crate) fn for_single_call(
        &self,
        cluster: &Cluster,
        is_cached: bool,
    ) -> crate::Result<ParallelOptions> {
        let files = self.existing_files();
        let mut options = BatchOptions::from(self.env.clone());
        if let Some(plane) = cluster.blobs().data_plane() {
            add_files_and_outputs(&files, &self.outputs, &mut options)?;
            plane.prepare_batch_trees(&mut options.trees)?;
        }
        let settings_digest = match is_cached || InputsDigest::is_needed_by_tasks() {
            true => InputsDigest::compute(&self.env, &files, &self.outputs, None)?,
            false => None,
        };
        options.env.extend(settings_digest.as_ref().map(InputsDigest::env_variable));
        Ok(ParallelOptions {
            inputs_digest: settings_digest,
            ..ParallelOptions::new(CallOptions::UNSET, options, None)
        })
    }
}

/// Splits the value of an environment variable at colons and commas.
fn split_env_list(name: &str) -> Vec<PathBuf> {
    let all = std::env::var_os(name).unwrap_or_default();
    let items = all.as_bytes().split(|byte| b":,".contains(byte)).filter(|item| !item.is_empty());
    items.map(|item| OsStr::from_bytes(item).into()).collect()
}

/// The settings with which a Rust program started. The settings are empty in a task, whose calls
/// inherit those of the task, and in Python, which reads the environment variables itself.
pub(crate) fn at_startup() -> &'static EnvSettings {
    static SETTINGS: LazyLock<EnvSettings> = LazyLock::new(|| {
        let is_interpreter = allhands_session::program::SCRIPT.get().is_some();
        if allhands_executor::is_executor() || is_interpreter {
            EnvSettings::default()
        } else {
            EnvSettings::from_env()
        }
    });
    &SETTINGS
}

/// Adds the files that tasks read, and the outputs that they write, to the options of a batch for a
/// remote cluster.
pub(crate) fn add_files_and_outputs(
    files: &[PathBuf],
    outputs: &[PathBuf],
    options: &mut BatchOptions,
) -> crate::Result<()> {
    if !outputs.is_empty() {
        options.output_paths_hex = Some(hex::encode_paths(&trees::resolved(outputs)?));
        options.env.push((
            DIRECTORY_REMOVAL_COUNT.into(),
            allhands_calls::outputs::poll_removal_count().to_string(),
        ));
    }
    if !files.is_empty() || !outputs.is_empty() {
        options.trees.files.id_and_fingerprints = Some(trees::files(files, outputs)?);
    }
    Ok(())
}
