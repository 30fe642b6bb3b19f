//! Finds the links in a shared folder through which a program could read, but not write.

use std::fs;
use std::path::PathBuf;

use allhands_os::shell::quote_lossy;
use allhands_store::tree::{Kind, scan};

use crate::output;

/// How many links are named.
const NAMED_LINKS_MAX: usize = 3;

/// A write through such a link fails with its cure, but that may be after a night of work.
pub(super) fn warn_of_read_only(shared: &[PathBuf], writable: &[PathBuf]) {
    for (link, target) in to_read_only_folders(shared, writable).iter().take(NAMED_LINKS_MAX) {
        let (link, target) = (quote_lossy(link), quote_lossy(target));
        output::notice(format_args!(
            "allhands: warning: the program can only read {link}, which leads out of the shared \
             folder. If it writes there, add `--share {target}`"
        ));
    }
}

/// Each link below `shared` that leads to a folder outside `writable`, with that folder. What cannot
/// be read is skipped, since sending the folder reports it.
fn to_read_only_folders(shared: &[PathBuf], writable: &[PathBuf]) -> Vec<(PathBuf, PathBuf)> {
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
