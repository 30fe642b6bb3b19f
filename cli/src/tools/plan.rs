//! What a worker must know to start the tools. All paths are those of the user's machine.

use std::ffi::{OsStr, OsString};
use std::path::Path;

use allhands_common::codec;
use allhands_common::options::BatchOptions;
use allhands_common::options::process::run_context;
use anyhow::Context;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Detached jobs store this, so it is a format on disk.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Plan {
    pub(super) launchers: Vec<Launcher>,
    /// The names and paths of the commands that the worker must have.
    pub(super) required: Vec<OsString>,
    /// What goes wrong on a worker that relocates, if anything does.
    pub(super) relocation_obstacle: Option<String>,
    pub(super) has_binaries: bool,
    /// The prefixes of the environments.
    pub(super) prefixes: Vec<OsString>,
    /// What their activation has set, and has put before and after the system's `PATH`.
    pub(super) variables: Vec<(OsString, OsString)>,
    pub(super) path_start: Vec<OsString>,
    pub(super) path_end: Vec<OsString>,
    /// Where all commands look for libraries.
    pub(super) searched_directories: Vec<OsString>,
    /// Where the tools without a launcher look for theirs, by absolute paths.
    pub(super) directories_of_paths: Vec<OsString>,
}

/// A script on the commands' `PATH` that starts one tool, with its libraries.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Launcher {
    pub(super) name: OsString,
    /// A relative path is one among the named files.
    pub(super) path: OsString,
    /// Whether `path` is the worker's own command.
    pub(super) is_of_worker: bool,
    /// Whether it is a script outside any environment.
    #[serde(skip)]
    pub(super) is_loose_script: bool,
    /// The interpreter in the tree that the first line names by its path, and its option.
    pub(super) interpreter: Option<(OsString, Option<OsString>)>,
    /// The directories of its own libraries. With `None`, it needs none of the system's either.
    pub(super) library_directories: Option<Vec<OsString>>,
}

/// Lets a program name the tools that its job has stored, instead of sending the worker's copy.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Inheritance {
    pub(super) plan: Plan,
    /// Options that only name the tree.
    pub(super) tree: BatchOptions,
}

impl Plan {
    pub(super) fn launches(&self, name: &OsStr) -> bool {
        self.launchers.iter().any(|launcher| launcher.name == name)
    }

    pub(super) fn require(&mut self, command: &OsStr) {
        if self.required.iter().all(|required| required != command) {
            self.required.push(command.into());
        }
    }

    /// Keeps the commands off workers that relocate.
    pub(super) fn pin(&mut self, obstacle: String) {
        self.relocation_obstacle.get_or_insert(obstacle);
    }
}

impl Launcher {
    pub(super) fn sent(name: &OsStr, path: &Path) -> Self {
        Self { name: name.into(), path: path.into(), ..Self::default() }
    }

    pub(super) fn of_worker(name: &OsStr, command: &OsStr) -> Self {
        Self { is_of_worker: true, ..Self::sent(name, command.as_ref()) }
    }
}

impl Inheritance {
    pub(super) fn of_this_program() -> anyhow::Result<Option<Self>> {
        run_context().tools.as_deref().map(decode).transpose()
    }

    pub(super) fn has_environment_with(&self, path: &Path) -> bool {
        self.plan.prefixes.iter().any(|prefix| path.starts_with(prefix))
    }
}

pub(super) fn encode(value: &impl Serialize) -> anyhow::Result<Bytes> {
    let mut bytes = Vec::new();
    codec::encode(value, &mut bytes)?;
    Ok(bytes.into())
}

pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> anyhow::Result<T> {
    let decoded = codec::decode(bytes).ok();
    decoded.context("cannot read the job's list of tools: give the worker the release of the job")
}
