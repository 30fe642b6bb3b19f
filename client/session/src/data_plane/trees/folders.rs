//! The process-wide registry of [folders](allhands_store::folder): one for each set of paths that
//! calls have named.

use std::collections::VecDeque;
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{self, Component, Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, UNIX_EPOCH};

use allhands_calls::outputs::change::file_clock;

use allhands_calls::error::Error;
use allhands_calls::outputs::directories::poll_removal_count;
use allhands_calls::outputs::edits::SharedFolder;
use allhands_common::caching::RUN_PREFIX;
use allhands_common::limit::CLIENT_LEASE_MS;
use allhands_common::net::host_port::cache_directory;
use allhands_common::net::random;
use allhands_common::options::surroundings::{Files, FolderEpoch, HomePath};
use allhands_common::options::{BatchOptions, Inputs, Surroundings};
use allhands_common::path::PathBytes;
use allhands_common::policy::BatchSpec;
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_originals::finish_interrupted_in;
use allhands_os::sync::{Mutex, MutexGuard};
use allhands_os::{file_system, proc};
use allhands_store::digests;
use allhands_store::folder::runs::{self, RunLog};
use allhands_store::folder::{
    Check, Contents, Entry, FolderId, Roots, Tracker, split_tree_id, tree_id,
};
use allhands_store::tree::{self, Kind, Selection, scan, stamp};
use allhands_variables::ALLHANDS_CACHE;

use super::default_folder;
use crate::notice::notice;
use crate::program::SCRIPT;
use crate::progress::Progress;
use crate::{checkpoints, driver};

/// Calls fail if this many other sets of paths are named before workers have their files.
const FOLDERS_MAX: usize = 256;

/// How many of the most recently used folders are watched for changes.
const WATCHED_FOLDERS_MAX: usize = 4;

/// The most named paths that a batch lists. In place of more, it lists their directories.
pub(super) const NAMED_PATHS_MAX: usize = 64;

/// The most paths that tasks also find in their worker's home.
const HOME_PATHS_MAX: usize = 64;

/// The folders, with the most recently used first.
static FOLDERS: Mutex<VecDeque<Arc<Folder>>> = Mutex::new(VecDeque::new());

/// The outputs that this process has named for cached calls and named runs.
static STORED_OUTPUTS: Mutex<SortedSet<PathBuf>> = Mutex::new(SortedSet::new());

/// The paths that a user has named for a call.
#[derive(Debug, Clone, Default)]
pub struct NamedPaths {
    pub files: Vec<PathBuf>,
    pub outputs: Vec<PathBuf>,
    pub shared: Vec<PathBuf>,
    /// Whether the user has named none, so that tasks get the [default folder](default_folder).
    /// `files` may then have what allhands adds by itself.
    pub wants_default: bool,
}

#[derive(Debug)]
pub(super) struct Folder {
    pub(super) id: FolderId,
    /// A forked child must not read its parent's events.
    process: u32,
    pub(super) roots: Roots,
    tracker: Mutex<Tracker>,
    /// For each version, the start of the last scan that has found it.
    scan_times: Mutex<SortedMap<u32, Instant>>,
    was_scanned: AtomicBool,
}

impl Folder {
    pub(super) fn is_of_this_process(&self) -> bool {
        self.process == std::process::id()
    }

    pub(super) fn tracker(&self) -> MutexGuard<'_, Tracker> {
        self.tracker.lock()
    }

    fn scan_times(&self) -> MutexGuard<'_, SortedMap<u32, Instant>> {
        self.scan_times.lock()
    }

    pub(super) fn get(id: FolderId) -> Option<Arc<Self>> {
        folders().iter().find(|folder| folder.id == id).cloned()
    }

    /// Looks for changes. Returns the version that a call made now sees, and its epoch.
    pub(super) fn update(&self, check: Check) -> io::Result<(u32, u32)> {
        let mut tracker = self.tracker();
        let started_at = Instant::now();
        let version = tracker.update(check)?;
        self.scan_times().insert(version, started_at);
        Ok((version, tracker.epoch()))
    }

    pub(super) fn for_roots(roots: Roots) -> io::Result<Arc<Self>> {
        runs::note_call();
        let process = std::process::id();
        let mut all = folders();
        all.retain(|folder| folder.process == process);
        let position = all.iter().position(|folder| folder.roots == roots);
        let folder = match position.and_then(|at| all.remove(at)) {
            Some(folder) => folder,
            None => {
                // The cache may not know of a killed program, as in a new container.
                let notices =
                    roots.resolved_outputs.iter().flat_map(|it| finish_interrupted_in(it));
                notices.for_each(notice);
                let tracker = Tracker::new(roots.clone()).into();
                Arc::new(Self {
                    id: random::bytes()?,
                    process,
                    roots,
                    tracker,
                    scan_times: Mutex::default(),
                    was_scanned: false.into(),
                })
            }
        };
        all.push_front(Arc::clone(&folder));
        all.truncate(FOLDERS_MAX);
        let idle = all.get(WATCHED_FOLDERS_MAX).cloned();
        drop(all);
        if let Some(idle) = idle {
            idle.tracker().stop_watching();
        }
        Ok(folder)
    }

    /// Later scans read only what has changed, and may be too frequent to be timed by a thread.
    fn first_scan_progress(&self) -> Option<Progress> {
        let is_first = !self.was_scanned.swap(true, Ordering::Relaxed);
        is_first.then(|| Progress::begin("reading the files that the call names"))
    }
}

fn folders() -> MutexGuard<'static, VecDeque<Arc<Folder>>> {
    FOLDERS.lock()
}

/// The paths of [`NamedPaths::allow_stored_outputs`].
pub(crate) fn stored_outputs() -> MutexGuard<'static, SortedSet<PathBuf>> {
    STORED_OUTPUTS.lock()
}

fn to_error(error: io::Error) -> Error {
    Error::files(error.to_string())
}

impl NamedPaths {
    pub const fn is_empty(&self) -> bool {
        !self.has_inputs() && self.outputs.is_empty()
    }

    pub const fn has_inputs(&self) -> bool {
        !self.files.is_empty() || !self.shared.is_empty()
    }

    /// The paths that tasks write to.
    pub fn writable(&self) -> Vec<PathBuf> {
        [&self.outputs[..], &self.shared].concat()
    }

    /// Lets cached results write their files to these outputs on an embedded cluster too. Its own
    /// results have no files, but imported ones may.
    pub fn allow_stored_outputs(&self) {
        // No result can have files for a path that cannot be an output.
        let outputs = resolved(&self.writable()).unwrap_or_default();
        stored_outputs().extend(outputs);
    }

    /// Takes a snapshot of the paths, and names it in the surroundings of a batch for a remote
    /// cluster.
    ///
    /// # Errors
    /// A file or directory cannot be read, or a path cannot be an output.
    pub fn add_to(&self, surroundings: &mut Surroundings, check: Check) -> Result<(), Error> {
        if self.wants_default {
            let files = self.files.iter().map(path::absolute).collect::<io::Result<Vec<_>>>();
            let default =
                files.and_then(|files| default_folder::current(&files)).map_err(to_error)?;
            surroundings.files.default_folder = default;
            default.inspect(|_| describe_writing(&mut surroundings.files));
        }
        if self.is_empty() {
            return Ok(());
        }

        let outputs = resolved(&self.writable())?;
        let folder = self.roots(&outputs).and_then(Folder::for_roots).map_err(to_error)?;
        let _progress = folder.first_scan_progress();
        let (version, number) = folder.update(check).map_err(to_error)?;

        // A worker that sees these paths needs no copy.
        let inputs = folder.roots.inputs.iter().filter(|(path, _)| Path::new(path).exists());
        let roots = inputs.cloned().chain(folder.roots.output_directories()).collect();
        let stamp =
            stamp::for_tree(tree_id(folder.id, version), &Selection { roots, library_path: None });
        surroundings.trees.files.stamp = Some(stamp);

        let files = &mut surroundings.files;
        files.stepped_epoch = Some(FolderEpoch { folder: folder.id, number });
        files.in_home = self.in_home();
        if !outputs.is_empty() {
            files.outputs = PathBytes::from_paths(&outputs);
            describe_writing(files);
        }
        if !self.shared.is_empty() {
            files.shared = PathBytes::from_paths(&outputs[self.outputs.len()..]);
            files.changed_at_ns =
                folder.tracker().change_time(version).map(|time| time.as_nanos() as u64);
        }
        Ok(())
    }

    /// What tasks are told of the paths, to record what they read.
    pub fn inputs(&self) -> Inputs {
        let named = self.files.iter().chain(&self.shared);
        let mut named: SortedSet<_> = named.filter_map(|path| path::absolute(path).ok()).collect();
        while named.len() > NAMED_PATHS_MAX {
            named = named.iter().map(|path| path.parent().unwrap_or(path).to_owned()).collect();
        }

        let outputs_digest = outputs_digest(&resolved(&self.writable()).unwrap_or_default());
        let named_paths = named.iter().map(PathBytes::new).collect();
        Inputs { named_paths, outputs_digest, ..Inputs::default() }
    }

    /// A digest of the paths and contents of the files that tasks read, as the keys of releases up
    /// to 0.1.5 have it. Blocks while it reads them.
    ///
    /// # Errors
    /// A file or directory cannot be read.
    pub fn digest(&self, check: Check) -> Result<[u8; 16], Error> {
        Ok(self.contents(check).map_err(to_error)?.digest)
    }

    /// Begins the log of the run `name`, if its tasks can change the files that they read. Its
    /// digest is like [`Self::digest`], but without what earlier starts have written, and without
    /// changes to an interpreter's shared `script`. The log must be kept until the run ends.
    ///
    /// # Errors
    /// A file or directory cannot be read.
    pub(super) fn begin_run(
        &self,
        name: &str,
        script: Option<&Path>,
        is_remote: bool,
    ) -> Result<Option<RunLog>, Error> {
        if !self.has_inputs() || self.writable().is_empty() {
            return Ok(None);
        }

        let contents = self.contents(Check::Walk).map_err(to_error)?;
        self.allow_stored_outputs();
        let roots = self.roots(&resolved(&self.writable())?).map_err(to_error)?;
        let lease = Duration::from_millis(if is_remote { CLIENT_LEASE_MS } else { 0 });
        let shared = resolved(&self.shared)?;
        let script = script.filter(|script| shared.iter().any(|path| script.starts_with(path)));
        let directory = crate::run_logs::directory();
        let log = RunLog::begin(&directory, name, &roots, &contents, script, lease).inspect_err(|error| {
            notice(format_args!(
                "the run {name:?} cannot resume once its outputs have changed its files, because {} \
                 cannot be written: {error}. Set {ALLHANDS_CACHE} to another directory",
                directory.display()
            ));
        });
        if let Ok(RunLog { presumed_outputs, .. }) = &log
            && let Some(first) = presumed_outputs.first()
        {
            notice(format_args!(
                "the run {name:?} ignores the files that have appeared while it ran ({}, such as {}). \
                 If tasks must read one of them, give the run a new name",
                presumed_outputs.len(),
                first.display()
            ));
        }
        Ok(log.ok())
    }

    fn contents(&self, check: Check) -> io::Result<Arc<Contents>> {
        digests::remember_in(cache_directory);
        let folder = Folder::for_roots(Roots { outputs: Vec::new(), ..self.roots(&[])? })?;
        let mut tracker = folder.tracker();
        let _progress = folder.first_scan_progress();
        tracker.update(check)?;
        tracker.contents()
    }

    fn roots(&self, resolved_outputs: &[PathBuf]) -> io::Result<Roots> {
        let here = std::env::current_dir();
        let files = self.files.iter().map(|path| (path, Kind::Own));
        let shared = self.shared.iter().map(|path| (path, Kind::Shared));
        let inputs = files.chain(shared).chain(here.iter().map(|here| (here, Kind::Empty)));
        let mut roots = Roots {
            inputs: inputs
                .map(|(path, kind)| Ok((path::absolute(path)?.into(), kind)))
                .collect::<io::Result<_>>()?,
            outputs: self.writable().iter().map(path::absolute).collect::<io::Result<_>>()?,
            resolved_outputs: resolved_outputs.iter().cloned().collect(),
            is_default: false,
        };
        if tree::checkpoints::exist() {
            let outputs = &roots.outputs[..self.outputs.len()];
            checkpoints::adjust_inputs(&mut roots.inputs, outputs, resolved_or_same);
        }
        Ok(roots)
    }

    /// The named paths in the home. They leave out a project in the home, whose files tasks
    /// reach from the working directory.
    fn in_home(&self) -> Vec<HomePath> {
        let Some((home, here)) = std::env::home_dir().zip(std::env::current_dir().ok()) else {
            return Vec::new();
        };
        let pair = |path: &PathBuf| {
            let relative = path.strip_prefix(&home).ok().filter(|it| *it != "" && is_plain(it))?;
            let real = path.canonicalize().ok()?;
            (!real.starts_with(&here) || home.starts_with(&here)).then(|| HomePath {
                relative: PathBytes::new(relative),
                real: PathBytes::new(real),
            })
        };
        self.files.iter().chain(&self.shared).filter_map(pair).take(HOME_PATHS_MAX).collect()
    }
}

/// Adds what tasks need in order to write as the program would.
fn describe_writing(files: &mut Files) {
    files.removal_count = Some(poll_removal_count());
    files.umask = proc::umask();
}

/// Stands for the resolved `outputs` in the record of a result that has files.
pub(crate) fn outputs_digest(outputs: &[PathBuf]) -> Option<[u8; 16]> {
    let paths = outputs.iter().map(|path| path.as_os_str().as_encoded_bytes());
    let hash = blake3::hash(&paths.collect::<Vec<_>>().join(&0));
    (!outputs.is_empty()).then(|| std::array::from_fn(|at| hash.as_bytes()[at]))
}

/// A time at which the folder was as the tasks of a batch see it. A call may be sent much later.
pub(crate) fn scan_time(options: &BatchOptions) -> Option<Instant> {
    let (folder, version) = version_of(options)?;
    scan_time_of((folder.id, version))
}

pub(crate) fn scan_time_of((folder, version): (FolderId, u32)) -> Option<Instant> {
    Folder::get(folder)?.scan_times().get(&version).copied()
}

/// Blocks on the disk. Another machine has written there, of which the kernel may not tell.
pub(crate) fn newest_version(folder: FolderId) -> Option<u32> {
    Folder::get(folder)?.tracker().update(Check::Walk).ok()
}

/// Makes an output that a task has written on a network file system visible on this machine.
pub(crate) fn refresh_output(path: &Path) {
    let outputs: Vec<_> =
        folders().iter().flat_map(|it| it.roots.resolved_outputs.clone()).collect();
    let is_output = |path: &Path| outputs.iter().any(|output| path.starts_with(output));

    let from_the_top: Vec<_> = path.ancestors().filter(|_| is_output(path)).collect();
    for path in from_the_top.into_iter().rev().filter(|it| is_output(it) || !it.exists()) {
        file_system::refresh(path);
    }
}

pub(super) fn version_of(options: &BatchOptions) -> Option<(Arc<Folder>, u32)> {
    let (folder, version) = match options.surroundings.files.default_folder {
        Some(default) => (default.epoch.folder, default.version),
        None => split_tree_id(stamp::tree_id(options.surroundings.trees.files.stamp.as_ref()?)?),
    };
    Some((Folder::get(folder)?, version))
}

/// The version of a folder that a batch with `share` has.
#[derive(Debug)]
pub(crate) struct SharedVersion {
    folder: Arc<Folder>,
    version: u32,
    shared: SortedSet<PathBuf>,
    may_be_stale: bool,
}

impl SharedVersion {
    pub(crate) fn of(spec: &BatchSpec) -> Option<Self> {
        let surroundings = &spec.options.surroundings;
        let shared = match surroundings.files.default_folder {
            Some(_) => surroundings.writable_paths(),
            None => &surroundings.files.shared,
        };
        if shared.is_empty() {
            return None;
        }

        let shared = SortedSet::from_iter(PathBytes::to_paths(shared));
        let (folder, version) = version_of(&spec.options)?;

        // A stored result is checked against the files that it removes, unless it is of a release
        // up to 0.1.5. There, only the keys of Python's cached tasks have not covered the folder.
        let caching = spec.policy.caching.as_ref().filter(|_| SCRIPT.get().is_some());
        let may_be_stale = caching.is_some_and(|it| !it.namespace.starts_with(RUN_PREFIX));
        Some(Self { folder, version, shared, may_be_stale })
    }

    /// Warns if `path`, which a task has changed, is a checkpoint that the task has not seen.
    fn check_written(&self, path: &Path) {
        let inputs = self.folder.roots.inputs.iter().filter(|(_, kind)| *kind != Kind::Empty);
        let roots = inputs.map(|(root, _)| resolved_or_same(root.as_ref()));
        if let Some(checkpoint) = checkpoints::hiding(path, roots) {
            checkpoints::warn(checkpoint, true, || {
                format!("a task has written {} without seeing what is there", driver::spell(path))
            });
        }
    }
}

impl SharedFolder for SharedVersion {
    fn is_shared(&self, path: &Path) -> bool {
        let output = path.ancestors().find(|it| self.folder.roots.resolved_outputs.contains(*it));
        output.is_some_and(|output| self.shared.contains(output))
    }

    fn has_file(&self, path: &Path, stat: &Metadata) -> bool {
        self.check_written(path);
        let tracker = self.folder.tracker();
        // A stored result brings a file without a look at its directory.
        let is_older = || {
            let changed_at = Duration::new(stat.ctime().max(0) as u64, stat.ctime_nsec() as u32);
            let age = self.folder.scan_times().get(&self.version).map(Instant::elapsed);
            age.is_some_and(|age| UNIX_EPOCH + changed_at + age <= file_clock())
        };
        tracker.has_file(self.version, path, stat) || tracker.is_in_unlisted(path) && is_older()
    }

    fn is_default(&self) -> bool {
        self.folder.roots.is_default
    }

    fn may_be_stale(&self) -> bool {
        self.may_be_stale
    }

    fn has_path(&self, path: &Path) -> bool {
        self.check_written(path);
        let tracker = self.folder.tracker();
        matches!(tracker.history().get(self.version, path), Some(Entry::File(_) | Entry::Link(_)))
    }
}

/// Replaces a leading `~` by the user's home.
pub fn expand_home(path: PathBuf) -> PathBuf {
    let expanded =
        path.strip_prefix("~").ok().and_then(|rest| Some(std::env::home_dir()?.join(rest)));
    expanded.unwrap_or(path)
}

fn is_plain(relative: &Path) -> bool {
    relative.components().all(|one| matches!(one, Component::Normal(_)))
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
        let real: PathBuf = real.iter().chain(rest).collect();
        (is_plain(rest) && real.parent().is_some()).then_some(real)
    };
    let refuse = |output: &Path| {
        Error::files(format!("{output:?} cannot be an output: name a file, or a folder below `/`"))
    };
    outputs.iter().map(|output| resolve(output).ok_or_else(|| refuse(output))).collect()
}

fn resolved_or_same(path: &Path) -> PathBuf {
    resolved(&[path.into()]).ok().and_then(|mut one| one.pop()).unwrap_or_else(|| path.into())
}

/// The inputs of all folders, without `..` in their paths.
fn inputs() -> impl Iterator<Item = (PathBuf, Kind)> {
    let all: Vec<_> = folders().iter().flat_map(|folder| folder.roots.inputs.clone()).collect();
    all.into_iter().filter(|(_, kind)| *kind != Kind::Empty).map(|(path, kind)| {
        let path = PathBuf::from(path);
        let climbs = path.components().any(|one| one == Component::ParentDir);
        (if climbs { path.canonicalize().unwrap_or(path) } else { path }, kind)
    })
}

/// The files and directories that the user has listed to be sent to tasks.
pub(crate) fn listed_user_files() -> SortedSet<PathBuf> {
    inputs().map(|(path, _)| path).collect()
}

pub(crate) fn shared_paths() -> SortedSet<PathBuf> {
    let shared = inputs().filter(|(_, kind)| *kind == Kind::Shared).map(|(path, _)| path);
    // A checkpoint is among them only because it is an output.
    shared.filter(|path| checkpoints::containing(path).is_none()).collect()
}

/// Whether `path` is in a listed directory, but is left out on purpose.
pub(crate) fn is_left_out(path: &Path) -> bool {
    let above = inputs().filter(|(root, _)| path.starts_with(root));
    let nearest = above.max_by_key(|(root, _)| root.as_os_str().len());
    nearest.is_some_and(|(root, kind)| scan::is_left_out(&root, kind, path))
}
