//! Which of the program's [checkpoints](allhands_store::tree::checkpoints) its tasks see, and the
//! warnings about the others.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use allhands_common::sorted::SortedSet;
use allhands_os::sync::Mutex;
use allhands_store::tree::Kind;
pub use allhands_store::tree::checkpoints::containing;

use crate::driver::spell;
use crate::warning_queue;

/// A root of a folder.
type Input = (OsString, Kind);

/// Changes the `inputs` of a folder so that only `files` and `outputs` reveal a checkpoint.
/// `resolve` follows the links in a path.
pub(crate) fn adjust_inputs(
    inputs: &mut Vec<Input>,
    outputs: &[PathBuf],
    resolve: impl Fn(&Path) -> PathBuf,
) {
    let sent = inputs.iter().filter(|(_, kind)| *kind != Kind::Empty);
    let sent: Vec<_> = sent.map(|(root, _)| resolve(root.as_ref())).collect();
    inputs.retain(|(root, kind)| {
        *kind != Kind::Shared || containing(&resolve(root.as_ref())).is_none()
    });
    for output in outputs {
        let real = resolve(output);
        // As ever, tasks read an output only if it is in a folder that they get.
        if containing(&real).is_some() && sent.iter().any(|root| real.starts_with(root)) {
            inputs.push((output.into(), Kind::Shared));
            // Tasks need its directory, even if they are the first to write the output.
            let directory = output.ancestors().skip(1).find(|it| it.is_dir());
            inputs.extend(directory.map(|it| (it.into(), Kind::Empty)));
        }
    }
}

/// The checkpoint that hides `path` from tasks whose folder has these `roots`.
pub(crate) fn hiding(
    path: &Path,
    mut roots: impl Iterator<Item = PathBuf>,
) -> Option<&'static Path> {
    let reveals =
        |root: &Path, checkpoint: &Path| path.starts_with(root) && root.starts_with(checkpoint);
    containing(path).filter(|checkpoint| !roots.any(|root| reveals(&root, checkpoint)))
}

/// The cure for a task that needs `checkpoint`.
pub(crate) fn advice(checkpoint: &Path, is_write: bool) -> String {
    let path = spell(checkpoint);
    let flags = match is_write {
        true => format!("write there, add `--outputs {path}`"),
        false => {
            format!("read there, add `--files {path}`, or to let them write, `--outputs {path}`")
        }
    };
    format!("Checkpoints are the program's own. To let tasks {flags}")
}

/// Warns that a task has done `what`, once for reading and once for writing each checkpoint.
pub(crate) fn warn(checkpoint: &'static Path, is_write: bool, what: impl FnOnce() -> String) {
    static WARNED: Mutex<SortedSet<(&Path, bool)>> = Mutex::new(SortedSet::new());
    if WARNED.lock().insert((checkpoint, is_write)) {
        warning_queue::warn(format!("{}. {}", what(), advice(checkpoint, is_write)));
    }
}
