//! Records the calls of the C library that concern the user's files. A task often handles a missing
//! file without an error, and so returns a wrong result.
//!
//! The records become a task's [accesses](super::accesses), and then its [lookups](super::lookups).

use std::ffi::{CStr, OsStr};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use allhands_calls::lookups::{
    SHELL_SEPARATORS, has_wildcard, is_code_file, possible_file_names, split_pattern,
};
use allhands_common::sorted::SortedMap;
use allhands_os::file_system;
use allhands_os::journal::Journal;
use allhands_os::observe::{self, Call};
use rustix::fs::Access;

use super::accesses::{Record, Use};
use super::{CACHE_DIRECTORIES, Layout};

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
pub(super) struct Observer {
    journal: &'static Journal,
    owners: SortedMap<PathBuf, PathOwner>,
    /// If the worker relocates files, the workspace's root, both as given and with symbolic links
    /// resolved.
    pub(super) roots: Vec<PathBuf>,
    /// The worker's and the interpreter's directories, which contain none of the user's files.
    ignored_directories: Vec<PathBuf>,
    pub(super) temporary_directory: Option<PathBuf>,
    pub(super) home: Option<PathBuf>,
    is_native: bool,
}

/// A path that a task has used.
#[derive(Clone, Copy)]
pub(super) struct ResolvedPath<'a> {
    /// The absolute path on the worker.
    pub(super) worker_path: &'a Path,
    /// The same path on the program's machine.
    pub(super) program_path: &'a Path,
    pub(super) owner: PathOwner,
    /// Whether it is in the program's directory.
    pub(super) is_in_program_dir: bool,
    /// How many of its first names are also those of that directory.
    common_names: usize,
}

impl ResolvedPath<'_> {
    /// Whether this path leads into the folder that tasks get.
    pub(super) fn is_input(self, layout: &Layout) -> bool {
        self.owner != PathOwner::Worker && layout.is_input(self.program_path)
    }

    pub(super) fn is_output(self, layout: &Layout) -> bool {
        self.owner != PathOwner::Worker && layout.is_output(self.program_path)
    }

    /// Whether it is known to be the program's very file.
    pub(super) fn is_in_place(self, layout: &Layout) -> bool {
        layout.root.is_none() && (self.is_in_program_dir || self.is_output(layout))
    }

    /// Libraries keep their settings and caches in hidden files. A hidden directory that also holds
    /// the program's own does not count.
    pub(super) fn is_hidden(self) -> bool {
        let mut own = self.program_path.iter().skip(self.common_names);
        !self.is_in_program_dir && own.any(|name| name.as_bytes().starts_with(b"."))
    }
}

impl Observer {
    /// `installation` has the directories of the interpreter, if the program is one.
    pub(super) fn new(
        layout: &Layout,
        mut owners: SortedMap<PathBuf, PathOwner>,
        installation: Option<Vec<PathBuf>>,
    ) -> io::Result<Self> {
        let with_real = |path: &Path| [path.into()].into_iter().chain(path.canonicalize());
        let variable = |name| std::env::var_os(name).map(PathBuf::from);
        let (temporary_directory, home) = (variable("TMPDIR"), variable("HOME"));

        // The root is `DIR/work/NAME/root`.
        let of_worker = layout.root.iter().filter_map(|root| Some(root.ancestors().nth(3)?.into()));
        let caches = home.iter().flat_map(|home| CACHE_DIRECTORIES.map(|it| home.join(it)));
        let temporary = temporary_directory.clone().filter(|it| !layout.is_output(it));
        let ignored = of_worker.chain(temporary).chain(caches);
        let ignored = ignored.chain(installation.iter().flatten().cloned());
        let ignored = ignored.flat_map(|directory| with_real(&directory));

        let roots = layout.root.iter().filter(|_| layout.relocation_reason.is_some());
        owners.extend(layout.outputs.iter().map(|output| (output.clone(), PathOwner::Workspace)));
        Ok(Self {
            journal: Journal::new()?,
            owners,
            roots: roots.flat_map(|root| with_real(root)).collect(),
            ignored_directories: ignored
                .filter(|it| !layout.program_directory.starts_with(it))
                .collect(),
            temporary_directory,
            home: home.filter(|home| home.parent().is_some()),
            is_native: installation.is_none(),
        })
    }

    #[inline]
    pub(super) fn has_records(&self) -> bool {
        self.journal.has_pending()
    }

    /// Takes the records so far, and whether some had no room. Only one thread at a time may.
    pub(super) fn take_records(&self) -> (Vec<Record>, bool) {
        // Another task may repeat the call of a thread that belongs to none.
        self.journal.set_period(self.journal.dedup_period());
        let records =
            std::iter::from_fn(|| self.journal.take()).filter_map(Record::decode).collect();
        (records, self.journal.take_overflow_flag())
    }

    pub(super) fn resolve<'a>(&self, layout: &Layout, worker_path: &'a Path) -> ResolvedPath<'a> {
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
        let names = program_path.iter().zip(&layout.program_directory);
        ResolvedPath {
            worker_path,
            program_path,
            owner: owner.unwrap_or(PathOwner::Worker),
            is_in_program_dir,
            common_names: names.take_while(|(own, other)| own == other).count(),
        }
    }

    /// The program's name for the absolute `worker_path`, if that is in its outputs.
    pub(super) fn output_path<'a>(
        &self,
        layout: &Layout,
        worker_path: &'a Path,
    ) -> Option<&'a Path> {
        let place = self.resolve(layout, worker_path);
        place.is_output(layout).then_some(place.program_path)
    }

    /// Records a use of `path`, unless that cannot be a file of the user's.
    pub(super) fn note(&self, layout: &Layout, how: Use, path: &[u8], detail: &[u8]) {
        observe::with_absolute_path(path, |whole| self.note_absolute(layout, how, whole, detail));
    }

    fn note_absolute(&self, layout: &Layout, how: Use, whole: &CStr, detail: &[u8]) {
        let place = self.resolve(layout, Path::new(OsStr::from_bytes(whole.to_bytes())));

        let is_temporary =
            self.temporary_directory.as_ref().is_some_and(|it| place.worker_path.starts_with(it));
        if is_temporary && matches!(how, Use::Written | Use::MadeDirectory) {
            Use::Untracked.record(self.journal, [&[]; 3]);
        }
        if !self.is_users(layout, place, how) {
            return;
        }

        let exists = || rustix::fs::access(whole, Access::EXISTS).is_ok();
        if let Some(how) = self.use_to_record(layout, place, how, exists) {
            let separator: &[u8] = if how == Use::Searched { b"//" } else { b"" };
            how.record(self.journal, [whole.to_bytes(), separator, detail]);
        }
    }

    pub(super) fn is_users(&self, layout: &Layout, place: ResolvedPath<'_>, how: Use) -> bool {
        // Only an interpreter can tell the user's own code from a library.
        let is_of_library = place.is_hidden() && (self.is_native || how != Use::Sought);
        let is_of_machine =
            !place.is_in_program_dir && file_system::is_system_path(place.program_path);
        (place.is_output(layout) || !is_of_library && !is_of_machine)
            && !self.ignored_directories.iter().any(|it| place.program_path.starts_with(it))
    }

    /// Most calls need no record, and those that do should cost no call of the system.
    pub(super) fn use_to_record(
        &self,
        layout: &Layout,
        place: ResolvedPath<'_>,
        how: Use,
        exists: impl Fn() -> bool,
    ) -> Option<Use> {
        let is_change = Use::CHANGES.contains(&how);
        if place.is_in_place(layout) {
            // A command may write any file that it is given.
            return is_change.then_some(how);
        }

        let is_output = place.is_output(layout);
        let is_mounted = layout.mount().is_some() && place.is_input(layout);
        let is_code = !self.is_native && is_code_file(place.program_path)
            || is_debug_information(place.program_path);
        let is_recorded = match how {
            _ if is_output && is_change => true,
            Use::Locked | Use::Inspected | Use::Claimed | Use::Overwritten if is_output => true,
            Use::Opened | Use::OpenedToAppend | Use::Replaced if is_output => !is_mounted,
            Use::Opened
            | Use::OpenedToAppend
            | Use::Inspected
            | Use::Claimed
            | Use::Overwritten
            | Use::Replaced
            | Use::Appended
            | Use::Removed
            | Use::Locked => false,
            _ if is_code => false,
            Use::Missed | Use::Sought | Use::Checked if !is_mounted && exists() => {
                return (place.owner == PathOwner::Worker).then_some(Use::Found);
            }
            Use::Found => place.owner == PathOwner::Worker,
            Use::Searched => {
                !place.is_input(layout) && (place.owner != PathOwner::Program || !exists())
            }
            _ => true,
        };
        is_recorded.then_some(how)
    }

    /// Records an intercepted call of the C library. This function neither allocates nor locks.
    pub(super) fn observe(&self, layout: &Layout, call: Call<'_>) {
        let note = |how, path| self.note(layout, how, path, &[]);
        match call {
            Call::LoadsLibrary(name) if !name.contains(&b'/') => {
                Use::Loaded.record(self.journal, [name, &[], &[]])
            }
            Call::Reads(path) | Call::LoadsLibrary(path) => note(Use::Missed, path),
            // An interpreter itself reports the checks of the program's own code.
            Call::ChecksExistence(path) => {
                note(if self.is_native { Use::Sought } else { Use::Checked }, path)
            }
            Call::Found(path) => note(Use::Found, path),
            Call::Opens(path) => note(Use::Opened, path),
            Call::OpensToAppend(path) => note(Use::OpenedToAppend, path),
            Call::Inspects(path) if self.is_native || layout.runs_commands => {
                note(Use::Inspected, path)
            }

            Call::Writes(path) => note(Use::Written, path),
            Call::Appends(path) => note(Use::Appended, path),
            Call::Overwrites(path) => note(Use::Overwritten, path),
            Call::Replaces(path) => note(Use::Replaced, path),
            Call::Claims(path) => note(Use::Claimed, path),
            Call::Removes(path) => note(Use::Removed, path),
            Call::MakesDirectory { path, is_new: true } => note(Use::MadeDirectory, path),
            Call::Locks { path, .. } => note(Use::Locked, path),
            Call::FailedToWrite(path) => note(Use::WriteFailed, path),

            Call::Lists(directory) => {
                note(Use::Missed, directory);
                self.note(layout, Use::Searched, directory, b"*");
            }
            Call::Searches(path) if !has_wildcard(path) => note(Use::Missed, path),
            Call::Searches(pattern) => {
                let (directory, pattern) = split_pattern(pattern);
                self.note(layout, Use::Searched, directory, pattern);
            }

            Call::StartsCommand => Use::Command.record(self.journal, [&[]; 3]),
            Call::PassesArgument(argument) => {
                possible_file_names(argument, b"=").for_each(|word| self.note_word(layout, word));
            }
            Call::RunsCode(code) => {
                possible_file_names(code, SHELL_SEPARATORS)
                    .for_each(|word| self.note_word(layout, word));
                appended_names(code).for_each(|name| note(Use::Appended, name));
            }
            _ => {}
        }
    }

    /// Records a word of a command, which may read or write a file of that name.
    fn note_word(&self, layout: &Layout, word: &[u8]) {
        self.note(layout, Use::Checked, word, &[]);
        if layout.writes_to_network {
            self.note(layout, Use::Written, word, &[]);
        }

        // A command that writes the file needs its directory.
        if let Some(directory) = Path::new(OsStr::from_bytes(word)).parent().filter(|it| *it != "")
        {
            self.note(layout, Use::Missed, directory.as_os_str().as_bytes(), &[]);
        }
    }
}

/// A backtrace looks for these where the program was built.
fn is_debug_information(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "dwo" || extension == "dwp")
}

/// The words that follow `>>` in the code of a shell.
fn appended_names(code: &[u8]) -> impl Iterator<Item = &[u8]> {
    let starts = (2..code.len()).filter(|at| code[..*at].ends_with(b">>"));
    starts.filter_map(|at| {
        code[at..].split(|it| SHELL_SEPARATORS.contains(it)).find(|it| !it.is_empty())
    })
}
