//! What an executor asks its worker about the program's folder, on a
//! [socket](crate::options::Placement::folder_socket) of its own.
//!
//! Each message is its length as a u32 LE, and its encoding. Paths are the program's absolute ones.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::failure::Cause;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Shows this version of the folder from now on. If the workspace is a copy, the reply lists
    /// what the executor has to change in it.
    Show { version: u32 },
    /// Asks which paths of a mounted workspace were changed since the last such request. The reply
    /// says what the folder has at each.
    TakeChanges,
    /// Undoes the changes to these paths of a mounted workspace, apart from making the
    /// `kept_directories`.
    Revert { paths: Vec<Vec<u8>>, kept_directories: Vec<Vec<u8>> },
    /// Makes this and each later reply a [`FullReply`]. The reply to `Show` then lists the changed
    /// paths of a mounted workspace too.
    WantAttributes,
    /// Asks for the worker's copy of a file, also in a mounted workspace. It stays until the next
    /// `Revert`.
    MasterCopy { path: Vec<u8> },
    /// Has the executor killed, because its tasks need a new process.
    Replace,
    /// Like `Show`, but a mounted workspace keeps what it has at the paths in `kept`.
    ShowExcept { version: u32, kept: Vec<Vec<u8>> },
    /// Like `TakeChanges`, but the reply is a [`Usages`].
    TakeUsages,
    /// Passes a [question](super::tree::ToProgram::Ask) to the program. The reply is an
    /// `Option<Vec<u8>>`, which is `None` if no program can be asked.
    Ask { question: Vec<u8> },
}

/// What tasks have done in a mounted workspace since the last request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usages {
    pub changes: Vec<ChangedItem>,
    /// The files that may still be open for writing. The kernel reports a close with some delay.
    pub open: Vec<Vec<u8>>,
    /// The paths that were looked up in vain, because the program has left them out. Each comes
    /// with whether it is a directory.
    pub withheld: Vec<(Vec<u8>, bool)>,
}

/// A path that was changed, with what the folder has there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedItem {
    pub path: Vec<u8>,
    pub item: Item,
    pub attributes: Option<Attributes>,
    /// When the program's file has last changed, in nanoseconds since 1970.
    pub changed_at_ns: Option<u64>,
    pub usage: Usage,
}

/// How a file was changed. That decides what becomes of two tasks' changes to it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    pub writing: Writing,
    /// When the file was last opened for reading before it was replaced, by the monotonic clock.
    pub read_at_us: Option<u64>,
    /// Whether it was opened for both appending and reading, which most programs only append with.
    pub may_be_read: bool,
}

/// Of two ways in which one file was written, the later variant counts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Writing {
    /// At most its attributes were set.
    #[default]
    None,
    /// It was only appended to, when it had this length.
    Appended {
        after_bytes: u64,
    },
    /// It was written from scratch, whatever was there.
    Anew,
    Unknown,
    /// A part of it was overwritten.
    Edited,
}

impl Usage {
    /// Adds a `later` use of the same file.
    pub fn add(&mut self, later: Self) {
        self.read_at_us = self.read_at_us.max(later.read_at_us);
        self.may_be_read |= later.may_be_read;
        self.writing = match (self.writing, later.writing) {
            (first @ Writing::Appended { .. }, Writing::Appended { .. }) => first,
            // A header and then a row: to let another task's file win would drop the row.
            (Writing::Anew, Writing::Appended { .. }) => Writing::Unknown,
            (first, later) => first.max(later),
        };
    }
}

/// A list of paths, with parents before their children.
pub type Reply = Result<Vec<(Vec<u8>, Item)>, Cause>;

/// A reply, with the attributes of each of its paths, as far as the program has sent them.
pub type FullReply = (Reply, Vec<Option<Attributes>>);

/// The permissions and the modification time of a file or directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attributes {
    pub mode: u16,
    pub modified: Option<FileTime>,
}

/// A time since the start of 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FileTime {
    pub seconds: i64,
    pub nanoseconds: u32,
}

/// What the folder has at a path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Item {
    Nothing,
    Directory,
    Link {
        target: Vec<u8>,
    },
    /// `master_copy` is the worker's read-only copy. It is empty if the workspace is mounted.
    File {
        master_copy: Vec<u8>,
    },
}
