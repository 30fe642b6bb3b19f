//! Adds and removes layers, and changes them between tasks.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use allhands_common::sorted::SortedSet;
use allhands_os::sync::Mutex;
use allhands_store::attributes::to_system_time;
use allhands_store::folder::Entry;
use allhands_store::tree::under_root;
use allhands_worker::folder::mount::{FileSystem, Layer, LayerConfig, LayerUsages};
use fuser::{INodeNo, Notifier};

use crate::node::{Body, DIRECTORY_MODE, Data, Directory, LayerState, Node, NodeId, now};
use crate::tree::{ROOT, SharedTree, Tree};

/// The offset that asks the kernel to drop only the attributes of an inode, and not its pages.
const ATTRIBUTES_ONLY: i64 = -1;

#[derive(Debug, Clone)]
pub(crate) struct Layers {
    pub(crate) tree: SharedTree,
    pub(crate) notifier: Notifier,
}

#[derive(Debug)]
struct MountedLayer {
    layers: Layers,
    state: Arc<LayerState>,
}

/// What the kernel must drop from its caches. It is told without the tree's lock, since it may wait
/// for a request to be answered.
#[derive(Default)]
struct Stale {
    names: Vec<(NodeId, OsString)>,
    directories: BTreeSet<NodeId>,
}

impl FileSystem for Layers {
    fn add_layer(&self, config: LayerConfig) -> io::Result<Arc<dyn Layer>> {
        let state = Arc::new(LayerState {
            version: config.version.into(),
            config,
            records: Mutex::default(),
            copy_turn: tokio::sync::Mutex::default(),
            memory_bytes: 0.into(),
        });
        let layer = MountedLayer { layers: self.clone(), state };
        layer.add_skeleton(ROOT, layer.name(), "/".as_ref())?;
        Ok(Arc::new(layer))
    }
}

impl MountedLayer {
    fn name(&self) -> &OsStr {
        self.state.config.name.as_ref()
    }

    /// Adds what the skeleton has at `path` to the directory `parent`.
    fn add_skeleton(&self, parent: NodeId, name: &OsStr, path: &Path) -> io::Result<()> {
        let place = under_root(&self.state.config.skeleton, path);
        let stat = place.symlink_metadata()?;
        let body = if stat.is_dir() {
            Body::Directory(Directory {
                source: Some(path.into()),
                is_kept: true,
                ..Directory::default()
            })
        } else if stat.is_symlink() {
            Body::Link(place.read_link()?.into())
        } else {
            Body::File(Data::Disk { path: place.as_path().into(), bytes: stat.len() })
        };
        let mut node = Node {
            modified: stat.modified()?,
            // Such a file may be a hard link into the worker's copy of the environment.
            is_read_only: stat.permissions().readonly(),
            ..Node::new(Arc::clone(&self.state), body, stat.mode() as u16 & 0o777)
        };
        let id = self.layers.tree.with(|tree| {
            if let Some(entry @ Entry::Directory { .. }) = tree.entry(&self.state, path) {
                node.take_attributes(entry.attributes());
            }
            tree.insert((parent, name), |_| node)
        });
        let id = id.map_err(|errno| io::Error::from_raw_os_error(errno.code()))?;
        for entry in stat.is_dir().then(|| fs::read_dir(place)).transpose()?.into_iter().flatten() {
            let name = entry?.file_name();
            self.add_skeleton(id, &name, &path.join(&name))?;
        }
        Ok(())
    }

    /// The files that are open for writing.
    fn open_paths(&self, tree: &Tree) -> Vec<PathBuf> {
        let writers = self.state.records.lock().writers.clone();
        let nodes = writers.iter().filter_map(|id| tree.nodes.get(id));
        nodes.flat_map(|node| tree.paths_of(node)).collect()
    }

    /// The node at `path`, if a task has looked it up.
    fn find(&self, tree: &mut Tree, path: &Path) -> Option<NodeId> {
        let mut names = [self.name()].into_iter().chain(path.iter().skip(1));
        names.try_fold(ROOT, |parent, name| *tree.directory(parent).ok()?.entries.get(name)?)
    }

    /// Makes the node at `path` that of the shown version.
    fn reset(&self, tree: &mut Tree, path: &Path, stale: &mut Stale) -> Option<()> {
        let name = path.file_name()?;
        let parent = self.find(tree, path.parent()?)?;
        let current = tree.directory(parent).ok()?.entries.get(name).copied();
        // Python's importer lists a directory again only if its time has changed.
        let above =
            tree.entry(&self.state, path.parent()?).and_then(|it| it.attributes()?.modified);
        tree.node(parent).ok()?.set_times(above.map_or_else(now, to_system_time));
        stale.directories.insert(parent);
        let entry = tree.entry(&self.state, path);
        // A directory keeps its node, since it may be a mount point or a working directory.
        if let Some(id) = current?
            && let Ok(directory) = tree.directory(id)
            && entry
                .as_ref()
                .map_or(directory.is_kept, |entry| matches!(entry, Entry::Directory { .. }))
        {
            directory.source = Some(path.into());
            let node = tree.node(id).ok()?;
            (node.mode, node.owner) = (DIRECTORY_MODE, None);
            node.take_attributes(entry.and_then(|entry| entry.attributes()));
            stale.directories.insert(id);
        } else {
            tree.discard((parent, name));
            stale.names.push((parent, name.into()));
        }
        Some(())
    }

    fn change<T>(&self, change: impl FnOnce(&mut Tree, &mut Stale) -> T) -> T {
        let mut stale = Stale::default();
        let done = self.layers.tree.with(|tree| change(tree, &mut stale));
        // These fail only if the mount is gone.
        for (parent, name) in stale.names {
            _ = self.layers.notifier.inval_entry(INodeNo(parent), &name);
        }
        for directory in stale.directories {
            _ = self.layers.notifier.inval_inode(INodeNo(directory), ATTRIBUTES_ONLY, 0);
        }
        done
    }
}

impl Layer for MountedLayer {
    fn show(&self, version: u32, kept: &SortedSet<PathBuf>) -> Vec<PathBuf> {
        self.change(|tree, stale| {
            let before = self.state.version.swap(version, Ordering::Relaxed);
            let paths = self.layers.tree.contents.history().differences(before, version);
            let mut kept = kept.clone();
            kept.extend(self.state.records.lock().usages.changes.keys().cloned());
            let leads_to_kept = |path: &PathBuf| {
                kept.range(path.clone()..).next().is_some_and(|below| below.starts_with(path))
            };

            for path in &paths {
                let stays_directory =
                    || matches!(tree.entry(&self.state, path), Some(Entry::Directory { .. }));
                if !leads_to_kept(path) || stays_directory() {
                    self.reset(tree, path, stale);
                }
            }
            paths
        })
    }

    fn take_usages(&self) -> LayerUsages {
        // What was written to a file that is still open may be only in the kernel's pages. It
        // writes them back before it drops them.
        let open = BTreeSet::from_iter(self.state.records.lock().writers.clone());
        for node in open {
            _ = self.layers.notifier.inval_inode(INodeNo(node), 0, 0);
        }
        self.layers
            .tree
            .with(|tree| LayerUsages { open: self.open_paths(tree), ..self.state.take_usages() })
    }

    fn revert(&self, paths: Vec<PathBuf>, kept_directories: Vec<PathBuf>) {
        self.state.memory_bytes.store(0, Ordering::Relaxed);
        self.change(|tree, stale| {
            for path in &kept_directories {
                if let Some(Ok(directory)) = self.find(tree, path).map(|id| tree.directory(id)) {
                    directory.is_kept = true;
                }
            }
            for path in kept_directories.iter().chain(&paths) {
                self.reset(tree, path, stale);
                // A process in the background may have written it again.
                self.state.records.lock().usages.changes.remove(path);
            }
        });
    }
}

impl Drop for MountedLayer {
    fn drop(&mut self) {
        self.change(|tree, stale| {
            tree.discard((ROOT, self.name()));
            stale.names.push((ROOT, self.name().into()));
        });
    }
}
