//! Tells a [driver](allhands_common::wire::driver) what its program has changed, while that runs.
//! The driver saves those files itself, so its task has no outputs.

mod notes;

use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

pub use allhands_calls::observed_program::start as observe_program;
use allhands_calls::outputs::appends::AppendId;
use allhands_calls::outputs::attributes::OutputAttributes;
use allhands_calls::outputs::change::FileKind;
use allhands_common::options::process::{placement, surroundings};
use allhands_common::wire::folder::Attributes;
use allhands_os::observe::unobserved;
use allhands_store::attributes;
use allhands_store::folder::ORIGINALS_DIRECTORY;
use allhands_store::tree::under_root;

use super::ledger::Circumstances;
use super::writing::Manner;
use super::{Layout, current};
use crate::full_disk::{self, DiskWatch};
use crate::tasks::TaskHandle;
pub use notes::Notes;

/// The program compares each file that it finds with this many paths.
const SENT_PATHS_MAX: usize = 32;

/// A file or directory that differs from what the program has found.
#[derive(Debug)]
pub struct ChangedPath {
    pub path: PathBuf,
    /// `None` if it was removed.
    pub stat: Option<Metadata>,
    pub kind: FileKind,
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
pub fn changed_paths(notes: &Notes) -> io::Result<Vec<ChangedPath>> {
    let Some(workspace) = current() else { return Ok(Vec::new()) };
    let layout = &workspace.layout;
    let Some(root) = &layout.root else { return Ok(Vec::new()) };
    let outputs = workspace.changed_so_far();
    let strays = workspace.stray_scanner.lock().all_strays(layout, root);
    let strays = strays.into_iter().map(|path| (path, Circumstances::default()));
    let all = outputs?.0.into_iter().chain(strays);
    let all = all.filter(|(path, _)| !path.iter().any(|name| name == ORIGINALS_DIRECTORY));
    let mut changed: Vec<_> = all
        .filter_map(|(path, circumstances)| examine(layout, root, path, circumstances))
        .collect();

    // All saves have the same id for the rows, so that the user's file gets each of them once.
    let task = TaskHandle::only_running().map(|handle| handle.workspace_task().first_run);
    let id = task.filter(|_| is_understood()).map(|task| AppendId::new(task, 0, true));
    let Some(id) = id else { return Ok(changed) };

    let is_file = |file: &&mut ChangedPath| file.stat.as_ref().is_some_and(Metadata::is_file);
    for file in changed.iter_mut().filter(is_file).filter(|file| !file.is_stray) {
        if !layout.is_shared(&file.path) {
            if notes.has_only_appended(&file.path) {
                file.kind = FileKind::Append(id);
            }
        } else if let Some(after_bytes) = extended_after(root, &file.path, notes) {
            file.kind = FileKind::Extended { id, after_bytes };
        }
    }
    Ok(changed)
}

/// The length with which a shared file was sent, if the program has only added to that.
fn extended_after(root: &Path, path: &Path, notes: &Notes) -> Option<u64> {
    let sent = under_root(placement().trees.files.copy.as_deref()?, path);
    let bytes = sent.metadata().map_or(0, |stat| stat.len());

    // A process that is not observed may have rewritten it.
    let hash_of_start = |file: &Path| {
        let start = File::open(file).ok()?.take(bytes);
        Some(blake3::Hasher::new().update_reader(start).ok()?.finalize())
    };
    let has_start = || bytes == 0 || hash_of_start(&sent) == hash_of_start(&under_root(root, path));
    (notes.has_only_extended(path, bytes > 0) && unobserved(has_start)).then_some(bytes)
}

/// The pipes and sockets that the program has left, and the links that cannot come back.
///
/// # Errors
/// The workspace cannot be listed.
pub fn special_paths() -> io::Result<Vec<PathBuf>> {
    let Some((workspace, root)) = current().and_then(|it| Some((it, it.layout.root.as_ref()?)))
    else {
        return Ok(Vec::new());
    };
    let (changed, mut special) = workspace.changed_so_far()?;
    let is_link = |path: &PathBuf| under_root(root, path).is_symlink();
    special.extend(changed.into_keys().filter(|path| !is_understood() && is_link(path)));
    Ok(special)
}

/// The outermost places that have the user's own files, as the program reaches them.
pub fn sent_paths() -> Vec<PathBuf> {
    let Some(workspace) = current() else { return Vec::new() };
    let layout = &workspace.layout;
    let inputs = layout.inputs.iter().filter(|input| !layout.is_output(input));
    let on_worker = |path: &PathBuf| match workspace.observer.roots.first() {
        Some(root) => under_root(root, path),
        None => path.clone(),
    };
    layout.outputs.iter().chain(inputs).take(SENT_PATHS_MAX).map(on_worker).collect()
}

/// Whether whoever collects the job takes links and appends.
fn is_understood() -> bool {
    surroundings().driver.made_at_ns.is_some()
}

fn examine(
    layout: &Layout,
    root: &Path,
    path: PathBuf,
    Circumstances { plain_mode, manner, is_behind_link, time_at_start, .. }: Circumstances,
) -> Option<ChangedPath> {
    let stat = under_root(root, &path).symlink_metadata().ok().filter(|_| !is_behind_link);
    let is_stray = !layout.is_output(&path);
    let attributes = match &stat {
        // The log of a database is listed as removed even if there never was one.
        None if is_stray || time_at_start.is_none() && !layout.is_shared(&path) => return None,
        None => Attributes { mode: 0, modified: None },
        // A directory keeps its time too, by which programs find their latest checkpoint.
        Some(stat) if stat.is_dir() || stat.is_file() => attributes::of(stat),
        Some(stat) if stat.is_symlink() && !is_stray && is_understood() => {
            Attributes { modified: None, ..attributes::of(stat) }
        }
        Some(_) => return None,
    };
    let is_link = stat.as_ref().is_some_and(Metadata::is_symlink);
    let changed_bits = plain_mode.filter(|_| !is_link).map_or(0, |mode| mode ^ attributes.mode);
    Some(ChangedPath {
        seen_at: layout.is_shared(&path).then(|| time_at_start.unwrap_or(SystemTime::UNIX_EPOCH)),
        attributes: OutputAttributes {
            attributes,
            changed_bits,
            is_update: manner == Manner::Update,
        },
        kind: if is_link { FileKind::Link } else { FileKind::Plain },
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
    if let Some(workspace) = current()
        && let Some(outputs) = &mut workspace.running.lock().outputs
    {
        outputs.sends_nothing = true;
    }
}
