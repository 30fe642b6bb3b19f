//! Clears a program's outputs of unreadable files, which would fail its task, and of the originals
//! that its session has kept. Also finds the new links, pipes and sockets, which do not come back.

use std::collections::BTreeSet;
use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use allhands_common::options::placement::WORKSPACE_ROOT;
use allhands_common::options::process::{placement, surroundings};
use allhands_os::observe::unobserved;
use allhands_store::folder::ORIGINALS_DIRECTORY;
use allhands_store::tree::under_root;

/// What the outputs have that cannot travel.
#[derive(Debug, Default)]
pub(super) struct UnsendableFiles {
    /// Each comes with its target if it is a link.
    special: BTreeSet<(PathBuf, Option<PathBuf>)>,
    /// These have been made readable.
    unreadable: Vec<PathBuf>,
}

/// The directory that stands for `/`, unless the program uses the user's folder itself.
pub(super) fn workspace_root() -> Option<PathBuf> {
    Some(placement().workspace.as_ref()?.join(WORKSPACE_ROOT))
}

impl UnsendableFiles {
    pub(super) fn find() -> Self {
        let mut found = Self::default();
        if let Some(root) = workspace_root() {
            for output in &surroundings().files.outputs {
                unobserved(|| found.walk(&root, output.to_path_buf()));
            }
        }
        found
    }

    /// What cannot be read is skipped, since the task's end reports that.
    fn walk(&mut self, root: &Path, path: PathBuf) {
        let place = under_root(root, &path);
        let Ok(stat) = place.symlink_metadata() else { return };
        if path.ends_with(ORIGINALS_DIRECTORY) {
            _ = fs::remove_dir_all(place);
            return;
        }
        if !stat.is_dir() && !stat.is_file() {
            self.special.insert((path, place.read_link().ok()));
            return;
        }
        let needed = if stat.is_dir() { 0o500 } else { 0o400 };
        if stat.mode() & needed != needed && add_permissions(&place, &stat, needed).is_ok() {
            self.unreadable.push(path.clone());
        }
        if stat.is_dir() {
            for entry in fs::read_dir(place).into_iter().flatten().flatten() {
                self.walk(root, path.join(entry.file_name()));
            }
        }
    }

    /// Clears the outputs again, and returns a notice for everything that has appeared since.
    pub(super) fn clear_new(&self) -> Vec<String> {
        let now = Self::find();
        let mut notices = Vec::new();
        for (path, _) in now.special.difference(&self.special) {
            let path = path.display();
            notices.push(format!("{path} does not come back: it is a link, a pipe or a socket"));
        }
        for path in now.unreadable {
            notices.push(format!("{} comes back readable for its owner", path.display()));
        }
        notices
    }
}

fn add_permissions(place: &Path, stat: &Metadata, bits: u32) -> io::Result<()> {
    fs::set_permissions(place, Permissions::from_mode(stat.mode() | bits))
}
