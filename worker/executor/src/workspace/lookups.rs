//! Records the files and environment variables that tasks try to access, and that may exist only on
//! the program's machine. A task often handles a missing one without an error, and so returns a
//! wrong result.
//!
//! The [observer](allhands_os::observe) adds to a journal while a task runs. When the task has
//! ended, its records become [lookups](allhands_calls::lookups) for the program.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use allhands_calls::lookups::{
    self, Kind, Lookup, SHELL_SEPARATORS, has_wildcard, is_code_file, possible_file_names,
    split_pattern,
};
use allhands_common::id::BatchId;
use allhands_common::options::process::{placement, surroundings};
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_os::journal::Journal;
use allhands_os::observe::{self, Call, PATH_BYTES_MAX};
use allhands_os::sync::Mutex;
use allhands_os::view::MOUNT_POINT_MODE;
use allhands_os::{file_system, loaded, variables};
use allhands_store::tree::{is_system_path, stamp, under_root};
use rustix::fs::Access;

use super::budget::LookupBudget;
use super::{CACHE_DIRECTORIES, Layout};

pub(super) const COMMAND_STARTED: &str = "a task has started a command";

/// The tag of a journal record about a file that was missing.
const FILE_MISSING: u8 = 1;
const WORKER_FILE_USED: u8 = 2;
const FILE_WRITTEN: u8 = 3;
/// The tag of a search. Its record has a directory, two slashes and a pattern.
const PATTERN_SEARCHED: u8 = 4;
/// The tag of a record that says why some lookups cannot be observed.
const UNOBSERVABLE: u8 = 5;
/// The tag of a record with the name of a loaded library.
const LIBRARY_LOADED: u8 = 6;
const VARIABLE_MISSING: u8 = 7;
/// The tag of a record about a missing file that the task may only have been about to create. Many
/// libraries and commands check for a file before they write it.
const EXISTENCE_CHECKED: u8 = 8;
const WRITE_FAILED: u8 = 9;
const WRITTEN_IN_PLACE: u8 = 10;

/// Where the files at and below a path come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PathOwner {
    /// A private directory that takes the place of one of the program's directories.
    Workspace,
    /// The files are copies of the program's.
    Program,
    Worker,
}

#[derive(Debug)]
pub(super) struct LookupRecorder {
    journal: &'static Journal,
    /// The records that were already reported, for the kinds that are reported only once. The lock
    /// is held while the journal is read.
    reported: Mutex<SortedSet<Vec<u8>>>,
    budget: Mutex<LookupBudget>,
    owners: SortedMap<PathBuf, PathOwner>,
    /// If the worker relocates files, the workspace's root, both as given and with symbolic links
    /// resolved.
    roots: Vec<PathBuf>,
    /// The worker's and the interpreter's directories, which contain none of the user's files.
    ignored_directories: Vec<PathBuf>,
    is_native: bool,
    /// Whether tasks write their outputs directly to a network file system. The program's machine
    /// must then learn their names, or its cache would hide them for a while.
    pub(super) reports_writes: bool,
}

/// A path that a task has used.
#[derive(Clone, Copy)]
struct ResolvedPath<'a> {
    /// The absolute path on the worker.
    worker_path: &'a Path,
    /// The same path on the program's machine.
    program_path: &'a Path,
    owner: PathOwner,
    /// Whether it is in the program's directory.
    is_in_program_dir: bool,
}

impl LookupRecorder {
    /// `installation` has the directories of the interpreter, if the program is one.
    pub(super) fn new(
        layout: &Layout,
        mut owners: SortedMap<PathBuf, PathOwner>,
        installation: Option<Vec<PathBuf>>,
    ) -> io::Result<Self> {
        let with_real = |path: &Path| [path.into()].into_iter().chain(path.canonicalize());
        let variable = |name| std::env::var_os(name).map(PathBuf::from);
        // The root is `DIR/work/NAME/root`.
        let of_worker = layout.root.iter().filter_map(|root| Some(root.ancestors().nth(3)?.into()));
        let caches =
            variable("HOME").into_iter().flat_map(|home| CACHE_DIRECTORIES.map(|it| home.join(it)));
        let ignored = of_worker.chain(variable("TMPDIR")).chain(caches);
        let ignored = ignored.chain(installation.iter().flatten().cloned());
        let ignored = ignored.flat_map(|directory| with_real(&directory));
        let roots = layout.root.iter().filter(|_| layout.relocation_reason.is_some());
        owners.extend(layout.outputs.iter().map(|output| (output.clone(), PathOwner::Workspace)));
        Ok(Self {
            journal: Journal::new()?,
            reported: Mutex::default(),
            budget: Mutex::default(),
            owners,
            roots: roots.flat_map(|root| with_real(root)).collect(),
            ignored_directories: ignored
                .filter(|directory| !layout.program_directory.starts_with(directory))
                .collect(),
            is_native: installation.is_none(),
            reports_writes: layout.root.is_none() && has_outputs_on_network(layout),
        })
    }

    /// Starts a new journal period for `batch`. Missing files are then reported again, because the
    /// program may have created them since the last batch.
    pub(super) fn enter_batch(&self, batch: BatchId) {
        self.journal.set_period(batch.0);
    }

    #[inline]
    pub(super) fn has_new_records(&self) -> bool {
        self.journal.has_pending()
    }

    fn resolve<'a>(&self, layout: &Layout, worker_path: &'a Path) -> ResolvedPath<'a> {
        let bytes = worker_path.as_os_str().as_bytes();
        let root = self.roots.iter().find(|root| worker_path.starts_with(root));
        let program_path = match root.and_then(|root| bytes.get(root.as_os_str().len()..)) {
            Some([]) => Path::new("/"),
            rest => Path::new(OsStr::from_bytes(rest.unwrap_or(bytes))),
        };
        let owner =
            program_path.ancestors().find_map(|directory| self.owners.get(directory).copied());
        let owner = owner.filter(|_| root.is_some() || self.roots.is_empty());
        let is_in_program_dir = program_path.starts_with(&layout.program_directory)
            && layout.program_directory.parent().is_some();
        ResolvedPath {
            worker_path,
            program_path,
            owner: owner.unwrap_or(PathOwner::Worker),
            is_in_program_dir,
        }
    }

    /// The program's name for the absolute `worker_path`, if that is in its outputs.
    pub(super) fn output_path<'a>(
        &self,
        layout: &Layout,
        worker_path: &'a Path,
    ) -> Option<&'a Path> {
        let place = self.resolve(layout, worker_path);
        (place.owner != PathOwner::Worker && layout.is_output(place.program_path))
            .then_some(place.program_path)
    }

    /// Calls `note` with the resolved `path` and a test of its existence, unless the path cannot be
    /// a file of the user's.
    fn with_user_path(
        &self,
        layout: &Layout,
        path: &[u8],
        note: impl FnOnce(ResolvedPath<'_>, &dyn Fn() -> bool),
    ) {
        let mut buffer = [0; PATH_BYTES_MAX];
        let Some(whole) = observe::absolute_path(path, &mut buffer) else { return };
        let place = self.resolve(layout, Path::new(OsStr::from_bytes(whole.to_bytes())));
        let is_hidden = || place.program_path.iter().any(|name| name.as_bytes().starts_with(b"."));
        let is_of_machine = || file_system::is_system_path(place.program_path);
        if (place.is_in_program_dir
            || layout.is_output(place.program_path)
            || !is_of_machine() && !is_hidden())
            && !self
                .ignored_directories
                .iter()
                .any(|directory| place.program_path.starts_with(directory))
        {
            note(place, &|| rustix::fs::access(whole, Access::EXISTS).is_ok());
        }
    }

    /// Records an intercepted call of the C library. This function neither allocates nor locks.
    pub(super) fn observe(&self, layout: &Layout, call: Call<'_>) {
        let add = |tag, place: ResolvedPath<'_>| {
            self.journal.add(tag, &[place.worker_path.as_os_str().as_bytes()]);
        };
        let note_in_place = |path| {
            self.with_user_path(layout, path, |place, _| {
                if layout.is_output(place.program_path) {
                    add(WRITTEN_IN_PLACE, place);
                }
            });
        };
        let check = |path, tag| {
            self.with_user_path(layout, path, |place, exists| match exists() {
                false => add(tag, place),
                true if place.shadows_program_file() => add(WORKER_FILE_USED, place),
                true => {}
            });
        };
        let check_argument = |word, tag| {
            check(word, tag);
            // A command that writes the file needs its directory.
            let directory = Path::new(OsStr::from_bytes(word)).parent().filter(|it| *it != "");
            if let Some(directory) = directory {
                check(directory.as_os_str().as_bytes(), EXISTENCE_CHECKED);
            }
        };
        let is_data = |path| self.is_native || !is_code_file(Path::new(OsStr::from_bytes(path)));
        match call {
            Call::LoadsLibrary(name) if !name.contains(&b'/') => {
                self.journal.add(LIBRARY_LOADED, &[name])
            }
            Call::ReadsUnsetVariable(name)
                if !variables::is_machine_specific(name) && !name.contains(&0) =>
            {
                self.journal.add(VARIABLE_MISSING, &[name]);
            }
            Call::Writes(path) if self.reports_writes => note_in_place(path),
            // A command may write any file that it is given.
            Call::PassesArgument(text) | Call::RunsCode(text) if self.reports_writes => {
                possible_file_names(text, SHELL_SEPARATORS).for_each(note_in_place);
            }
            _ if layout.root.is_none() => {}
            Call::Found(path) => self.with_user_path(layout, path, |place, _| {
                if place.shadows_program_file() && is_data(path) {
                    add(WORKER_FILE_USED, place);
                }
            }),
            Call::FailedToWrite(path) if is_data(path) => {
                self.with_user_path(layout, path, |place, _| add(WRITE_FAILED, place));
            }
            // An interpreter reports the checks of the program's own code as reads.
            Call::ChecksExistence(path) if !self.is_native && is_data(path) => {
                check(path, EXISTENCE_CHECKED);
            }
            Call::ChecksExistence(path) | Call::Reads(path) if is_data(path) => {
                check(path, FILE_MISSING)
            }
            Call::Writes(path) if is_data(path) => self.with_user_path(layout, path, |place, _| {
                // Writes inside the workspace are found by `strays` and `outputs`.
                (place.owner == PathOwner::Worker).then(|| add(FILE_WRITTEN, place));
            }),
            Call::Lists(directory) if is_data(directory) => {
                check(directory, FILE_MISSING);
                self.record_search(layout, directory, b"*");
            }
            Call::Searches(path) if !has_wildcard(path) => check(path, FILE_MISSING),
            Call::Searches(pattern) => {
                let (directory, pattern) = split_pattern(pattern);
                self.record_search(layout, directory, pattern);
            }
            // An interpreter reports commands itself, because its libraries also start some to
            // learn about the machine.
            Call::StartsCommand if self.is_native => self.note_command(layout),
            Call::PassesArgument(argument) => {
                for word in possible_file_names(argument, b"=") {
                    check_argument(word, EXISTENCE_CHECKED);
                }
            }
            Call::RunsCode(code) => {
                let tag = if code.windows(2).any(|it| it == b">>") {
                    FILE_MISSING
                } else {
                    EXISTENCE_CHECKED
                };
                for word in possible_file_names(code, SHELL_SEPARATORS) {
                    check_argument(word, tag);
                }
            }
            Call::LoadsLibrary(path) => check(path, FILE_MISSING),
            _ => {}
        }
    }

    fn record_search(&self, layout: &Layout, directory: &[u8], pattern: &[u8]) {
        self.with_user_path(layout, directory, |place, exists| {
            let may_be_incomplete = || place.owner != PathOwner::Program || !exists();
            if !place.is_input(layout) && may_be_incomplete() {
                self.journal.add(
                    PATTERN_SEARCHED,
                    &[place.worker_path.as_os_str().as_bytes(), b"//", pattern],
                );
            }
        });
    }

    pub(super) fn note_command(&self, layout: &Layout) {
        self.note_unobservable(layout, COMMAND_STARTED);
    }

    /// Records that some lookups cannot be observed. A program that ships files to its workers
    /// already knows that they lack its directory, so it gets no warning.
    pub(super) fn note_unobservable(&self, layout: &Layout, why: &str) {
        if layout.root.is_some() && !layout.has_shipped_files {
            self.note_blindness(why);
        }
    }

    pub(super) fn note_blindness(&self, why: &str) {
        self.journal.add(UNOBSERVABLE, &[why.as_bytes()]);
    }

    /// Returns the lookups since the last call. `is_new` tells whether a path is an output file
    /// that the running task has created.
    pub(super) fn take(&self, layout: &Layout, is_new: impl Fn(&Path) -> bool) -> Vec<Lookup> {
        let mut reported = self.reported.lock();
        let mut all = Vec::new();
        let lookup = |kind, path: &Path| Lookup {
            kind,
            path: path.into(),
            found_on_worker: String::new(),
            detail: String::new(),
        };
        let unseen = |detail: String| Lookup {
            detail,
            ..lookup(Kind::Unobservable, &layout.program_directory)
        };
        while let Some((tag, bytes)) = self.journal.take() {
            let path = Path::new(OsStr::from_bytes(&bytes));
            match tag {
                UNOBSERVABLE | VARIABLE_MISSING if !reported.insert(bytes.clone()) => {}
                UNOBSERVABLE => all.push(unseen(path.display().to_string())),
                VARIABLE_MISSING => all.push(lookup(Kind::UnsetVariable, path)),
                WRITTEN_IN_PLACE => all.push(lookup(Kind::WrittenInPlace, path)),
                WRITE_FAILED => all.extend(failed_write_lookup(layout, self.resolve(layout, path))),
                LIBRARY_LOADED => all.extend(
                    skipped_library_paths(path).iter().map(|it| lookup(Kind::LibraryMismatch, it)),
                ),
                PATTERN_SEARCHED => {
                    // The directory begins with a slash, and has no two in a row.
                    let is_end = |at: &usize| bytes[*at..].starts_with(b"//");
                    let Some(end) = (1..bytes.len()).find(is_end) else { continue };
                    let directory = Path::new(OsStr::from_bytes(&bytes[..end]));
                    let pattern = String::from_utf8_lossy(&bytes[end + 2..]);
                    all.extend(self.search_lookup(layout, directory, &pattern, &is_new));
                }
                _ => all.extend(path_lookup(layout, tag, self.resolve(layout, path))),
            }
        }
        let probed = |directory: &Path| {
            let worker_path =
                self.roots.first().map_or_else(|| directory.into(), |it| under_root(it, directory));
            let mut lookup = self.search_lookup(layout, &worker_path, "*", &is_new)?;
            if lookup.kind == Kind::Searched {
                lookup.kind = Kind::TooManyLookups;
            }
            Some(lookup)
        };
        all.extend(
            (self.journal.take_overflow_flag() && layout.root.is_some())
                .then(|| probed(&layout.program_directory))
                .flatten(),
        );
        let mut budget = self.budget.lock();
        budget.enter_period(self.journal.dedup_period());
        all.into_iter().filter_map(|lookup| budget.admit(layout, lookup, probed)).collect()
    }

    fn search_lookup(
        &self,
        layout: &Layout,
        directory: &Path,
        pattern: &str,
        is_new: impl Fn(&Path) -> bool,
    ) -> Option<Lookup> {
        let place = self.resolve(layout, directory);
        if place.owner == PathOwner::Worker
            && (place.worker_path.exists() && !is_mount_point(place.worker_path)
                || is_relocated(layout, place))
        {
            return path_lookup(layout, PATTERN_SEARCHED, place);
        }
        let is_sent = |found: &PathBuf| {
            let found = self.resolve(layout, found);
            found.owner != PathOwner::Worker && !is_new(found.program_path)
        };
        let found_on_worker =
            lookups::glob_matches(place.worker_path, pattern).filter(is_sent).count().to_string();
        Some(Lookup {
            kind: Kind::Searched,
            path: place.program_path.into(),
            found_on_worker,
            detail: pattern.into(),
        })
    }
}

impl ResolvedPath<'_> {
    /// Whether this path leads into the call's `files` or `share`.
    fn is_input(self, layout: &Layout) -> bool {
        self.owner != PathOwner::Worker && layout.is_input(self.program_path)
    }

    /// Whether this path is in the program's directory, but leads to a file of the worker's
    /// machine.
    fn shadows_program_file(self) -> bool {
        self.is_in_program_dir && self.owner == PathOwner::Worker
    }
}

/// Whether the program's file for this path is on the worker, but was moved to a different path.
fn is_relocated(
    layout: &Layout,
    ResolvedPath { worker_path, program_path, .. }: ResolvedPath<'_>,
) -> bool {
    let of_python = placement().trees.python.root();
    let mut roots = layout.root.iter().cloned().chain(of_python.map(|root| root.to_path_buf()));
    // The roots also contain links to the worker's own files, which do not count as moved.
    let is_other = |root: PathBuf| {
        under_root(&root, program_path)
            .canonicalize()
            .is_ok_and(|it| worker_path.canonicalize().ok() != Some(it))
    };
    layout.relocation_reason.is_some() && worker_path == program_path && roots.any(is_other)
}

/// The lookup for a record of one path, based on what is at that path now.
fn path_lookup(layout: &Layout, tag: u8, place: ResolvedPath<'_>) -> Option<Lookup> {
    let stat = place.worker_path.metadata().ok();
    let is_directory = stat.as_ref().is_some_and(|stat| stat.is_dir());
    let is_left = place.owner == PathOwner::Worker
        && stat.as_ref().is_some_and(|it| it.is_file() || is_directory);
    let kind = match tag {
        // Many programs check the parent directories of a path, which means nothing.
        EXISTENCE_CHECKED | FILE_MISSING | WORKER_FILE_USED if is_directory => return None,
        EXISTENCE_CHECKED if stat.is_some() && layout.is_output(place.program_path) => return None,
        _ if is_relocated(layout, place) => Kind::Relocated,
        // A command may have written the file, unobserved.
        EXISTENCE_CHECKED | FILE_MISSING | FILE_WRITTEN if is_left => Kind::Written,
        EXISTENCE_CHECKED | FILE_MISSING if place.is_input(layout) => Kind::MissingInput,
        EXISTENCE_CHECKED | FILE_MISSING => Kind::Missing,
        WORKER_FILE_USED | PATTERN_SEARCHED if place.is_in_program_dir => Kind::WorkerLocalFile,
        _ => return None,
    };
    let own = stat.filter(|_| place.owner == PathOwner::Worker);
    let found_on_worker = own.map(|_| stamp::for_path(place.worker_path)).unwrap_or_default();
    let detail =
        layout.relocation_reason.clone().filter(|_| kind == Kind::Relocated).unwrap_or_default();
    Some(Lookup { kind, path: place.program_path.into(), found_on_worker, detail })
}

/// The lookup for a path that a task could not write, unless the task has got around that.
fn failed_write_lookup(layout: &Layout, place: ResolvedPath<'_>) -> Option<Lookup> {
    let directory = ResolvedPath {
        worker_path: place.worker_path.parent()?,
        program_path: place.program_path.parent()?,
        ..place
    };
    if layout.is_output(place.program_path) || is_relocated(layout, directory) {
        // Only the directory can be lacking, and the task may have made it since.
        return path_lookup(layout, FILE_MISSING, directory);
    }
    let is_workers = place.owner == PathOwner::Worker;
    (!place.worker_path.is_dir()).then(|| Lookup {
        kind: Kind::Unwritable,
        path: place.program_path.into(),
        found_on_worker: if is_workers {
            stamp::for_path(directory.worker_path)
        } else {
            String::new()
        },
        detail: String::new(),
    })
}

/// Whether a worker has made `directory` only to mount some program's files on it.
fn is_mount_point(directory: &Path) -> bool {
    directory.metadata().is_ok_and(|stat| stat.mode() & 0o7777 == MOUNT_POINT_MODE)
}

/// Whether this worker or the program has an output on a network file system.
fn has_outputs_on_network(layout: &Layout) -> bool {
    let is_program_on_network =
        surroundings().directory_stamp.as_deref().is_some_and(stamp::is_on_network);
    let mut directories = layout.outputs.iter().flat_map(|it| it.ancestors());
    directories.any(|it| is_program_on_network || file_system::is_shared(it))
}

/// The paths on the program's library path that precede the file that the task has loaded. On the
/// program's machine, the loader might have used one of those.
fn skipped_library_paths(name: &Path) -> Vec<PathBuf> {
    let directories = surroundings().library_path.as_deref().unwrap_or_default();
    let loaded = loaded::libraries();
    let paths = std::env::split_paths(directories).map(|directory| directory.join(name));
    let paths = paths.filter(|path| path.is_absolute() && !is_system_path(path));
    paths.take_while(|path| !loaded.contains(path)).collect()
}
