//! Scans between tasks for silent problems: files that were left outside the outputs and would be
//! lost, and libraries that are not the program's.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use allhands_calls::lookups::option_hint;
use allhands_common::options::variables::{
    LIBRARIES_TREE, PYTHON_TREE, tree_error_variable, tree_root_variable,
};
use allhands_os::loaded;
use allhands_store::tree::under_root;

use super::{CACHE_DIRECTORIES, Layout, TaskEnd, Warning};

/// The pause between scans is at least this many times a scan's duration, except after the last
/// task of a load.
const PAUSE_TO_SCAN_RATIO: u32 = 50;

/// If a scan takes longer than this, no extra scan is made after the last task of a range. Scans
/// are only this slow with thousands of private directories.
const SCAN_TIME_MAX: Duration = Duration::from_millis(5);

/// The modification time that marks a private directory as unchanged. The kernel replaces it when
/// the directory changes.
const UNCHANGED_MTIME: Duration = Duration::from_secs(315_705_600);

#[derive(Debug)]
pub(super) struct StrayScanner {
    /// The workspace's directories outside the outputs, each with its entries at the last scan.
    directories: BTreeMap<PathBuf, Entries>,
    /// Whether tasks can modify the files that the program has shipped. Those files are then
    /// private copies.
    has_writable_copies: bool,
    /// How many shared libraries were checked.
    libraries_checked: usize,
    /// The subjects of the warnings so far.
    warned_subjects: BTreeSet<String>,
    /// When the last scan ended, and how long it took.
    last_scan: Option<(Instant, Duration)>,
}

/// The names in a directory. A file's name comes with its inode and modification time.
type Entries = BTreeMap<OsString, Option<(u64, i64, i64)>>;

fn list_and_mark_unchanged(place: &Path) -> Entries {
    let entry = |entry: fs::DirEntry| {
        let stat = entry.metadata().ok()?;
        let version = (!stat.is_dir()).then(|| (stat.ino(), stat.mtime(), stat.mtime_nsec()));
        Some((entry.file_name(), version))
    };
    let all = fs::read_dir(place).into_iter().flatten().flatten().filter_map(entry).collect();
    // If this fails, the directory is listed at each scan.
    _ = File::open(place).and_then(|it| it.set_modified(SystemTime::UNIX_EPOCH + UNCHANGED_MTIME));
    all
}

fn modification_time(path: &Path) -> Option<SystemTime> {
    path.metadata().ok()?.modified().ok()
}

impl StrayScanner {
    pub(super) fn new(layout: &Layout, private: Vec<PathBuf>) -> Self {
        let private = private.into_iter().filter(|directory| !layout.is_output(directory));
        let directories = private.filter_map(|it| {
            Some((list_and_mark_unchanged(&under_root(layout.root.as_ref()?, &it)), it))
        });
        let relocates = layout.relocation_reason.is_some() && layout.root.is_some();
        Self {
            directories: directories.map(|(entries, directory)| (directory, entries)).collect(),
            has_writable_copies: relocates && rustix::process::geteuid().is_root(),
            libraries_checked: 0,
            warned_subjects: BTreeSet::new(),
            last_scan: None,
        }
    }

    pub(super) fn watches(&self, directory: &Path) -> bool {
        self.directories.contains_key(directory)
    }

    /// Records the file or directory at `path` as known, so that it is not reported as a stray.
    pub(super) fn add_to_baseline(&mut self, root: &Path, path: &Path) {
        let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else { return };
        let Ok(stat) = under_root(root, path).symlink_metadata() else { return };
        let version = (!stat.is_dir()).then(|| (stat.ino(), stat.mtime(), stat.mtime_nsec()));
        self.directories.entry(directory.into()).or_default().insert(name.into(), version);
        if stat.is_dir() {
            self.directories.entry(path.into()).or_default();
        }
    }

    /// Scans, unless the last scan was too recent. Removes from `warnings` those that were given
    /// before.
    pub(super) fn scan(&mut self, layout: &Layout, end: &TaskEnd<'_>, warnings: &mut Vec<Warning>) {
        let is_due = |(ended, took): (Instant, Duration)| {
            end.is_last && took < SCAN_TIME_MAX || ended.elapsed() > PAUSE_TO_SCAN_RATIO * took
        };
        if self.last_scan.is_none_or(is_due) {
            let begun = Instant::now();
            self.check_libraries(layout, warnings);
            if let Some(root) = &layout.root {
                self.find_stray_files(layout, root, end, warnings);
            }
            // The first scan's duration is ignored, because it also lists what the process made
            // while starting.
            self.last_scan =
                Some((Instant::now(), self.last_scan.map_or(Duration::ZERO, |_| begun.elapsed())));
        }
        warnings.retain(|warning| self.warned_subjects.insert(warning.subject.clone()));
    }

    fn find_stray_files(
        &mut self,
        layout: &Layout,
        root: &Path,
        end: &TaskEnd<'_>,
        warnings: &mut Vec<Warning>,
    ) {
        let is_changed = |directory: &&PathBuf| {
            self.has_writable_copies
                || modification_time(&under_root(root, directory))
                    != Some(SystemTime::UNIX_EPOCH + UNCHANGED_MTIME)
        };
        let mut unseen: Vec<PathBuf> =
            self.directories.keys().filter(is_changed).cloned().collect();
        while let Some(directory) = unseen.pop() {
            let now = list_and_mark_unchanged(&under_root(root, &directory));
            let before =
                self.directories.insert(directory.clone(), now.clone()).unwrap_or_default();
            let is_cache = |name: &OsStr| CACHE_DIRECTORIES.iter().any(|cache| name == *cache);
            for (name, version) in now.iter().filter(|(name, it)| before.get(*name) != Some(it)) {
                let path = directory.join(name);
                if is_cache(name) || layout.is_output(&path) {
                    continue;
                } else if version.is_none() {
                    unseen.push(path);
                    continue;
                }
                // Suggest the file's top-level directory within the program's directory, or else
                // the file itself.
                let shown = layout.display_path(&path);
                let top =
                    shown.iter().next().filter(|_| shown.is_relative()).map_or(shown, Path::new);
                let about = if top == shown { &directory } else { top };
                let text = format!(
                    "a task has written {}, which is lost: its worker does not see the program's \
                     directory. To get it back, use {}",
                    shown.display(),
                    option_hint("outputs", top, end.is_native)
                );
                warnings.push(Warning { subject: format!("left {}", about.display()), text });
            }
        }
    }

    /// Warns if the loader has used the worker's version of a library that the program has sent
    /// too.
    fn check_libraries(&mut self, layout: &Layout, warnings: &mut Vec<Warning>) {
        if self.last_scan.is_none()
            && let Ok(cause) = std::env::var(tree_error_variable(LIBRARIES_TREE))
        {
            let text =
                format!("tasks use the worker's own shared libraries, not the program's: {cause}");
            warnings.push(Warning { subject: "libraries".into(), text });
        }
        let Some(why) = &layout.relocation_reason else { return };
        let all = loaded::libraries();
        let new = all
            .get(std::mem::replace(&mut self.libraries_checked, all.len())..)
            .unwrap_or_default();
        let roots =
            [PYTHON_TREE, LIBRARIES_TREE].map(|tree| std::env::var_os(tree_root_variable(tree)));
        for root in roots.into_iter().flatten().filter(|root| !root.is_empty()) {
            let is_other = |path: &&PathBuf| {
                let copy = fs::read(under_root(root.as_ref(), path));
                copy.is_ok_and(|copy| fs::read(path).is_ok_and(|own| own != copy))
            };
            warnings.extend(new.iter().find(is_other).map(|path| {
                let text = format!(
                    "tasks use the worker's own {}, which differs from the program's. An absolute \
                     RPATH or name leads there, and the worker cannot put the program's file at \
                     that path, because {why}. Link with `-Wl,--enable-new-dtags`, or with `$ORIGIN`",
                    path.display()
                );
                Warning { subject: "libraries".into(), text }
            }));
        }
    }
}
