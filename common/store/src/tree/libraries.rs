//! Finds the libraries that a shared object needs, where the dynamic loader would find them.

use std::ffi::OsString;
use std::fs::{self, File};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use allhands_os::elf::{self, Needs};

use crate::map;

/// Libraries that have to be the worker's own: glibc's, and those that belong to a driver.
const OF_MACHINE: [&str; 18] = [
    "ld-linux",
    "libBrokenLocale.so",
    "libanl.so",
    "libc.so",
    "libcuda.so",
    "libdl.so",
    "libibverbs.so",
    "libm.so",
    "libmvec.so",
    "libnsl.so.1",
    "libnss_",
    "libnvcuvid.so",
    "libnvidia-",
    "libpthread.so",
    "libresolv.so",
    "librt.so",
    "libthread_db.so",
    "libutil.so",
];

/// The loader's search path on this machine.
#[derive(Debug)]
pub(super) struct Loader {
    folders: Vec<PathBuf>,
}

/// A library that a file needs.
#[derive(Debug)]
pub(super) struct Found {
    pub(super) path: PathBuf,
    /// Whether the file names it relative to itself, so that it is found in a tree as well.
    pub(super) is_relative: bool,
}

impl Loader {
    pub(super) fn new(library_path: &[OsString]) -> Self {
        let mut folders: Vec<PathBuf> = library_path.iter().map(PathBuf::from).collect();
        let listed = fs::read_dir("/etc/ld.so.conf.d").into_iter().flatten().flatten();
        let mut files: Vec<PathBuf> = listed.map(|entry| entry.path()).collect();
        files.sort();
        for file in files.iter().map(PathBuf::as_path).chain([Path::new("/etc/ld.so.conf")]) {
            let text = fs::read_to_string(file).unwrap_or_default();
            folders.extend(text.lines().map(|line| PathBuf::from(line.trim())));
        }
        folders.extend(["/lib64", "/usr/lib64", "/lib", "/usr/lib"].map(PathBuf::from));
        folders.retain(|folder| folder.is_absolute());
        Self { folders }
    }

    /// Adds the search path of the interpreter, which serves all that it loads.
    pub(super) fn inherit(&mut self, path: &Path, needs: &Needs) {
        self.folders.splice(..0, own_folders(path, needs).map(|(folder, _)| folder));
    }

    /// Puts resolved folders into the order in which they are searched. Those that only some file names come first.
    pub(super) fn sort(&self, folders: &mut [OsString]) {
        let is =
            |one: &PathBuf, other: &OsString| one.canonicalize().is_ok_and(|one| one == *other);
        folders.sort_by_cached_key(|folder| self.folders.iter().position(|one| is(one, folder)));
    }

    /// The libraries of the file at `path`. One that is not found may be loaded by its package first, or never be needed.
    pub(super) fn find(&self, path: &Path, needs: &Needs) -> Vec<Found> {
        let find = |name: &String| {
            let common = self.folders.iter().map(|folder| (folder.clone(), false));
            own_folders(path, needs)
                .chain(common)
                .map(|(folder, is_relative)| Found { path: folder.join(name), is_relative })
                .find(|found| needs_of(&found.path).is_some())
        };
        needs.libraries.iter().filter(|name| !is_of_machine(name)).filter_map(find).collect()
    }
}

fn own_folders<'a>(path: &'a Path, needs: &'a Needs) -> impl Iterator<Item = (PathBuf, bool)> + 'a {
    needs.search.iter().filter_map(move |folder| {
        match folder.strip_prefix("$ORIGIN").or_else(|| folder.strip_prefix("${ORIGIN}")) {
            Some(rest) => Some((path.parent()?.join(rest.trim_start_matches('/')), true)),
            None => folder.starts_with('/').then(|| (PathBuf::from(folder), false)),
        }
    })
}

fn is_of_machine(name: &str) -> bool {
    OF_MACHINE.iter().any(|start| name.starts_with(start))
}

/// What the file needs; `None` if this machine could not load it.
pub(super) fn needs_of(path: &Path) -> Option<Needs> {
    let file = File::open(path).ok()?;
    let bytes = map::map(file.as_fd(), 0, file.metadata().ok()?.len()).ok()?;
    elf::needs(&bytes).ok()?
}
