//! The process-wide registry of trees, which are the sets of files that workers may copy. Workers
//! may request a tree through any session of this process.

use std::collections::{BTreeSet, VecDeque};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{self, Component, Path, PathBuf};
use std::sync::{Arc, LazyLock, Mutex, OnceLock, PoisonError};

use allhands_calls::error::Error;
use allhands_common::id::TreeId;
use allhands_common::net::random;
use allhands_store::tree::scan::{Scan, scan, scan_libraries};
use allhands_store::tree::{Kind, Selection, contents, digest, stamp};

/// The maximum number of registered trees. When the user's files change, the new version counts as
/// a separate tree.
const REGISTERED_TREES_MAX: usize = 256;

/// The maximum number of output subdirectories that are created for tasks in advance. Tasks must
/// create any others.
const OUTPUT_DIRECTORIES_MAX: usize = 1000;

/// The registered trees, with the most recently registered last.
static SOURCES: Mutex<VecDeque<Arc<TreeSource>>> = Mutex::new(VecDeque::new());

#[derive(Debug)]
pub(super) struct TreeSource {
    pub(super) id: TreeId,
    selection: Selection,
    scan: OnceLock<Result<Scan, String>>,
}

impl TreeSource {
    /// The tree's name in messages to the user.
    pub(super) fn display_name(&self) -> &'static str {
        match self.selection.library_path {
            Some(_) => "the Python environment",
            None if self.is_user_files() => "the files",
            None => "the shared libraries",
        }
    }

    fn is_user_files(&self) -> bool {
        self.selection.roots.iter().all(|(_, kind)| matches!(kind, Kind::Own | Kind::Empty))
            && self.selection.library_path.is_none()
    }

    /// Returns the scan of the tree's files. The first call blocks while it scans them.
    pub(super) fn scan(&self) -> Result<&Scan, String> {
        let scanned =
            self.scan.get_or_init(|| scan(&self.selection).map_err(|error| error.to_string()));
        scanned.as_ref().map_err(String::clone)
    }
}

/// Registers a Python environment without scanning it. Returns its stamp, a string that identifies
/// the tree and reaches executors in an environment variable.
///
/// # Errors
/// The system gives no random bytes.
pub fn environment(selection: Selection) -> io::Result<String> {
    let id = TreeId(random::bytes()?);
    let stamp = stamp::for_tree(id, &selection);
    register_source(TreeSource { id, selection, scan: OnceLock::new() });
    Ok(stamp)
}

/// Registers the shared libraries that a Rust program has at its first call. Returns the stamp that
/// identifies their tree, or `None` if there are no such libraries.
pub(super) fn register_libraries() -> Result<Option<String>, Error> {
    static STAMP: LazyLock<Result<Option<String>, String>> = LazyLock::new(|| {
        let paths = crate::libraries::non_system();
        let scan = (!paths.is_empty()).then(|| scan_libraries(paths)).transpose();
        Ok(scan.map_err(|error| error.to_string())?.map(|scan| {
            let selection = scan.listing.selection.clone();
            stamp::for_tree(register_scanned(scan), &selection)
        }))
    });
    STAMP.clone().map_err(Error::files)
}

/// Registers the current state of `paths` as a tree, together with the working directory and the
/// directories of `outputs`. Returns the tree's identifying stamp, which changes when the files
/// change.
///
/// # Errors
/// A file or directory cannot be read.
pub fn files(paths: &[PathBuf], outputs: &[PathBuf]) -> Result<String, Error> {
    let named = || {
        let mut selection = selection_for_paths(paths)?;
        let outputs = outputs.iter().map(path::absolute).collect::<io::Result<Vec<_>>>()?;
        // Add the nearest existing directory of each output. A worker that sees these directories
        // needs no copy; any other worker recreates the symbolic links along their paths.
        let existing = outputs.iter().filter_map(|path| path.ancestors().find(|it| it.is_dir()));
        selection.roots.extend(existing.map(|directory| (directory.into(), Kind::Empty)));
        let stamped = selection.clone();
        selection
            .roots
            .extend(subdirectories(&outputs).into_iter().map(|it| (it.into(), Kind::Empty)));
        Ok(stamp::for_tree(register_scanned(scan(&selection)?), &stamped))
    };
    named().map_err(|error: io::Error| Error::files(error.to_string()))
}

/// The files and directories that the user has listed to be sent to tasks.
pub(crate) fn listed_user_files() -> BTreeSet<PathBuf> {
    let all = SOURCES.lock().unwrap_or_else(PoisonError::into_inner);
    let roots = all.iter().filter(|it| it.is_user_files()).flat_map(|it| &it.selection.roots);
    roots.filter(|(_, kind)| *kind == Kind::Own).map(|(path, _)| path.into()).collect()
}

/// The subdirectories of `outputs`, in breadth-first order.
fn subdirectories(outputs: &[PathBuf]) -> Vec<PathBuf> {
    let mut all = outputs.to_vec();
    let mut next = 0;
    while let Some(directory) = all.get(next).filter(|_| all.len() < OUTPUT_DIRECTORIES_MAX) {
        // On most file systems, a directory without subdirectories has a hard-link count of two.
        // Skip listing such a directory, since it may have many files.
        let listed =
            directory.metadata().is_ok_and(|it| it.nlink() != 2).then(|| fs::read_dir(directory));
        let entries = listed.into_iter().flatten().flatten().flatten();
        let entries = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        // Tasks do not need hidden directories such as `.git`.
        let entries = entries.filter(|it| !it.file_name().as_encoded_bytes().starts_with(b"."));
        let mut directories: Vec<_> = entries.map(|entry| entry.path()).collect();
        directories.sort();
        all.extend(directories);
        next += 1;
    }
    all.into_iter().skip(outputs.len()).take(OUTPUT_DIRECTORIES_MAX).collect()
}

/// Returns the absolute paths of `outputs`, with symbolic links resolved. The paths need not exist.
///
/// # Errors
/// An output is the root directory, or has `..` after a directory that does not exist.
pub fn resolved(outputs: &[PathBuf]) -> Result<Vec<PathBuf>, Error> {
    let resolve = |output: &Path| {
        let path = path::absolute(output).ok()?;
        let (real, rest) = path
            .ancestors()
            .find_map(|one| Some((one.canonicalize().ok()?, path.strip_prefix(one).ok()?)))?;
        let is_plain = rest.components().all(|one| matches!(one, Component::Normal(_)));
        let real: PathBuf = real.iter().chain(rest).collect();
        (is_plain && real.parent().is_some()).then_some(real)
    };
    let refuse = |output: &Path| {
        Error::files(format!("{output:?} cannot be an output: name a file, or a folder below `/`"))
    };
    outputs.iter().map(|output| resolve(output).ok_or_else(|| refuse(output))).collect()
}

/// Computes a digest of the paths and contents of these files and directories. This blocks while it
/// reads them.
///
/// # Errors
/// A file or directory cannot be read.
pub fn digest_files(paths: &[PathBuf]) -> Result<[u8; 16], Error> {
    let digest =
        selection_for_paths(paths).and_then(|selection| contents::digest_of(&scan(&selection)?));
    digest.map_err(|error| Error::files(error.to_string()))
}

fn selection_for_paths(paths: &[PathBuf]) -> io::Result<Selection> {
    let here = std::env::current_dir().ok().map(|here| Ok((here.into(), Kind::Empty)));
    let roots = paths.iter().map(|path| Ok((path::absolute(path)?.into(), Kind::Own)));
    Ok(Selection { roots: roots.chain(here).collect::<io::Result<_>>()?, library_path: None })
}

fn register_scanned(scan: Scan) -> TreeId {
    let id = TreeId(digest(&scan.listing));
    let selection = scan.listing.selection.clone();
    register_source(TreeSource { id, selection, scan: Ok(scan).into() });
    id
}

fn register_source(source: TreeSource) {
    let mut all = SOURCES.lock().unwrap_or_else(PoisonError::into_inner);
    all.retain(|other| other.id != source.id);
    if all.len() == REGISTERED_TREES_MAX {
        // Evict user files first: an environment is registered only once, and is needed until the
        // program ends.
        let oldest = all.iter().position(|other| other.is_user_files());
        all.remove(oldest.unwrap_or(0));
    }
    all.push_back(Arc::new(source));
}

pub(super) fn get(tree: TreeId) -> Option<Arc<TreeSource>> {
    let all = SOURCES.lock().unwrap_or_else(PoisonError::into_inner);
    all.iter().find(|source| source.id == tree).cloned()
}
