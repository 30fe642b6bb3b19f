//! Tells a [driver](allhands_common::wire::driver) what its program has changed, while that runs.
//! The driver saves those files itself, so its task has no outputs.

use std::fs::Metadata;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use allhands_calls::outputs::attributes::OutputAttributes;
use allhands_common::wire::folder::Attributes;
use allhands_store::attributes;
use allhands_store::folder::ORIGINALS_DIRECTORY;
use allhands_store::tree::under_root;

use super::ledger::Circumstances;
use super::{Layout, current};
use crate::full_disk::{self, DiskWatch};

/// A file or directory that differs from what the program has found.
#[derive(Debug)]
pub struct ChangedPath {
    pub path: PathBuf,
    /// `None` if it was removed.
    pub stat: Option<Metadata>,
    pub attributes: OutputAttributes,
    /// For a shared path, the time of the file that the program has found there, or 0.
    pub seen_at: Option<SystemTime>,
    /// Whether it lies outside the outputs.
    pub is_stray: bool,
}

/// Lists all that the program has changed so far.
///
/// # Errors
/// The workspace cannot be listed.
pub fn changed_paths() -> io::Result<Vec<ChangedPath>> {
    let Some(workspace) = current() else { return Ok(Vec::new()) };
    let layout = &workspace.layout;
    let Some(root) = &layout.root else { return Ok(Vec::new()) };
    let outputs = workspace.outputs.as_ref();
    let outputs = outputs.map(|it| it.lock().changed_so_far(layout, &workspace.updates));
    let strays = workspace.stray_scanner.lock().all_strays(layout, root);
    let strays = strays.into_iter().map(|path| (path, Circumstances::default()));
    let all = outputs.transpose()?.into_iter().flat_map(|(changed, _)| changed).chain(strays);
    let all = all.filter(|(path, _)| !path.iter().any(|name| name == ORIGINALS_DIRECTORY));
    Ok(all.filter_map(|(path, circumstances)| examine(layout, root, path, circumstances)).collect())
}

fn examine(
    layout: &Layout,
    root: &Path,
    path: PathBuf,
    Circumstances { plain_mode, is_update, is_behind_link, time_at_start }: Circumstances,
) -> Option<ChangedPath> {
    let stat = under_root(root, &path).symlink_metadata().ok().filter(|_| !is_behind_link);
    let is_stray = !layout.is_output(&path);
    let attributes = match &stat {
        // The log of a database is listed as removed even if there never was one.
        None if is_stray || time_at_start.is_none() && !layout.is_shared(&path) => return None,
        None => Attributes { mode: 0, modified: None },
        // A directory keeps its time too, by which programs find their latest checkpoint.
        Some(stat) if stat.is_dir() || stat.is_file() => attributes::of(stat),
        Some(_) => return None,
    };
    let changed_bits = plain_mode.map_or(0, |mode| mode ^ attributes.mode);
    Some(ChangedPath {
        seen_at: layout.is_shared(&path).then(|| time_at_start.unwrap_or(SystemTime::UNIX_EPOCH)),
        attributes: OutputAttributes { attributes, changed_bits, is_update },
        path,
        stat,
        is_stray,
    })
}

/// Whether a disk that the program writes to is full.
pub fn is_disk_full() -> bool {
    let watch = DiskWatch::start();
    full_disk::check(None);
    watch.was_full()
}

/// Lets the running task end without outputs. This process must run no further task.
pub fn send_no_outputs() {
    if let Some(outputs) = current().and_then(|workspace| workspace.outputs.as_ref()) {
        outputs.lock().inheritance = None;
    }
}
