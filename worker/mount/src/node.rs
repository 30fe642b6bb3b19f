//! A file, directory or link of a layer.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::SystemTime;

use allhands_common::wire::folder::{Attributes, FileTime, Usage, Writing};
use allhands_os::sync::Mutex;
use allhands_store::attributes::to_system_time;
use allhands_store::folder::{Entry, FileEntry, pack};
use allhands_store::tree::stamp::User;
use allhands_worker::folder::mount::{LayerConfig, LayerUsages};
use fuser::{FileAttr, FileType, INodeNo};
use rustix::time::{ClockId, clock_gettime};

/// The inode number of a node.
pub(crate) type NodeId = u64;

pub(crate) const DIRECTORY_MODE: u16 = 0o755;

/// The number of a file's [common inode](crate::common), if it is large enough to have one.
pub(crate) fn common_inode(file: FileEntry) -> Option<u64> {
    (file.size_bytes > pack::BYTES_MAX).then(|| (1 << 48) + u64::from(file.number))
}

/// What the nodes of a layer share.
#[derive(Debug)]
pub(crate) struct LayerState {
    pub(crate) config: LayerConfig,
    pub(crate) version: AtomicU32,
    pub(crate) records: Mutex<Records>,
    /// Held while a file is copied for its first change.
    pub(crate) copy_turn: tokio::sync::Mutex<()>,
    /// How much its files in memory have grown since it was last reverted.
    pub(crate) memory_bytes: AtomicU64,
}

#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) layer: Arc<LayerState>,
    pub(crate) body: Body,
    pub(crate) mode: u16,
    pub(crate) modified: SystemTime,
    /// When the node itself has last changed. For a regular file, the kernel keeps that.
    pub(crate) changed: SystemTime,
    /// What a task has set. Neither travels.
    pub(crate) accessed: Option<SystemTime>,
    pub(crate) owner: Option<User>,
    /// The number of a large file's [common inode](crate::common), which `stat` always shows.
    pub(crate) common_inode: Option<u64>,
    /// Its names, each with its directory.
    pub(crate) links: Vec<(NodeId, OsString)>,
    /// How many references the kernel has. A node lives while it has a reference or a name.
    pub(crate) references: u64,
    /// Whether it cannot be changed or removed, even by root.
    pub(crate) is_read_only: bool,
    pub(crate) pages: Pages,
    /// What a write now amounts to, judging by how the file was last opened.
    pub(crate) usage: Usage,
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
    /// The numbers that listings have given to names without a node.
    pub(crate) listed: BTreeMap<OsString, NodeId>,
    /// Whether it stays even in a version that lacks it.
    pub(crate) is_kept: bool,
}

/// Where a file's contents are.
#[derive(Debug, Clone)]
pub(crate) enum Data {
    Folder(FileEntry),
    /// A small file that a task has written. Most are sent and dropped a moment later.
    Memory(Arc<Vec<u8>>),
    /// A file on the worker's disk, which need not exist while it is empty.
    Disk {
        path: Arc<Path>,
        bytes: u64,
    },
}

impl Data {
    pub(crate) fn bytes(&self) -> u64 {
        match self {
            Self::Memory(bytes) => bytes.len() as u64,
            Self::Folder(file) => file.size_bytes,
            Self::Disk { bytes, .. } => *bytes,
        }
    }
}

/// The clock by which the kernel dates files. A finer one would be ahead of it.
pub(crate) fn now() -> SystemTime {
    let now = clock_gettime(ClockId::RealtimeCoarse);
    to_system_time(FileTime { seconds: now.tv_sec, nanoseconds: now.tv_nsec as u32 })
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
            changed: now(),
            accessed: None,
            owner: None,
            common_inode: None,
            links: Vec::new(),
            references: 0,
            is_read_only: false,
            pages: Pages::Own,
            usage: Usage::default(),
        }
    }

    /// Its usage, if only its attributes change, or it loses its name.
    pub(crate) const fn usage_without_write(&self) -> Usage {
        Usage { writing: Writing::None, ..self.usage }
    }

    /// The node for what the folder has at `path`.
    pub(crate) fn from_entry(layer: Arc<LayerState>, path: PathBuf, entry: Entry) -> Self {
        let is_read_only = !path.ancestors().any(|it| layer.config.outputs.contains(it));
        let mut sent = entry.attributes();
        let changed = if let Entry::File(file) = &entry { file.changed } else { None };
        let mut node = match entry {
            Entry::Directory { .. } => {
                // Tasks may make new files beside read-only ones.
                sent.iter_mut().filter(|_| is_read_only).for_each(|it| it.mode |= 0o700);
                let directory = Directory { source: Some(path), ..Directory::default() };
                Self::new(layer, Body::Directory(directory), DIRECTORY_MODE)
            }
            Entry::Link(target) => Self::new(layer, Body::Link(target), 0o777),
            Entry::File(file) => {
                let mode = if file.is_executable { 0o555 } else { 0o444 };
                let mode = if is_read_only { mode } else { mode | 0o200 };
                if is_read_only {
                    sent = sent.map(|it| Attributes { mode: it.mode & 0o555, modified: None });
                }
                let common_inode = common_inode(file);
                let mut node = Self {
                    pages: if common_inode.is_some() { Pages::Common } else { Pages::Own },
                    common_inode,
                    ..Self::new(layer, Body::File(Data::Folder(file)), mode)
                };
                node.set_times(file.modified(path.as_os_str()));
                node
            }
        };
        node.take_attributes(sent);
        let changed = changed.map_or(node.changed, to_system_time);
        Self { is_read_only, changed, ..node }
    }

    /// Takes the attributes that the program has sent, if any.
    pub(crate) fn take_attributes(&mut self, sent: Option<Attributes>) {
        let Some(Attributes { mode, modified }) = sent else { return };
        self.mode = mode & 0o777;
        if let Some(time) = modified {
            self.set_times(to_system_time(time));
        }
    }

    pub(crate) const fn set_times(&mut self, time: SystemTime) {
        (self.modified, self.changed) = (time, time);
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
            atime: self.accessed.unwrap_or(self.modified),
            ctime: self.changed,
            ..directory_attributes(
                self.common_inode.unwrap_or(id),
                self.owner.unwrap_or(user),
                self.modified,
            )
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

/// How the tasks of a layer have used its files, since their executor has last asked.
#[derive(Debug, Default)]
pub(crate) struct Records {
    pub(crate) usages: LayerUsages,
    /// The node of each descriptor that is open for writing.
    pub(crate) writers: Vec<NodeId>,
    pub(crate) is_flag_raised: bool,
}
