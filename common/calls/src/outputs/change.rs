//! What a task has done to one path, and how an archive's [`Entry`] says so.
//!
//! The fields of an entry were released, so its path has the rest. A private file has a second
//! leading slash, which earlier releases ignore. In a shared folder, a zero byte and a time may
//! follow, which they refuse. They also refuse the letter before the path that gives a file's kind.

use std::ffi::OsStr;
use std::fs::Metadata;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use allhands_common::outputs::{Entry, OutputFileInfo};
use allhands_originals::contents::Digest;

use super::appends::AppendId;

/// The permissions of the group and of other users.
pub(super) const NON_OWNER_BITS: u16 = 0o077;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    Directory,
    File {
        contents: OutputFileInfo,
        kind: FileKind,
        /// Whether only the owner has access.
        is_private: bool,
        /// For a shared file: the task has seen no file newer than this.
        seen_at: Option<SystemTime>,
    },
    /// The file or directory is gone. The task has seen none newer than this.
    Removal(SystemTime),
}

/// What the contents of a [`Change::File`] are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileKind {
    /// The whole file.
    Plain,
    /// The whole file, which the task has written without having read or locked it.
    Anew,
    /// The target of a symbolic link.
    Link,
    /// What the task has added to the end of the file.
    Append(AppendId),
    /// The whole of a shared file, to which a whole program has only added. Only a save has this.
    Extended { id: AppendId, after_bytes: u64 },
}

impl FileKind {
    fn prefix(self) -> Vec<u8> {
        match self {
            Self::Plain => Vec::new(),
            Self::Anew => vec![b'n'],
            Self::Link => vec![b'l'],
            Self::Append(AppendId(id)) => [b"a", &id[..]].concat(),
            Self::Extended { id: AppendId(id), after_bytes } => {
                [b"e", &id[..], &after_bytes.to_le_bytes()].concat()
            }
        }
    }

    fn split_off(path: &[u8]) -> (Self, &[u8]) {
        match path {
            [b'n', rest @ ..] => (Self::Anew, rest),
            [b'l', rest @ ..] => (Self::Link, rest),
            [b'a', rest @ ..] if let Some((id, rest)) = rest.split_first_chunk() => {
                (Self::Append(AppendId(*id)), rest)
            }
            [b'e', rest @ ..]
                if let Some((id, rest)) = rest.split_first_chunk()
                    && let Some((length, rest)) = rest.split_first_chunk() =>
            {
                let after_bytes = u64::from_le_bytes(*length);
                (Self::Extended { id: AppendId(*id), after_bytes }, rest)
            }
            _ => (Self::Plain, path),
        }
    }
}

impl Change {
    pub(super) const REMOVAL_DIGEST: [u8; 16] = [0; 16];

    /// Describes what is at `place`. Reads a file to hash it.
    ///
    /// # Errors
    /// It cannot be read, or is a pipe, a socket or a device.
    pub fn read(place: &Path, stat: &Metadata) -> io::Result<Self> {
        if stat.is_dir() {
            return Ok(Self::Directory);
        }
        let Digest { bytes, hash } = Digest::read(place, stat)?;
        Ok(Self::of_file(stat, bytes, hash))
    }

    /// Describes a file or link whose contents have been hashed.
    pub fn of_file(stat: &Metadata, bytes: u64, digest: [u8; 16]) -> Self {
        Self::File {
            contents: OutputFileInfo { bytes, digest, is_executable: stat.mode() & 0o100 != 0 },
            kind: if stat.is_symlink() { FileKind::Link } else { FileKind::Plain },
            is_private: stat.mode() & u32::from(NON_OWNER_BITS) == 0,
            seen_at: None,
        }
    }

    pub const fn contents(self) -> Option<OutputFileInfo> {
        match self {
            Self::File { contents, .. } => Some(contents),
            Self::Directory | Self::Removal(_) => None,
        }
    }

    pub const fn append_id(self) -> Option<AppendId> {
        if let Self::File { kind: FileKind::Append(id), .. } = self { Some(id) } else { None }
    }

    pub const fn is_link(self) -> bool {
        matches!(self, Self::File { kind: FileKind::Link, .. })
    }

    /// Whether it does not depend on what was at its path.
    pub(super) const fn is_anew(self) -> bool {
        matches!(self, Self::File { kind: FileKind::Anew | FileKind::Link, .. })
    }

    /// For a change in a shared folder: the task has seen no file newer than this. A whole program
    /// gives the modification time of the very file that it has found, or 0.
    pub const fn seen_at(self) -> Option<SystemTime> {
        match self {
            Self::File { seen_at, .. } => seen_at,
            Self::Removal(seen_at) => Some(seen_at),
            Self::Directory => None,
        }
    }

    /// Records that the task has seen no file newer than `time`.
    pub const fn set_seen_at(&mut self, time: SystemTime) {
        match self {
            Self::File { seen_at, .. } => *seen_at = Some(time),
            Self::Removal(seen_at) => *seen_at = time,
            Self::Directory => {}
        }
    }

    /// It is equal for two changes that have the same result.
    pub const fn digest(self) -> [u8; 16] {
        match self {
            Self::Removal(_) => Self::REMOVAL_DIGEST,
            Self::Directory => [1; 16],
            Self::File { contents, .. } => contents.digest,
        }
    }

    pub(super) fn to_entry(self, path: &Path) -> Entry {
        let mut path = path.as_os_str().as_bytes().to_vec();
        if let Self::File { is_private, kind, .. } = self {
            path.splice(..0, kind.prefix().into_iter().chain(is_private.then_some(b'/')));
        }
        if let Some(at) = self.seen_at() {
            let since_1970 = at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            path.push(0);
            path.extend((since_1970.as_nanos() as u64).to_le_bytes());
        }
        Entry { path, file: self.contents() }
    }

    pub(super) fn from_entry(Entry { path, file }: &Entry) -> (PathBuf, Self) {
        let (path, seen_at) = match path.split_last_chunk() {
            Some(([path @ .., 0], time)) => {
                let since_1970 = Duration::from_nanos(u64::from_le_bytes(*time));
                (path, Some(SystemTime::UNIX_EPOCH + since_1970))
            }
            _ => (&path[..], None),
        };
        let (kind, path) = FileKind::split_off(path);
        let is_private = path.starts_with(b"//");
        let change = match *file {
            Some(contents) => Self::File { contents, kind, is_private, seen_at },
            None => seen_at.map_or(Self::Directory, Self::Removal),
        };
        (OsStr::from_bytes(&path[usize::from(is_private)..]).into(), change)
    }
}

#[expect(clippy::disallowed_methods, reason = "files are dated by this clock")]
pub fn file_clock() -> SystemTime {
    SystemTime::now()
}

pub fn truncate_hash(hash: blake3::Hash) -> [u8; 16] {
    std::array::from_fn(|at| hash.as_bytes()[at])
}
