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
pub(super) struct Names {
    all: BTreeSet<PathBytes>,
    directory: PathBuf,
}

impl Names {
    pub(super) fn new(texts: Vec<Vec<u8>>, directory: &Path) -> Self {
        let mut names = Self::default();
        names.extend(texts, directory);
        names
    }

    pub(super) fn extend(&mut self, texts: Vec<Vec<u8>>, directory: &Path) {
        directory.clone_into(&mut self.directory);
        for text in texts.iter().filter(|text| !text.is_empty() && !text.contains(&0)) {
            let components = Path::new(OsStr::from_bytes(text)).components();
            let path: PathBuf = components.filter(|it| *it != Component::CurDir).collect();

            self.all.insert(PathBytes::new(PathBuf::from_iter(directory.join(&path).components())));
            self.all.extend((path != Path::new("")).then(|| PathBytes::new(path)));
        }
    }

    /// The longest of the names that the absolute `path` ends with. A name that leads to a file
    /// from the working directory means no other.
    pub(super) fn find(&self, path: &PathBytes) -> Option<&PathBytes> {
        if self.all.is_empty() {
            return None;
        }

        let bytes = path.as_bytes();
        let mut starts = (0..bytes.len()).filter(|at| *at == 0 || bytes[at - 1] == b'/');
        let name = starts.find_map(|at| self.all.get(&PathBytes::from_bytes(&bytes[at..])))?;
        (name.is_absolute() || !self.directory.join(&**name).exists()).then_some(name)
    }

    /// Whether the absolute `path` was given from `directory`.
    pub(super) fn has_relative(&self, path: &Path, directory: &Path) -> bool {
        path.strip_prefix(directory)
            .is_ok_and(|it| it == "" || self.all.contains(&PathBytes::new(it)))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &PathBytes> {
        self.all.iter()
    }
}
