//! Names the files because of which a named run begins afresh.

use std::path::PathBuf;

use allhands_common::sorted::SortedMap;
use allhands_os::sync::Mutex;
use allhands_session::checkpoints;
use allhands_session::driver::{self, spell};
use allhands_store::folder::inventory::{Differences, Inventory};

use super::file_lists::ListPlace;
use crate::cluster::Cluster;

/// How many of a process's `Parallel`s of one name keep a list. A loop may make thousands.
const LISTS_PER_NAME_MAX: usize = 4;

/// How many changed, new and removed files are named.
const NAMED_FILES_MAX: usize = 3;

/// Records the `files` with which `run` begins. Says how they differ from an earlier start's.
pub(super) fn record(
    run: &str,
    files: &Inventory,
    retention_ms: u64,
    cluster: &Cluster,
) -> Option<String> {
    static COUNTS: Mutex<SortedMap<String, usize>> = Mutex::new(SortedMap::new());
    let mut counts = COUNTS.lock();
    let count = counts.entry(run.into()).or_default();
    let number = std::mem::replace(count, *count + 1);
    drop(counts);
    if number >= LISTS_PER_NAME_MAX {
        return None;
    }
    describe(&ListPlace::new(cluster, run, number, retention_ms).replace(files)?)
}

fn describe(differences: &Differences) -> Option<String> {
    let Differences { changed, new, removed } = differences;
    let kinds = [("changed", changed), ("new", new), ("removed", removed)];
    let kinds = kinds.iter().filter(|(_, paths)| !paths.is_empty());
    let parts: Vec<_> =
        kinds.map(|(kind, paths)| format!("{kind}: {}", name_some(paths))).collect();
    let first = changed.iter().chain(new).chain(removed).next()?;
    let cure = match checkpoints::containing(first) {
        _ if !driver::is_present() => String::new(),
        Some(checkpoint) => format!(
            ". The checkpoint {} counts because `--files` or `--outputs` names it",
            spell(checkpoint)
        ),
        None => ". If only the program uses such a file, name it in `--checkpoints PATH`".into(),
    };
    Some(format!("Its files differ from an earlier start's ({}){cure}", parts.join("; ")))
}

fn name_some(paths: &[PathBuf]) -> String {
    let names: Vec<_> = paths.iter().take(NAMED_FILES_MAX).map(|path| spell(path)).collect();
    match paths.len() - names.len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}
