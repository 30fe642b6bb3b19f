//! Trees: sets of a program's files that tasks need on other machines, such as its Python environment.
//!
//! The program [`scan`]s its files into *packs*, one for each package, and a [`Listing`] of these. Each becomes a blob
//! ([`pack`]) when a worker asks for it. The worker keeps packs unpacked on its [`shelf`], and links them into a folder
//! in which each file has its original path. A [`stamp`] shows without any of that whether both see the same files.

pub mod contents;
mod libraries;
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
    /// The program's `LD_LIBRARY_PATH`. `Some` for an environment, whose shared objects bring their libraries.
    pub library_path: Option<Vec<OsString>>,
}

/// What a root of a tree is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// A folder of installed packages. Each entry changes by itself, and so is a pack.
    Packages,
    /// A file or folder that was installed as a whole.
    Installed,
    /// Python's standard library, without its tests and the packages in it.
    StandardLibrary,
    /// A file or folder of the user's own, among which credentials are likely.
    Own,
    /// A folder without its contents.
    Empty,
}

/// All of a tree except its files, which are in the packs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    pub selection: Selection,
    /// Equal for a copy of the files that has kept their paths, lengths and times.
    pub digest: [u8; 16],
    pub packs: Vec<ListedPack>,
    /// Folders that no file implies.
    pub folders: Vec<OsString>,
    /// Symbolic links, and their targets.
    pub links: Vec<(OsString, OsString)>,
    /// The folders in which the dynamic loader has to look for libraries.
    pub libraries: Vec<OsString>,
    /// The newest glibc that a file needs, and that file.
    pub glibc: Option<(Version, OsString)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedPack {
    pub id: PackId,
    /// The disk space that its files take.
    pub bytes: u64,
}

impl Listing {
    /// The disk space that the files take.
    pub fn bytes(&self) -> u64 {
        self.packs.iter().fold(0, |sum, pack| sum.saturating_add(pack.bytes))
    }
}

/// The absolute `path` as it is in the tree at `root`.
pub fn within(root: &Path, path: impl AsRef<Path>) -> PathBuf {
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
fn cannot(verb: &'static str, path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("cannot {verb} {}: {error}", path.display()))
}
