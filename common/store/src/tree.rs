//! Trees: sets of a program's files that tasks need on other machines, such as its Python
//! environment.
//!
//! The program [`scan`]s its files into *packs*, one for each package, and a [`Listing`] of these.
//! Each becomes a blob ([`pack`]) when a worker asks for it. The worker keeps packs unpacked on its
//! [`shelf`], and links them into a directory in which each file has its original path. A [`stamp`]
//! lets the worker skip all this if it already sees the program's files.

pub mod contents;
pub mod libraries;
pub mod pack;
pub mod scan;
mod secrets;
pub mod shelf;
pub mod stamp;
#[cfg(test)]
mod tests;

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use allhands_common::blob::ChunkId;
use allhands_common::codec;
use allhands_common::id::PackId;
use serde::{Deserialize, Serialize};

use allhands_os::elf::Version;

/// Which files a tree has.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selection {
    /// Absolute paths. What their symbolic links lead to belongs to the tree too.
    pub roots: Vec<(OsString, Kind)>,
    /// The program's `LD_LIBRARY_PATH`. It is `Some` for a Python environment, and the tree then
    /// includes the libraries that its shared objects need.
    pub library_path: Option<Vec<OsString>>,
}

/// What a root of a tree is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// A directory of installed packages. Its entries change independently, so each is packed
    /// separately.
    Packages,
    /// A file or directory that was installed as a whole.
    Installed,
    /// Python's standard library, without its tests and the packages in it.
    StandardLibrary,
    /// One of the user's own files or directories, which may well contain credentials.
    Own,
    /// A directory without its contents.
    Empty,
}

/// All of a tree except its files, which are in the packs.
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
    /// The directories in which the dynamic loader has to look for libraries.
    pub library_directories: Vec<OsString>,
    /// The newest glibc that a file needs, and that file.
    pub required_glibc: Option<(Version, OsString)>,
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
        let has_libraries = self.selection.library_path.is_some() || !self.library_directories.is_empty();
        has_libraries && (is_system_path(link) || is_system_path(target))
    }
}

/// The kind of paths that links and scripts contain in a worker's copy of a tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub enum PathStyle {
    /// Paths inside the copy, which is used at its own location.
    Relocated,
    /// The program's original paths. The copy is used through a workspace.
    Original,
}

/// Whether `path` is in a system directory, on which the machine's own commands depend.
pub fn is_system_path(path: &Path) -> bool {
    let directories = ["/bin", "/etc", "/lib", "/lib64", "/sbin", "/usr/lib", "/usr/lib64"];
    directories.iter().any(|directory| path.starts_with(directory))
}

/// The absolute `path` as it is in the tree at `root`.
pub fn under_root(root: &Path, path: impl AsRef<Path>) -> PathBuf {
    root.join(path.as_ref().strip_prefix("/").unwrap_or_else(|_| path.as_ref()))
}

/// 128 bits of a value's hash.
pub fn digest(value: &impl Serialize) -> [u8; 16] {
    ChunkId::of(&encoded(value)).0.first_chunk().copied().unwrap_or_default()
}

fn encoded(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    codec::encode(value, &mut bytes).expect("plain data can be encoded");
    bytes
}

/// Adds what was tried, and with which file, to an error.
fn error_context(verb: &'static str, path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("cannot {verb} {}: {error}", path.display()))
}
