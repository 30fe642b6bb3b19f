//! The names in all layers of a mount. The kernel checks permissions, and that an operation suits
//! the types of its files, before it asks.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use allhands_common::wire::folder::{Usage, Writing};
use allhands_os::sync::Mutex;
use allhands_store::folder::Entry;
use allhands_store::tree::stamp::User;
use allhands_store::tree::under_root;
use allhands_worker::folder::Contents;
use allhands_worker::folder::mount::LayerConfig;
use fuser::{Errno, FileAttr, FileType, INodeNo};

use crate::common::CommonFiles;
use crate::node::{
    Body, Data, Directory, LayerState, Node, NodeId, Pages, common_inode, directory_attributes, now,
};

/// The directory of the layers, which is no node.
pub(crate) const ROOT: NodeId = INodeNo::ROOT.0;

const NAME_BYTES_MAX: usize = 255;

pub(crate) type Result<T> = std::result::Result<T, Errno>;

/// A directory and a name in it.
pub(crate) type Place<'a> = (NodeId, &'a OsStr);

/// What the kernel may remember of a lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Caching {
    All,
    Attributes,
    Name,
}

/// The names in a directory, with their types and inode numbers.
pub(crate) type Listing = Vec<(OsString, FileType, u64)>;

#[derive(Debug, Clone)]
pub(crate) struct SharedTree {
    tree: Arc<Mutex<Tree>>,
    pub(crate) contents: Arc<Contents>,
}

#[derive(Debug)]
pub(crate) struct Tree {
    pub(crate) contents: Arc<Contents>,
    user: User,
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    root: Directory,
    pub(crate) common: CommonFiles,
    /// Numbers nodes and descriptors.
    last_number: u64,
    /// The files of dropped nodes. Removing them takes time, so it is done without the lock.
    garbage: Vec<Arc<Path>>,
}

impl SharedTree {
    pub(crate) fn new(contents: Arc<Contents>, user: User) -> Self {
        let tree = Tree {
            contents: Arc::clone(&contents),
            user,
            nodes: BTreeMap::new(),
            root: Directory::default(),
            common: CommonFiles::default(),
            last_number: ROOT,
            garbage: Vec::new(),
        };
        Self { tree: Arc::new(tree.into()), contents }
    }

    pub(crate) fn with<T>(&self, work: impl FnOnce(&mut Tree) -> T) -> T {
        let mut tree = self.tree.lock();
        let done = work(&mut tree);
        let garbage = std::mem::take(&mut tree.garbage);
        drop(tree);
        for path in garbage {
            _ = std::fs::remove_file(path);
        }
        done
    }
}

impl Tree {
    pub(crate) const fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub(crate) fn node(&mut self, id: NodeId) -> Result<&mut Node> {
        self.nodes.get_mut(&id).ok_or(Errno::ESTALE)
    }

    pub(crate) fn directory(&mut self, id: NodeId) -> Result<&mut Directory> {
        if id == ROOT {
            return Ok(&mut self.root);
        }
        let Body::Directory(directory) = &mut self.node(id)?.body else {
            return Err(Errno::ENOTDIR);
        };
        Ok(directory)
    }

    /// The node of an inode that `thread` is about to change.
    pub(crate) fn writable_node(&mut self, thread: u32, inode: u64) -> Result<&mut Node> {
        if let Some((_, attributes)) = self.common.get(inode) {
            if attributes.perm & 0o200 == 0 {
                return Err(Errno::EROFS);
            }
            if let Some(node) = self.common.node_of(thread, inode) {
                self.node(node)?.pages = Pages::Own;
            }
            return Err(Errno::ESTALE);
        }
        Some(self.node(inode)?).filter(|node| !node.is_read_only).ok_or(Errno::EROFS)
    }

    pub(crate) fn attributes(&mut self, inode: u64) -> Result<FileAttr> {
        let user = self.user;
        match self.common.get(inode) {
            Some((_, attributes)) => Ok(attributes),
            None if inode == ROOT => Ok(directory_attributes(ROOT, user, now())),
            None => Ok(self.node(inode)?.attributes(inode, user)),
        }
    }

    /// Gives the kernel a reference to a node, or to its common inode.
    pub(crate) fn hand_out(&mut self, thread: u32, id: NodeId) -> Result<(FileAttr, Caching)> {
        let attributes = self.attributes(id)?;
        let node = self.node(id)?;
        if let (Pages::Common, &Body::File(Data::Folder(file))) = (node.pages, &node.body) {
            return Ok((self.common.look_up(thread, id, file, attributes), Caching::Attributes));
        }
        node.references += 1;
        // A lookup has one number for both the node and `stat`. The kernel asks again for the
        // latter.
        let caching = if attributes.ino.0 == id { Caching::All } else { Caching::Name };
        Ok((FileAttr { ino: INodeNo(id), ..attributes }, caching))
    }

    pub(crate) fn forget(&mut self, id: NodeId, references: u64) {
        let Ok(node) = self.node(id) else { return };
        node.references = node.references.saturating_sub(references);
        if node.references == 0
            && node.links.is_empty()
            && let Some(Node { body: Body::File(Data::Disk { path, .. }), .. }) =
                self.nodes.remove(&id)
        {
            self.garbage.push(path);
        }
    }

    pub(crate) fn look_up(&mut self, (parent, name): Place<'_>) -> Result<NodeId> {
        if name.len() > NAME_BYTES_MAX {
            return Err(Errno::ENAMETOOLONG);
        }
        let directory = self.directory(parent)?;
        if let Some(known) = directory.entries.get(name) {
            return known.ok_or(Errno::ENOENT);
        }
        let path = directory.source.as_ref().ok_or(Errno::ENOENT)?.join(name);
        let layer = Arc::clone(&self.node(parent)?.layer);
        let withheld = self.contents.history().withheld(&path);
        let entry = match (self.entry(&layer, &path), withheld) {
            // A link to what is left out would lead nowhere, or to a file of the worker's.
            (None | Some(Entry::Link(_)), Some(is_directory)) => {
                layer.note_withheld(path, is_directory);
                return Err(Errno::ENOENT);
            }
            (Some(Entry::Link(target)), None) => {
                Entry::Link(self.target_in_view(&layer, &path, target))
            }
            (entry, _) => entry.ok_or(Errno::ENOENT)?,
        };

        let mut node = Node::from_entry(layer, path, entry);
        if self.common.excludes_outputs && !node.is_read_only {
            node.pages = Pages::Own;
        }
        let id = self.directory(parent)?.listed.remove(name).unwrap_or_else(|| self.next_number());
        self.nodes.insert(id, node);
        self.attach((parent, name), id).map(|()| id)
    }

    /// The target with which the link at `path` leads to the program's file. That may lie outside
    /// the folder, and have become known only after the executor got its mounts. The link then
    /// leads there by way of the layer's root.
    fn target_in_view(&self, layer: &LayerState, path: &Path, target: OsString) -> OsString {
        let mut reached = PathBuf::new();
        for component in path.with_file_name("").join(&target).components() {
            match component {
                Component::ParentDir => _ = reached.pop(),
                component => reached.push(component),
            }
        }

        let LayerConfig { mounted, skeleton, .. } = &layer.config;
        let is_in_view = reached.ancestors().any(|directory| mounted.contains(directory));
        let is_sent = || {
            reached.ancestors().any(|above| match self.entry(layer, above) {
                Some(Entry::Directory { is_whole, .. }) => is_whole,
                entry => entry.is_some(),
            })
        };
        if is_in_view || !is_sent() { target } else { under_root(skeleton, reached).into() }
    }

    /// What the version that `layer` shows has at `path`.
    pub(crate) fn entry(&self, layer: &LayerState, path: &Path) -> Option<Entry> {
        self.contents.history().get(layer.version.load(Ordering::Relaxed), path).cloned()
    }

    /// Lists a directory for the kernel. A name without a node gets the number that it will have.
    pub(crate) fn list_with_numbers(&mut self, id: NodeId) -> Result<Listing> {
        let parent = self.nodes.get(&id).and_then(|it| it.links.first()).map_or(id, |link| link.0);
        let dots =
            [(".", id), ("..", parent)].map(|(name, id)| (name.into(), FileType::Directory, id));
        let mut listing = Vec::from(dots);
        for (name, kind, known) in self.list(id) {
            let number = match known {
                Some(number) => number,
                None => {
                    let unused = self.next_number();
                    *self.directory(id)?.listed.entry(name.clone()).or_insert(unused)
                }
            };
            listing.push((name, kind, number));
        }
        Ok(listing)
    }

    /// The names in a directory, with their types and the inode numbers that they have so far.
    fn list(&self, id: NodeId) -> Vec<(OsString, FileType, Option<NodeId>)> {
        let Some(Node { body: Body::Directory(directory), layer, .. }) = self.nodes.get(&id) else {
            return Vec::new();
        };
        let history = self.contents.history();
        let version = layer.version.load(Ordering::Relaxed);
        let of_folder = directory.source.iter().flat_map(|source| history.list(version, source));
        let unknown = of_folder.filter(|(name, _)| !directory.entries.contains_key(*name)).map(
            |(name, entry)| {
                let kind = match entry {
                    Entry::Directory { .. } => FileType::Directory,
                    Entry::Link(_) => FileType::Symlink,
                    Entry::File(_) => FileType::RegularFile,
                };
                let large = if let Entry::File(file) = entry { common_inode(*file) } else { None };
                (name.into(), kind, large)
            },
        );
        let known = directory.entries.iter().filter_map(|(name, id)| {
            let node = self.nodes.get(&(*id)?)?;
            Some((name.clone(), node.kind(), node.common_inode.or(*id)))
        });
        let mut all: Vec<_> = unknown.chain(known).collect();
        // The order must not depend on what earlier tasks have looked up.
        all.sort_by(|(one, ..), (other, ..)| one.cmp(other));
        all
    }

    /// Adds a node, which is no change by a task.
    pub(crate) fn insert(
        &mut self,
        place: Place<'_>,
        make: impl FnOnce(NodeId) -> Node,
    ) -> Result<NodeId> {
        let id = self.next_number();
        self.nodes.insert(id, make(id));
        self.attach(place, id).map(|()| id)
    }

    fn attach(&mut self, (parent, name): Place<'_>, id: NodeId) -> Result<()> {
        self.directory(parent)?.entries.insert(name.into(), Some(id));
        self.node(id)?.links.push((parent, name.into()));
        Ok(())
    }

    /// Takes the name from its node, so that the folder's entry shows again.
    fn detach(&mut self, (parent, name): Place<'_>) -> Option<NodeId> {
        let id = self.directory(parent).ok()?.entries.remove(name)??;
        self.node(id)
            .ok()?
            .links
            .retain(|(directory, other)| (*directory, &**other) != (parent, name));
        Some(id)
    }

    /// Detaches a name and all below it, and drops the nodes that nobody uses.
    pub(crate) fn discard(&mut self, (parent, name): Place<'_>) {
        let mut places = vec![(parent, name.to_owned())];
        let mut detached = Vec::new();
        while let Some((parent, name)) = places.pop() {
            let Some(id) = self.detach((parent, &name)) else { continue };
            if let Ok(directory) = self.directory(id) {
                directory.source = None;
                places.extend(directory.entries.keys().map(|name| (id, name.clone())));
            }
            detached.push(id);
        }
        for id in detached {
            self.forget(id, 0);
        }
    }

    /// Keeps the folder's entry from showing at a place whose node was removed.
    fn hide(&mut self, (parent, name): Place<'_>) -> Result<()> {
        let layer = Arc::clone(&self.node(parent)?.layer);
        let path = self.directory(parent)?.source.as_ref().map(|source| source.join(name));
        if path.is_some_and(|path| self.entry(&layer, &path).is_some()) {
            self.directory(parent)?.entries.insert(name.into(), None);
        }
        Ok(())
    }

    fn path_of(&self, (mut parent, name): Place<'_>) -> Option<PathBuf> {
        let mut names = vec![name];
        while parent != ROOT {
            let (above, name) = self.nodes.get(&parent)?.links.first()?;
            names.push(name);
            parent = *above;
        }
        // The last name is that of the layer, which stands for `/`.
        *names.last_mut()? = "/".as_ref();
        Some(names.iter().rev().collect())
    }

    /// Records that a task has changed a node.
    pub(crate) fn note_change(&self, id: NodeId, usage: Usage) {
        let Some(node) = self.nodes.get(&id) else { return };
        for path in self.paths_of(node) {
            node.layer.note_change(path, usage);
        }
    }

    pub(crate) fn paths_of(&self, node: &Node) -> impl Iterator<Item = PathBuf> {
        node.links.iter().filter_map(|(parent, name)| self.path_of((*parent, name)))
    }

    /// Records that a task makes or removes a name. Fails if the directory is gone.
    fn note_name_change(&mut self, place: Place<'_>, usage: Usage) -> Result<()> {
        let path = self.path_of(place).ok_or(Errno::ENOENT)?;
        let parent = self.node(place.0)?;
        parent.set_times(now());
        parent.layer.note_change(path, usage);
        Ok(())
    }

    /// Like [`Self::note_name_change`], for a name that the node `id` loses. Whatever comes to be
    /// there is no longer that file.
    fn note_lost_name(&mut self, place: Place<'_>, id: NodeId) -> Result<()> {
        let usage = Usage { writing: Writing::Anew, ..self.node(id)?.usage };
        self.note_name_change(place, usage)
    }

    /// Makes a node for a task. Without a `body`, it is an empty file.
    pub(crate) fn create(
        &mut self,
        place: Place<'_>,
        body: Option<Body>,
        mode: u16,
    ) -> Result<NodeId> {
        self.check_free(place)?;
        let writing = if let Some(Body::Link(_)) = body { Writing::Anew } else { Writing::None };
        self.note_name_change(place, Usage { writing, ..Usage::default() })?;
        let layer = Arc::clone(&self.node(place.0)?.layer);
        let body = body.unwrap_or_else(|| Body::File(Data::Memory(Arc::default())));
        self.insert(place, |_| Node::new(layer, body, mode))
    }

    fn check_free(&mut self, place: Place<'_>) -> Result<()> {
        if self.look_up(place).is_ok() { Err(Errno::EEXIST) } else { Ok(()) }
    }

    pub(crate) fn link(&mut self, thread: u32, id: NodeId, place: Place<'_>) -> Result<NodeId> {
        if self.common.get(id).is_some() {
            // Callers make a copy if a read-only file seems to be on another disk.
            self.writable_node(thread, id)
                .map_err(|it| if it == Errno::EROFS { Errno::EXDEV } else { it })?;
        }
        self.check_free(place)?;
        self.note_name_change(place, Usage { writing: Writing::Unknown, ..Usage::default() })?;
        self.attach(place, id).map(|()| id)
    }

    /// The node at a place, if a task may take that name from it.
    fn removable(&mut self, place: Place<'_>) -> Result<NodeId> {
        let id = self.look_up(place)?;
        let node = self.node(id)?;
        let is_own_name =
            node.links.first().is_some_and(|(parent, name)| (*parent, &**name) == place);
        if node.is_read_only && is_own_name { Err(Errno::EROFS) } else { Ok(id) }
    }

    pub(crate) fn remove(&mut self, place: Place<'_>) -> Result<()> {
        let id = self.removable(place)?;
        if !self.list(id).is_empty() {
            return Err(Errno::ENOTEMPTY);
        }
        self.note_lost_name(place, id)?;
        self.discard(place);
        self.hide(place)
    }

    pub(crate) fn rename(&mut self, from: Place<'_>, to: Place<'_>) -> Result<()> {
        let id = self.removable(from)?;
        if self.look_up(to).is_ok() {
            self.remove(to)?;
        }
        let anew = Usage { writing: Writing::Anew, ..Usage::default() };
        self.note_name_change(to, anew)?;
        self.note_lost_name(from, id)?;
        let node = self.node(id)?;
        node.changed = now();
        // What a task has read under the old name says nothing about the new one.
        node.usage = anew;

        let moved = self.take_over_contents(id)?;
        moved.iter().for_each(|id| self.note_change(*id, anew));
        self.detach(from);
        self.hide(from)?;
        self.attach(to, id)?;
        moved.iter().for_each(|id| self.note_change(*id, anew));
        Ok(())
    }

    /// Gives everything below a directory a node, so that it no longer depends on its path in the
    /// folder. Returns the nodes.
    fn take_over_contents(&mut self, top: NodeId) -> Result<Vec<NodeId>> {
        let mut all = vec![top];
        let mut done = 0;
        while let Some(&id) = all.get(done) {
            for (name, ..) in self.list(id) {
                all.push(self.look_up((id, &name))?);
            }
            if let Ok(directory) = self.directory(id) {
                directory.source = None;
                directory.is_kept = false;
                directory.entries.retain(|_, node| node.is_some());
            }
            done += 1;
        }
        Ok(all)
    }
}
