//! A digest of the contents of a tree's files, independent of their modification times.

use std::fs::File;
use std::io;
use std::path::Path;

use super::scan::Scan;
use super::{digest, error_context};
use crate::program::manifest_of;

/// Computes a digest of the contents of all files of a scan. Blocks while it reads them.
///
/// # Errors
/// A file cannot be read.
pub fn digest_of(scan: &Scan) -> io::Result<[u8; 16]> {
    let mut files = Vec::new();
    for entry in scan.packs.values().flatten() {
        let path = Path::new(&entry.file.path);
        let manifest = File::open(path).and_then(|file| manifest_of(&file));
        files.push((&entry.file.path, manifest.map_err(error_context("read", path))?.id()));
    }
    files.sort_unstable();
    Ok(digest(&(files, &scan.listing.symlinks)))
}
