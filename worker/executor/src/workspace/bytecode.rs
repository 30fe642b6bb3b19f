//! Keeps Python from using the bytecode of another version of a module in the outputs.
//!
//! Such a module has its real time, of which Python compares only the seconds. So its bytecode stays
//! in its process (`python/allhands/_shipping/_workspace.py`), and goes when the module changes.

use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use allhands_store::tree::under_root;

use super::Layout;

/// Removes the bytecode of `path`, if that is a module.
pub(super) fn forget(layout: &Layout, path: &Path) {
    let (Some(root), Some(directory), Some(name)) = (&layout.root, path.parent(), path.file_name())
    else {
        return;
    };
    let Some(start) = name.as_bytes().strip_suffix(b"py").filter(|it| it.ends_with(b".")) else {
        return;
    };
    let place = under_root(root, directory);
    let as_seen = if layout.relocation_reason.is_some() { &place } else { directory };
    let in_prefix = layout.bytecode_prefix.iter().map(|prefix| under_root(prefix, as_seen));
    for cache in in_prefix.chain([place.join("__pycache__")]) {
        let files = fs::read_dir(cache).into_iter().flatten().flatten();
        for file in files.filter(|file| file.file_name().as_bytes().starts_with(start)) {
            _ = fs::remove_file(file.path());
        }
    }
}

/// Where Python puts bytecode, if not beside the modules.
pub(super) fn prefix() -> Option<PathBuf> {
    std::env::var_os("PYTHONPYCACHEPREFIX").filter(|it| !it.is_empty()).map(PathBuf::from)
}
