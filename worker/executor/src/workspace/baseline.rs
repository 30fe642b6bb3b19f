//! Finds what a task has changed in the outputs, and undoes that for the next task.
//!
//! The *baseline* is what the outputs contain at the start of each task. For a mounted workspace
//! the worker knows it, and reports the changes. A copied one is listed and compared.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use allhands_common::options::variables::{FILES_TREE, tree_copy_variable};
use allhands_common::wire::folder::Item;
use allhands_store::tree::under_root;

use super::Layout;
use super::folder::{self, to_path};

/// The most task-created directories that are kept for later tasks, which may rely on directories
/// made by an initializer or an import. The limit exists because each is listed after every task.
const DIRECTORIES_KEPT_MAX: usize = 64;

/// What is at a path, in enough detail to notice a change.
#[derive(Debug, Clone, PartialEq, Eq)]
enum State {
    Directory,
    Link(PathBuf),
    /// The inode, the size, and the times of modification and change.
    File(u64, u64, [i64; 4]),
    /// A file or link of a mounted folder.
    Mounted,
}

impl State {
    fn new(root: &Path, path: &Path, stat: &Metadata) -> Self {
        if stat.is_dir() {
            Self::Directory
        } else if stat.is_symlink() {
            Self::Link(under_root(root, path).read_link().unwrap_or_default())
        } else {
            let times = [stat.mtime(), stat.mtime_nsec(), stat.ctime(), stat.ctime_nsec()];
            Self::File(stat.ino(), stat.len(), times)
        }
    }
}

/// What the running task has changed.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// The new directories, and the new or changed files.
    pub(super) written: BTreeMap<PathBuf, Metadata>,
    /// The paths that are gone, each with whether it was a directory.
    pub(super) removed: BTreeMap<PathBuf, bool>,
}

#[derive(Debug, Default)]
pub(super) struct Baseline {
    /// All of a copied workspace's baseline.
    states: BTreeMap<PathBuf, State>,
    /// The worker's copies of the files that have come after this process started.
    originals: BTreeMap<PathBuf, PathBuf>,
    kept_directories: BTreeSet<PathBuf>,
    /// The paths that the running task has changed in a mounted workspace, with their baseline.
    reported: BTreeMap<PathBuf, Item>,
}

impl Baseline {
    pub(super) fn new(layout: &Layout) -> io::Result<Self> {
        let mut baseline = Self::default();
        if let Some(root) = layout.root.as_ref().filter(|_| layout.mount().is_none()) {
            for (path, stat) in list_outputs(layout, root)? {
                baseline.states.insert(path.clone(), State::new(root, &path, &stat));
            }
        }
        Ok(baseline)
    }

    /// Makes what is at `path` in a copied workspace a part of the baseline.
    pub(super) fn add(&mut self, root: &Path, path: &Path) {
        match under_root(root, path).symlink_metadata() {
            Ok(stat) => self.states.insert(path.into(), State::new(root, path, &stat)),
            Err(_) => self.states.remove(path),
        };
    }

    /// Changes a copied workspace and its baseline for another version of the folder.
    pub(super) fn update(
        &mut self,
        layout: &Layout,
        root: &Path,
        path: &Path,
        item: &Item,
    ) -> io::Result<()> {
        let mut kept_below = self.kept_directories.iter().filter(|kept| kept.starts_with(path));
        if *item == Item::Nothing && kept_below.next().is_some() {
            return Ok(());
        }
        if *item != Item::Directory {
            for kept in self.kept_directories.extract_if(.., |kept| kept.starts_with(path)) {
                self.states.remove(&kept);
            }
        }

        folder::put(root, path, item, true, layout.relocation_reason.is_some())?;
        if let Item::File { original } = item {
            self.originals.insert(path.into(), to_path(original));
        }
        self.add(root, path);
        Ok(())
    }

    /// Whether the running task can have found this file or directory at its start.
    pub(super) fn contains(&self, layout: &Layout, path: &Path) -> bool {
        match layout.mount() {
            Some(_) => layout.is_input(path) || path.is_dir(),
            None => self.state_at_start(path).is_some(),
        }
    }

    fn state_at_start(&self, path: &Path) -> Option<&State> {
        match self.reported.get(path) {
            _ if self.kept_directories.contains(path) => Some(&State::Directory),
            Some(Item::Directory) => Some(&State::Directory),
            Some(Item::File { .. } | Item::Link { .. }) => Some(&State::Mounted),
            Some(Item::Nothing) | None => self.states.get(path),
        }
    }

    /// What the running task has changed so far.
    pub(super) fn changes(&mut self, layout: &Layout) -> io::Result<Changes> {
        let Some(root) = &layout.root else { return Ok(Changes::default()) };
        let (mut now, before): (BTreeMap<_, _>, Vec<_>) = match layout.mount() {
            Some(mount) => {
                self.reported.extend(mount.take_changes(|path| layout.is_output(path))?);
                self.reported.retain(|path, _| !path.iter().any(|name| name == "__pycache__"));
                let stat = |path: &PathBuf| {
                    Some((path.clone(), under_root(root, path).symlink_metadata().ok()?))
                };
                (self.reported.keys().filter_map(stat).collect(), self.reported.keys().collect())
            }
            None => (list_outputs(layout, root)?, self.states.keys().collect()),
        };
        let gone = before.into_iter().filter(|path| !now.contains_key(*path));
        let removed = gone
            .filter_map(|path| {
                Some((path.clone(), *self.state_at_start(path)? == State::Directory))
            })
            .collect();
        now.retain(|path, stat| self.state_at_start(path) != Some(&State::new(root, path, stat)));
        Ok(Changes { written: now, removed })
    }

    /// Restores the baseline after a task has made `changes`, but keeps a few new directories.
    /// `is_sent` means that the program receives them. Those of other tasks are not kept.
    pub(super) fn restore(
        &mut self,
        layout: &Layout,
        changes: &Changes,
        is_sent: bool,
        is_inherited: impl Fn(&Path) -> bool,
    ) -> io::Result<()> {
        let Some(root) = &layout.root else { return Ok(()) };
        self.kept_directories.retain(|path| !changes.removed.contains_key(path));
        let new = changes.written.iter().filter(|(path, stat)| {
            stat.is_dir()
                && self.state_at_start(path).is_none()
                && !path.ancestors().any(&is_inherited)
        });
        let room = DIRECTORIES_KEPT_MAX.saturating_sub(self.kept_directories.len());
        let kept: BTreeSet<_> = new.map(|(path, _)| path).take(room).collect();
        let reported = std::mem::take(&mut self.reported);
        // A directory that was not sent counts as made by the next task.
        for path in kept.iter().copied().cloned() {
            match (is_sent, layout.mount()) {
                (true, Some(_)) => _ = self.kept_directories.insert(path),
                (true, None) => {
                    self.add(root, &path);
                    self.kept_directories.insert(path);
                }
                (false, Some(_)) => _ = self.reported.insert(path, Item::Nothing),
                (false, None) => {}
            }
        }
        match layout.mount() {
            Some(_) if reported.is_empty() => Ok(()),
            Some(mount) => {
                let (kept, others) = reported
                    .keys()
                    .partition(|it| kept.contains(it) || self.kept_directories.contains(*it));
                mount.revert(others, kept)
            }
            None => {
                let paths = changes.written.keys().chain(changes.removed.keys());
                // New files go first, since a restored link would lead their paths elsewhere.
                let (old, new): (BTreeSet<_>, _) = paths
                    .filter(|it| !kept.contains(it))
                    .partition(|it| self.states.contains_key(*it));
                new.into_iter().rev().chain(old).try_for_each(|it| self.restore_copy(root, it))
            }
        }
    }

    fn restore_copy(&mut self, root: &Path, path: &Path) -> io::Result<()> {
        let place = under_root(root, path);
        if self.states.get(path) == Some(&State::Directory) {
            return folder::put(root, path, &Item::Directory, true, false);
        }
        folder::remove(&place)?;
        match self.states.get(path) {
            None => return Ok(()),
            Some(State::Link(target)) => symlink(target, place)?,
            Some(_) => {
                let tree =
                    std::env::var_os(tree_copy_variable(FILES_TREE)).filter(|it| !it.is_empty());
                let in_tree = tree.map(|tree| under_root(tree.as_ref(), path));
                // A module that was added later has no original.
                if let Some(original) =
                    self.originals.get(path).or(in_tree.as_ref()).filter(|it| it.exists())
                {
                    folder::copy(original, &place, 0o200)?;
                }
            }
        }
        self.add(root, path);
        Ok(())
    }
}

/// Lists all files and directories under the output paths.
fn list_outputs(layout: &Layout, root: &Path) -> io::Result<BTreeMap<PathBuf, Metadata>> {
    let mut all = BTreeMap::new();
    let mut unseen = layout.outputs.clone();
    while let Some(path) = unseen.pop() {
        let place = under_root(root, &path);
        let stat = match place.symlink_metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            stat => stat?,
        };
        for entry in stat.is_dir().then(|| fs::read_dir(place)).transpose()?.into_iter().flatten() {
            let name = entry?.file_name();
            unseen.extend((name != "__pycache__").then(|| path.join(name)));
        }
        all.insert(path, stat);
    }
    Ok(all)
}
