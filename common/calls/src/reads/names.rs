//! Tells which files the arguments of a call name: those whose path is, or ends with, one of their
//! strings.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use allhands_common::path::PathBytes;

/// The strings of one call, as paths without `.` and repeated slashes. Each relative one is there
/// twice: as it is, and from the root.
#[derive(Debug, Default)]
pub(super) struct Names(BTreeSet<PathBytes>);

impl Names {
    pub(super) fn new(texts: Vec<Vec<u8>>, directory: &Path) -> Self {
        let mut names = BTreeSet::new();
        for text in texts.iter().filter(|text| !text.is_empty() && !text.contains(&0)) {
            let components = Path::new(OsStr::from_bytes(text)).components();
            let path: PathBuf = components.filter(|it| *it != Component::CurDir).collect();

            names.insert(PathBytes::new(PathBuf::from_iter(directory.join(&path).components())));
            names.extend((path != Path::new("")).then(|| PathBytes::new(path)));
        }
        Self(names)
    }

    /// The longest of the names that the absolute `path` ends with.
    pub(super) fn find(&self, path: &PathBytes) -> Option<&PathBytes> {
        if self.0.is_empty() {
            return None;
        }

        let bytes = path.as_bytes();
        let starts = (0..bytes.len()).filter(|at| *at == 0 || bytes[at - 1] == b'/');
        starts.into_iter().find_map(|at| self.0.get(&PathBytes::from_bytes(&bytes[at..])))
    }

    /// Whether the absolute `path` was given from `directory`.
    pub(super) fn has_relative(&self, path: &Path, directory: &Path) -> bool {
        path.strip_prefix(directory)
            .is_ok_and(|it| it == "" || self.0.contains(&PathBytes::new(it)))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &PathBytes> {
        self.0.iter()
    }
}
