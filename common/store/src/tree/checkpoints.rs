//! The paths that `allhands run` keeps as this program's checkpoints. A walk of a folder above one
//! leaves it out.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use allhands_common::options::process::run_context;

/// Walks meet only resolved paths. A checkpoint that is a link is listed beside its target.
static CHECKPOINTS: LazyLock<Vec<PathBuf>> = LazyLock::new(|| {
    let named = run_context().checkpoints.iter().filter(|path| path.is_absolute());
    named.flat_map(|path| [resolve(path, 0), resolve(path, 1)]).flatten().collect()
});

/// Resolves the links in the part of `path` that exists, except in its last `kept` components.
fn resolve(path: &Path, kept: usize) -> Option<PathBuf> {
    path.ancestors().skip(kept).find_map(|start| {
        Some(start.canonicalize().ok()?.iter().chain(path.strip_prefix(start).ok()?).collect())
    })
}

pub fn exist() -> bool {
    !CHECKPOINTS.is_empty()
}

pub(super) fn is_one(path: &Path) -> bool {
    CHECKPOINTS.iter().any(|checkpoint| checkpoint == path)
}

/// The innermost checkpoint that is or contains the resolved `path`.
pub fn containing(path: &Path) -> Option<&'static Path> {
    let around = CHECKPOINTS.iter().filter(|checkpoint| path.starts_with(checkpoint));
    around.max_by_key(|checkpoint| checkpoint.as_os_str().len()).map(PathBuf::as_path)
}
