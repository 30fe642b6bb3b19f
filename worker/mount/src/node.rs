//! A file, directory or link of a layer.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU32;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use allhands_store::folder::{Entry, FileEntry, pack};
use allhands_store::tree::stamp::User;
use allhands_worker::folder::mount::LayerConfig;
use fuser::{FileAttr, FileType, INodeNo};

/// The inode number of a node.
pub(crate) type NodeId = u64;

pub(crate) const DIRECTORY_MODE: u16 = 0o755;

/// What the nodes of a layer share.
#[derive(Debug)]
pub(crate) struct LayerState {
    pub(crate) config: LayerConfig,
    pub(crate) version: AtomicU32,
    pub(crate) changes: Mutex<BTreeSet<PathBuf>>,
    /// The node of each descriptor that is open for writing.
    pub(crate) writers: Mutex<Vec<NodeId>>,
    /// Held while a file is copied for its first change.
    pub(crate) copy_turn: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) layer: Arc<LayerState>,
    pub(crate) body: Body,
    pub(crate) mode: u16,
    pub(crate) modified: SystemTime,
    /// Its names, each with its directory.
    pub(crate) links: Vec<(NodeId, OsString)>,
    /// How many references the kernel has. A node lives while it has a reference or a name.
    pub(crate) references: u64,
    /// Whether it cannot be changed or removed, even by root.
    pub(crate) is_read_only: bool,
    pub(crate) pages: Pages,
}

/// Under which inode the kernel caches a file's pages. See [`crate::common`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pages {
    Own,
    Common,
    /// It was opened for writing while a descriptor of its common inode was open.
    Split,
}

#[derive(Debug)]
pub(crate) enum Body {
    Directory(Directory),
    File(Data),
    Link(OsString),
    /// A pipe or a socket, which the kernel serves itself.
    Special(FileType),
}

#[derive(Debug, Default)]
pub(crate) struct Directory {
    /// The directory of the folder whose entries this one has, apart from `entries`.
    pub(crate) source: Option<PathBuf>,
    /// The names that were looked up or made, and with `None` those that were removed.
    pub(crate) entries: BTreeMap<OsString, Option<NodeId>>,
    /// Whether it stays even in a version that lacks it.
    pub(crate) is_kept: bool,
}

/// Where a file's contents are.
#[derive(Debug, Clone)]
pub(crate) enum Data {
    Folder(FileEntry),
    /// A file on the worker's disk, which need not exist while it is empty.
    Disk {
        path: Arc<Path>,
        bytes: u64,
    },
}

impl Data {
    pub(crate) const fn bytes(&self) -> u64 {
        match self {
            Self::Folder(file) => file.size_bytes,
            Self::Disk { bytes, .. } => *bytes,
        }
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[expect(clippy::disallowed_methods, reason = "files are dated by the wall clock")]
pub(crate) fn now() -> SystemTime {
    SystemTime::now()
}

impl LayerState {
    pub(crate) fn storage_path(&self, node: NodeId) -> Arc<Path> {
        self.config.storage.join(node.to_string()).into()
    }
}

impl Node {
    pub(crate) fn new(layer: Arc<LayerState>, body: Body, mode: u16) -> Self {
        Self {
            layer,
            body,
            mode,
            modified: now(),
            links: Vec::new(),
            references: 0,
            is_read_only: false,
            pages: Pages::Own,
        }
    }

    /// The node for what the folder has at `path`.
    pub(crate) fn from_entry(layer: Arc<LayerState>, path: PathBuf, entry: Entry) -> Self {
        let is_read_only = !path.ancestors().any(|it| layer.config.outputs.contains(it));
        let node = match entry {
            Entry::Directory { .. } => {
                let directory = Directory { source: Some(path), ..Directory::default() };
                Self::new(layer, Body::Directory(directory), DIRECTORY_MODE)
            }
            Entry::Link(target) => Self::new(layer, Body::Link(target), 0o777),
            Entry::File(file) => {
                let mode = if file.is_executable { 0o555 } else { 0o444 };
                let mode = if is_read_only { mode } else { mode | 0o200 };
                Self {
                    modified: file.modified(path.as_os_str()),
                    pages: if file.size_bytes > pack::BYTES_MAX {
                        Pages::Common
                    } else {
                        Pages::Own
                    },
                    ..Self::new(layer, Body::File(Data::Folder(file)), mode)
                }
            }
        };
        Self { is_read_only, ..node }
    }

    pub(crate) const fn kind(&self) -> FileType {
        match self.body {
            Body::Directory(_) => FileType::Directory,
            Body::File(_) => FileType::RegularFile,
            Body::Link(_) => FileType::Symlink,
            Body::Special(kind) => kind,
        }
    }

    pub(crate) fn attributes(&self, id: NodeId, user: User) -> FileAttr {
        let size = match &self.body {
            Body::File(data) => data.bytes(),
            Body::Link(target) => target.len() as u64,
            Body::Directory(_) | Body::Special(_) => 0,
        };
        FileAttr {
            size,
            blocks: size.div_ceil(512),
            kind: self.kind(),
            perm: self.mode,
            nlink: self.links.len() as u32,
            ..directory_attributes(id, user, self.modified)
        }
    }
}

pub(crate) const fn directory_attributes(
    id: NodeId,
    (uid, gid): User,
    time: SystemTime,
) -> FileAttr {
    FileAttr {
        ino: INodeNo(id),
        size: 0,
        blocks: 0,
        atime: time,
        mtime: time,
        ctime: time,
        crtime: time,
        kind: FileType::Directory,
        perm: DIRECTORY_MODE,
        nlink: 1,
        uid,
        gid,
        rdev: 0,
        blksize: 4096,
        flags: 0,
    }
}
