//! Reads `ALLHANDS_SHARE`, `ALLHANDS_FILES`, `ALLHANDS_OUTPUTS` and `ALLHANDS_ENV`. These give
//! tasks input files, output paths and environment variables, with no change to the program.

use std::path::{self, PathBuf};
use std::sync::{Arc, LazyLock};

use allhands_common::options::surroundings::DefaultFolder;
use allhands_portable::sync::Mutex;

use allhands_common::options::{BatchOptions, Surroundings};
use allhands_variables::{ALLHANDS_ENV, ALLHANDS_FILES, ALLHANDS_OUTPUTS, ALLHANDS_SHARE};

use crate::backend::files::{
    Check, NamedPaths, current_default_folder, expand_home, split_env_list,
};
use crate::backend::{process, task};
use crate::cluster::Cluster;
use crate::function::call::{CallOptions, InputsDigest, ParallelOptions};

/// Settings from environment variables, which apply to every call of the program.
#[derive(Debug, Default)]
pub struct EnvSettings {
    /// The paths, made absolute. They need not exist yet.
    pub paths: NamedPaths,
    /// The environment variables that `ALLHANDS_ENV` lists, with their values.
    pub env: Vec<(String, String)>,
}

impl EnvSettings {
    /// Reads the environment variables. Relative paths are resolved against the working directory.
    pub fn from_env() -> Self {
        let paths = |name| {
            split_env_list(name)
                .into_iter()
                .filter_map(|it| path::absolute(expand_home(it)).ok())
                .collect()
        };
        let variable = |name: &PathBuf| Some((name.to_str()?.into(), std::env::var(name).ok()?));
        let (files, outputs): (Vec<_>, Vec<_>) = (paths(ALLHANDS_FILES), paths(ALLHANDS_OUTPUTS));
        let wants_default =
            files.is_empty() && outputs.is_empty() && std::env::var_os(ALLHANDS_SHARE).is_none();
        Self {
            paths: NamedPaths { files, outputs, shared: paths(ALLHANDS_SHARE), wants_default },
            env: split_env_list(ALLHANDS_ENV).iter().filter_map(variable).collect(),
        }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.paths.is_empty() && self.env.is_empty() && !self.paths.wants_default
    }

    /// Returns the paths without the `files` that do not exist. The program may create those later.
    pub(crate) fn current_paths(&self) -> NamedPaths {
        let mut paths = self.paths.clone();
        paths.files.retain(|path| path.exists());
        paths
    }

    /// Returns the options that apply these settings to a single call on `cluster`. `is_cached`
    /// says whether the call has a cache key.
    pub(crate) fn for_single_call(
        &self,
        cluster: &Cluster,
        is_cached: bool,
    ) -> crate::Result<Option<Arc<ParallelOptions>>> {
        if !self.paths.is_empty() || !self.env.is_empty() {
            return Ok(Some(self.to_options(cluster, is_cached)?.into()));
        }
        if cluster.is_embedded() {
            return Ok(None);
        }

        // Most programs have no settings, and their folder seldom changes between two calls.
        static LAST: Mutex<Option<(DefaultFolder, Arc<ParallelOptions>)>> = Mutex::new(None);
        let Some(folder) = current_default_folder()? else { return Ok(None) };
        let mut last = LAST.lock();
        if last.as_ref().is_none_or(|(before, _)| *before != folder) {
            let mut surroundings = Surroundings::default();
            self.paths.add_to(&mut surroundings, Check::Events)?;
            *last = Some((
                folder,
                ParallelOptions::new(CallOptions::UNSET, surroundings.into(), None).into(),
            ));
        }
        Ok(last.as_ref().map(|(_, options)| Arc::clone(options)))
    }

    fn to_options(&self, cluster: &Cluster, is_cached: bool) -> crate::Result<ParallelOptions> {
        let paths = self.current_paths();
        let mut surroundings = Surroundings::with_variables(self.env.clone());
        cluster.link().add_files(&paths, Check::Events, &mut surroundings)?;
        let settings_digest = match is_cached || InputsDigest::is_needed_by_tasks() {
            true => InputsDigest::compute(&self.env, &paths, Check::Events, None)?,
            false => None,
        };
        surroundings.inputs_digest = settings_digest.and_then(InputsDigest::to_bytes);

        let options = BatchOptions { inputs: paths.inputs(), ..surroundings.into() };
        Ok(ParallelOptions {
            inputs_digest: settings_digest,
            ..ParallelOptions::new(CallOptions::UNSET, options, None)
        })
    }
}

/// The settings with which a Rust program started. The settings are empty in a task, whose calls
/// inherit those of the task, and in Python, which reads the environment variables itself.
pub(crate) fn at_startup() -> &'static EnvSettings {
    static NONE: LazyLock<EnvSettings> = LazyLock::new(EnvSettings::default);
    static OF_PROGRAM: LazyLock<EnvSettings> = LazyLock::new(EnvSettings::from_env);
    if task::is_running() || process::is_interpreter() { &NONE } else { &OF_PROGRAM }
}
