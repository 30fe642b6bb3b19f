//! Trees: sets of a program's files that tasks need on other machines, such as its Python
//! environment.
//!
//! The program [`scan`]s its files into *packs*, one for each package, and a [`Listing`] of the
//! packs. Each pack becomes a blob ([`pack`]) when a worker asks for it. The worker unpacks it into
//! a cache, the [`shelf`], and links the files into a directory in which each has its original
//! path. A [`stamp`] lets the worker skip all this if it already sees the program's files.

pub mod checkpoints;
pub(crate) mod kept;
pub mod libraries;
pub mod pack;
pub mod scan;
mod secrets;
pub mod shelf;
pub mod stamp;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use allhands_common::blob::ChunkId;
use allhands_common::codec;
use allhands_common::id::PackId;
use allhands_common::wire::folder::Attributes;
use serde::{Deserialize, Serialize};

pub use secrets::withhold_modules;

use allhands_os::elf::Version;

/// Which files a tree has.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selection {
    /// The absolute paths of the files and directories to include. The targets of symbolic links in
    /// them are included too.
    pub roots: Vec<(OsString, Kind)>,
    /// The program's `LD_LIBRARY_PATH`. It is `Some` for a Python environment, and the tree then
    /// includes the libraries that its shared objects need.
    pub library_path: Option<Vec<OsString>>,
}

/// The kind of content at a root of a tree, which decides how it is scanned and packed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// A directory of installed packages. Its entries change independently, so each is packed
    /// separately.
    Packages,
    /// A file or directory that was installed as a whole.
    Installed,
    /// Python's standard library, without its tests and its `site-packages`.
    StandardLibrary,
    /// One of the user's own files or directories, which may well contain credentials.
    Own,
    /// A directory without its contents.
    Empty,
    /// Like `Own`, but without virtual environments and Cargo's builds, and it need not exist. It
    /// is never part of a [`Listing`].
    Shared,
}

impl Kind {
    const fn is_own(self) -> bool {
        matches!(self, Self::Own | Self::Shared)
    }
}

/// The index of a tree: its packs, directories and links. The files themselves are in the packs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    pub selection: Selection,
    /// A digest of the files' paths, lengths and modification times. A copy that preserves these
    /// has the same digest.
    pub digest: [u8; 16],
    pub packs: Vec<ListedPack>,
    /// Directories that must be created even if no file is in them.
    pub directories: Vec<OsString>,
    /// Symbolic links, and their targets.
    pub symlinks: Vec<(OsString, OsString)>,
    /// The directories that the dynamic loader must search for libraries.
    pub library_directories: Vec<OsString>,
    /// The newest glibc that a file needs, and that file.
    pub required_glibc: Option<(Version, OsString)>,
    /// The attributes of what tasks may change. They follow the listing in its blob, where workers
    /// of earlier releases do not look.
    #[serde(skip)]
    pub attributes: BTreeMap<OsString, Attributes>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedPack {
    pub id: PackId,
    /// The disk space that its files take.
    pub disk_bytes: u64,
}

impl Listing {
    /// The disk space that the files take.
    pub fn disk_bytes(&self) -> u64 {
        self.packs.iter().fold(0, |sum, pack| sum.saturating_add(pack.disk_bytes))
    }

    /// Whether a symbolic link must point into the worker's copy even when the tree is mounted at
    /// the program's paths. This holds for links to the program's [system](is_system_path)
    /// libraries, which must never replace the worker's own.
    pub fn must_link_into_copy(&self, link: &Path, target: &Path) -> bool {
        let has_libraries =
            self.selection.library_path.is_some() || !self.library_directories.is_empty();
        has_libraries && (is_system_path(link) || is_system_path(target))
    }
}

/// The kind of paths that links and scripts contain in a worker's copy of a tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub enum PathStyle {
    /// Paths are rewritten to point into the worker's copy of the tree.
    Relocated,
    /// Paths stay as on the program's machine. Tasks reach the copy through their executor's
    /// private workspace.
    Original,
}

/// Whether `path` is in a system directory, on which the machine's own commands depend.
pub fn is_system_path(path: &Path) -> bool {
    let directories = ["/bin", "/etc", "/lib", "/lib64", "/sbin", "/usr/lib", "/usr/lib64"];
    directories.iter().any(|directory| path.starts_with(directory))
}

/// Returns the location of the absolute `path` in a copy of the tree at `root`.
pub fn under_root(root: &Path, path: impl AsRef<Path>) -> PathBuf {
    root.join(path.as_ref().strip_prefix("/").unwrap_or_else(|_| path.as_ref()))
}

/// 128 bits of a value's hash.
pub fn digest(value: &impl Serialize) -> [u8; 16] {
    ChunkId::of(&encoded(value)).0.first_chunk().copied().unwrap_or_default()
}

pub(crate) fn encoded(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    codec::encode(value, &mut bytes).expect("plain data can be encoded");
    bytes
}

/// Returns a function that prefixes an error with the failed operation and the file's path.
pub(crate) fn error_context(
    verb: &'static str,
    path: &Path,
) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("cannot {verb} {}: {error}", path.display()))
}
