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
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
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
