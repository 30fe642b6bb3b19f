//! Judges whether remote tasks have [looked up](allhands_calls::lookups) files or environment
//! variables that only this program has. The checks read the disk, so they run on the thread that
//! writes output files.
//!
//! h5py and DuckDB look for a file even to replace it, so they cause a warning if the program still
//! has that output from an earlier run.

use std::path::{Path, PathBuf};

use allhands_calls::lookups::{self, Kind, Lookup};
use allhands_common::sorted::SortedSet;
use allhands_os::{file_system, variables};
use allhands_store::tree::stamp;
use allhands_variables::ALLHANDS_ENV;
use rustix::fs::{Access, access};

use crate::data_plane::trees;
use crate::libraries;

/// What has gone wrong with a file, for which sharing it is the remedy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Problem {
    Missing,
    LeftOut,
    NotListed,
    PossiblyMissing,
    WorkersOwn,
    Library,
    Unwritable,
    Lost,
    OnWorker,
}

impl Problem {
    pub(crate) fn describe(self, files: &str) -> String {
        let (before, after) = match self {
            Self::Missing => ("has looked for", ", which only this machine has"),
            Self::LeftOut => ("has looked for", ", which is sent only if it is named itself"),
            Self::NotListed => ("has searched a directory, and cannot have found", ""),
            Self::PossiblyMissing => ("has missed too many files to check each, and may lack", ""),
            Self::WorkersOwn => ("has used its worker's own", ", which may differ from yours"),
            Self::Library => ("has opened a library by name, and must use the path to get", ""),
            Self::Unwritable => ("could not write", ""),
            Self::Lost => ("has written", ", which is lost"),
            Self::OnWorker => ("has written", ", which stays on its worker"),
        };
        format!("a task {before} {files}{after}")
    }
}

/// Returns the problem and its file, if `lookup` would have ended differently on this machine.
pub(crate) fn problem_of(lookup: &Lookup) -> Option<(Problem, PathBuf)> {
    let Lookup { kind, path, found_on_worker, .. } = lookup;
    let problem = match kind {
        Kind::Missing if has_other_file(lookup) => Problem::Missing,
        // Any other file in a listed directory has appeared after the call was made.
        Kind::MissingInput if path.exists() && trees::is_left_out(path) => Problem::LeftOut,
        Kind::WorkerLocalFile if has_other_file(lookup) => Problem::WorkersOwn,
        Kind::LibraryMismatch if path.exists() && !libraries::non_system().contains(path) => {
            Problem::Library
        }
        Kind::Searched | Kind::TooManyLookups => return problem_of_search(lookup),
        Kind::Unwritable => {
            let directory = path.parent()?;
            access(if path.exists() { path } else { directory }, Access::WRITE_OK).ok()?;
            // Sharing would not help in a directory that the worker sees already.
            (!stamp::is_path_shared(found_on_worker, directory, None))
                .then_some(Problem::Unwritable)?
        }
        Kind::Lost => Problem::Lost,
        Kind::Written if !stamp::is_path_shared(found_on_worker, path, None) => Problem::OnWorker,
        _ => return None,
    };
    Some((problem, path.clone()))
}

fn problem_of_search(lookup: &Lookup) -> Option<(Problem, PathBuf)> {
    let found = lookup.found_on_worker.parse::<usize>().ok()?;
    let matches = lookups::glob_matches(&lookup.path, &lookup.detail);
    let all: Vec<_> = matches.take(found.saturating_add(1)).collect();
    let last = all.get(found)?;
    let listed = trees::listed_user_files();
    let unsent = all.iter().find(|one| {
        !listed.iter().any(|it| one.starts_with(it) || it.starts_with(one))
            || trees::is_left_out(one)
    });
    Some(match lookup.kind {
        // The files may be listed only for other calls.
        Kind::Searched => (Problem::NotListed, unsent.unwrap_or(last).clone()),
        _ => (Problem::PossiblyMissing, unsent?.clone()),
    })
}

/// Whether this machine has a file at the path of `lookup` that the task has not seen.
pub(crate) fn has_other_file(Lookup { path, found_on_worker, .. }: &Lookup) -> bool {
    path.exists() && !stamp::is_path_shared(found_on_worker, path, None)
}

/// Makes the outputs that tasks have written on a network file system visible on this machine.
pub(crate) fn refresh_written(lookups: &[Lookup], is_output: impl Fn(&Path) -> bool) {
    let written = lookups.iter().filter(|it| it.kind == Kind::WrittenInPlace);
    // The set's order puts each directory before its contents.
    let paths: SortedSet<_> =
        written.filter(|it| is_output(&it.path)).flat_map(|it| it.path.ancestors()).collect();
    for path in paths.into_iter().filter(|it| is_output(it) || !it.exists()) {
        file_system::refresh(path);
    }
}

/// Returns a warning if the environment variable `name`, which a task has found unset, is set in
/// this program.
pub(crate) fn env_variable_warning(name: &str) -> Option<String> {
    if name == "*" {
        return whole_environment_warning();
    }
    (std::env::var_os(name).is_some() && !is_machine_variable(name)).then(|| {
        format!(
            "a task has read the variable {name}, which it does not get: those of the shell stay \
             here, since they may be secrets. To send it, use the option `env`, or set \
             {ALLHANDS_ENV}={name}"
        )
    })
}

/// The warning for a task that has read its whole environment. Users who set `ALLHANDS_ENV` already
/// know that other variables are not sent, and get no warning.
fn whole_environment_warning() -> Option<String> {
    let assigned = variables::assigned();
    let inherited = std::env::vars_os().filter(|variable| !assigned.contains(variable));
    let names = inherited.filter_map(|(name, _)| name.into_string().ok());
    let mut names: Vec<_> = names.filter(|name| !is_machine_variable(name)).collect();
    names.sort();
    (!names.is_empty() && std::env::var_os(ALLHANDS_ENV).is_none()).then(|| {
        format!(
            "a task has read all of its variables, but those of the shell stay here, since they \
             may be secrets: {}. Set {ALLHANDS_ENV} to the names that tasks need, or to nothing",
            names.join(", ")
        )
    })
}

fn is_machine_variable(name: &str) -> bool {
    variables::is_of_login(name.as_bytes())
}
