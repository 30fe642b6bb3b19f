//! Finds the links in a shared folder through which a program could read, but not write.

use std::fs;
use std::path::PathBuf;

use allhands_store::tree::{Kind, scan};

/// Each link below `shared` that leads to a folder outside `writable`, with that folder. What cannot
/// be read is skipped, since sending the folder reports it.
pub(super) fn to_read_only_folders(
    shared: &[PathBuf],
    writable: &[PathBuf],
) -> Vec<(PathBuf, PathBuf)> {
    let mut links = Vec::new();
    let mut unseen: Vec<_> = shared.iter().map(|root| (root, root.clone())).collect();
    while let Some((root, directory)) = unseen.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let (Ok(kind), path) = (entry.file_type(), entry.path()) else { continue };
            if kind.is_file() || scan::is_left_out(root, Kind::Shared, &path) {
                continue;
            }
            if kind.is_dir() {
                unseen.push((root, path));
            } else if let Ok(target) = path.canonicalize()
                && target.is_dir()
                && !writable.iter().any(|folder| target.starts_with(folder))
            {
                links.push((path, target));
            }
        }
    }
    links.sort();
    links
}
