//! What an executor asks its program about files. Workers and the leader only
//! [pass the bytes on](allhands_common::wire::tree::ToProgram::Ask).

use std::ffi::OsString;
use std::path::Path;

use allhands_common::id::BatchId;
use allhands_common::path::PathBytes;
use allhands_store::folder::FolderId;
use serde::{Deserialize, Serialize};

use crate::lookups::{Kind, Lookup};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Question {
    /// Would a task have ended otherwise on the program's machine? The answer is a [`Verdict`].
    /// `version` is that of the folder with which the task was called.
    Judge { lookups: Vec<Lookup>, version: Option<(FolderId, u32)> },
    /// Which version has what the iterator of this
    /// [stream](allhands_common::options::BatchOptions::stream) has written? The answer is an
    /// `Option<StreamVersion>`.
    VersionOfStream(u64),
    /// Which version is the folder as it is now? The answer is an `Option<u32>`.
    NewestVersion(FolderId),
    /// A task's call has written `path`. The program fails if the caller has not waited for it. The
    /// answer is `()`.
    WrittenByCall { call: BatchId, path: PathBytes },
    /// Has one of these calls written files, for which their caller has not waited? The answer is
    /// an `Option<String>` with the refusal.
    LeftCalls(Vec<BatchId>),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// Why the task fails, with the cure.
    pub refusal: Option<String>,
    /// Whether the task has missed or used a file. Its process may remember that.
    pub is_about_read: bool,
    /// Whether the program cannot tell without the hashes of the files that were used.
    pub needs_hashes: bool,
    /// What the batch's other tasks need not ask about.
    pub harmless: Vec<Harmless>,
}

/// Many lookups that are no cause for a refusal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Harmless {
    /// The program lacks this path.
    Below(PathBytes),
    /// The program has the very same directory. Those below it may be mounts, and differ.
    Shared(PathBytes),
    /// The misses in this directory, unless they lead through one of `names`.
    MissesExcept { directory: PathBytes, names: Vec<OsString> },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamVersion {
    pub version: u32,
    /// Whether the iterator has ended.
    pub is_final: bool,
    /// The version also serves this many of the batch's first tasks, which had been made by then.
    pub task_count: u32,
}

impl Harmless {
    pub fn covers(&self, lookup @ Lookup { path, kind }: &Lookup) -> bool {
        match (self, kind) {
            (_, Kind::Lost | Kind::WrittenInPlace) => false,
            (Self::Shared(directory), _) => lookup.directory() == &**directory,
            (Self::Below(above), Kind::Written { .. } | Kind::Unwritable { .. }) => {
                lookup.directory().starts_with(above)
            }
            (Self::Below(_), Kind::Temporary { .. }) => false,
            (Self::Below(above), _) => path.starts_with(above),
            (
                Self::MissesExcept { directory, names },
                Kind::Missing { .. } | Kind::MissingInput,
            ) => {
                let first = path.strip_prefix(directory).ok().map(Path::iter);
                first
                    .and_then(|mut rest| rest.next())
                    .is_some_and(|it| !names.iter().any(|name| name == it))
            }
            (Self::MissesExcept { .. }, _) => false,
        }
    }
}

/// Encodes a question or an answer.
pub fn encode(message: &impl Serialize) -> Vec<u8> {
    let mut encoded = Vec::new();
    // Encoding bytes and numbers cannot fail.
    _ = allhands_common::codec::encode(message, &mut encoded);
    encoded
}
