//! The *common inodes* of large files. All layers show such a file under one inode, so that the
//! processes of a machine map the same pages.
//!
//! A request about an inode does not say through which layer it was reached. So the kernel may not
//! cache these names, and the thread's last lookup tells. A request to change the file is answered
//! with `ESTALE`. The kernel then looks the name up again, and gets an inode of the layer's own.

use std::collections::BTreeMap;
use std::sync::Arc;

use allhands_store::folder::FileEntry;
use fuser::FileAttr;

use crate::node::{LayerState, NodeId};

/// The lookups are forgotten when more threads than this have made one.
const THREADS_MAX: usize = 1 << 16;

#[derive(Debug, Default)]
pub(crate) struct CommonFiles {
    files: BTreeMap<u64, (FileEntry, FileAttr)>,
    /// The common inode that each thread has last looked up, and the node behind it.
    last_lookups: BTreeMap<u32, (u64, NodeId)>,
    /// For each open descriptor, the nodes through which it may have been opened.
    pub(crate) readers: BTreeMap<u64, Vec<(NodeId, Arc<LayerState>)>>,
    /// Set once a task has written a file while it read the common inode, which stayed as it was.
    pub(crate) excludes_outputs: bool,
}

impl CommonFiles {
    pub(crate) fn get(&self, inode: u64) -> Option<(FileEntry, FileAttr)> {
        self.files.get(&inode).copied()
    }

    /// Records that `thread` has looked up `node`, which has the attributes `own`. Returns those of
    /// its common inode.
    pub(crate) fn look_up(
        &mut self,
        thread: u32,
        node: NodeId,
        file: FileEntry,
        own: FileAttr,
    ) -> FileAttr {
        let inode = own.ino.0;
        if self.last_lookups.len() >= THREADS_MAX {
            self.last_lookups.clear();
        }
        self.last_lookups.insert(thread, (inode, node));
        self.files.entry(inode).or_insert((file, own)).1
    }

    /// The node through which `thread` has reached `inode`. There is none if the file is mounted by
    /// itself, or was reached through a descriptor.
    pub(crate) fn node_of(&self, thread: u32, inode: u64) -> Option<NodeId> {
        self.last_lookups.get(&thread).filter(|(last, _)| *last == inode).map(|(_, node)| *node)
    }

    pub(crate) fn has_reader(&self, node: NodeId) -> bool {
        self.readers.values().flatten().any(|(other, _)| *other == node)
    }
}
