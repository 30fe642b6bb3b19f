//! Observes a program of `allhands run` like a task. Each of its processes that has allhands adds
//! [`Note`]s to a file, which the [driver](allhands_common::wire::driver) reads.
//!
//! ```text
//! for each note: its tag | a path or a name | 0
//! ```
//!
//! The program and the driver may be of different releases, so a tag keeps its meaning for good.

use std::cell::Cell;
use std::ffi::{CStr, CString, OsStr};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::IoSlice;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use allhands_common::options::process::run_context;
use allhands_common::path::PathBytes;
use allhands_os::file_system::is_system_path;
use allhands_os::observe::{self, Call};
use allhands_os::write_watch::Writing;
use allhands_variables::{ALLHANDS_OBSERVE, PREFIX};
use rustix::fs::{Access, Mode, OFlags, access, open};
use rustix::io::writev;
use rustix::process::{Signal, getpid, kill_current_process_group};
use rustix::thread::gettid;

use crate::lookups::{Kind, Lookup, has_wildcard, split_pattern};

/// How many notes a process remembers, so that a loop does not repeat them.
const REMEMBERED_NOTES_MAX: usize = 1 << 14;

static OBSERVER: OnceLock<Observer> = OnceLock::new();
static REMEMBERED: [AtomicU64; REMEMBERED_NOTES_MAX] =
    [const { AtomicU64::new(0) }; REMEMBERED_NOTES_MAX];

thread_local! {
    static IS_OWN_THREAD: Cell<Option<bool>> = const { Cell::new(None) };
}

/// What the program has done. All but two have an absolute path on the worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Note {
    /// A process is observed from here on. It has no path.
    Began = 1,
    /// It has read a variable that the user's shell has, and was stopped. It has the name.
    ReadVariable,
    /// It could not read a file, since that was missing.
    Missed,
    /// The user's own code has found a file missing.
    Sought,
    /// A library has found a file missing, and may only have been about to create it.
    Checked,
    Found,
    /// It has two slashes and a pattern after the directory.
    Searched,
    Written,
    WriteFailed,
    MadeDirectory,
    /// It has created a file by appending to it.
    AppendedToNew,
    /// It has read a file to which it had appended.
    ReadAppended,
    Overwritten,
    Replaced,
    Removed,
    /// A shell has found a file missing. It may only have searched for a command.
    Tested,
    /// It has opened a file for appending that was there.
    AppendedToOld,
}

impl Note {
    const ALL: [Self; 17] = [
        Self::Began,
        Self::ReadVariable,
        Self::Missed,
        Self::Sought,
        Self::Checked,
        Self::Found,
        Self::Searched,
        Self::Written,
        Self::WriteFailed,
        Self::MadeDirectory,
        Self::AppendedToNew,
        Self::ReadAppended,
        Self::Overwritten,
        Self::Replaced,
        Self::Removed,
        Self::Tested,
        Self::AppendedToOld,
    ];

    /// Splits one note, without its zero byte. Returns `None` for that of a later release.
    pub fn decode(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (tag, subject) = bytes.split_first()?;
        Some((Self::ALL.into_iter().find(|note| *note as u8 == *tag)?, subject))
    }
}

#[derive(Debug)]
struct Observer {
    notes_file: CString,
    installation: Vec<PathBuf>,
    /// What is found here is the user's own, so finding it is no news.
    sent_paths: Vec<PathBuf>,
    folder: PathBuf,
    is_native: bool,
}

/// Starts to observe this process, if it belongs to a program of `allhands run`, and returns
/// whether it does. `installation` has the directories of the interpreter, if the program is one.
pub fn start(installation: Option<Vec<PathBuf>>) -> bool {
    let context = run_context();
    let may_observe = std::env::var_os(ALLHANDS_OBSERVE).is_none_or(|value| value != "0");
    let notes_file = context.notes_file.as_ref().filter(|_| may_observe);
    let Some(notes_file) = notes_file.and_then(|path| CString::new(path.as_bytes()).ok()) else {
        return false;
    };

    let observer = OBSERVER.get_or_init(|| Observer {
        notes_file,
        is_native: installation.is_none(),
        installation: installation.unwrap_or_default(),
        sent_paths: PathBytes::to_paths(&context.sent_paths),
        folder: std::env::current_dir().unwrap_or_default(),
    });
    let is_observed = observe::start_for_program(observe_call, !observer.is_native);
    if is_observed {
        observer.write(Note::Began, [&[]; 3]);
    }
    is_observed
}

/// Called when this process has read a variable that is not set. It may not return: without
/// `DRY_RUN`, the program's next step may be to delete something.
pub fn note_unset_variable(name: &[u8]) {
    let Some(observer) = OBSERVER.get().filter(|_| !name.starts_with(PREFIX.as_bytes())) else {
        return;
    };
    if run_context().withheld_variables.iter().any(|withheld| withheld.as_bytes() == name) {
        observer.write(Note::ReadVariable, [name, &[], &[]]);
        // A shell that has started this process must not go on either.
        _ = kill_current_process_group(Signal::KILL);
    }
}

/// Called by an interpreter when the program's own code has not found this file.
pub fn note_miss(path: &Path) {
    let path = path.as_os_str().as_bytes();
    if let Some(observer) = OBSERVER.get().filter(|_| !path.contains(&0)) {
        observe::unobserved(|| observer.note(Note::Sought, path, &[]));
    }
}

/// Called by an interpreter when the program's own code has found this file empty.
pub fn note_inspection(path: &Path) {
    if let Some(observer) = OBSERVER.get() {
        let path = path.as_os_str().as_bytes();
        observe::unobserved(|| observer.note(Note::ReadAppended, path, &[]));
    }
}

/// The variables of the user's shell that this program lacks, and so its tasks too.
pub fn withheld() -> Vec<String> {
    let names = run_context().withheld_variables.iter();
    names.filter(|name| observe::unobserved(|| std::env::var_os(name)).is_none()).cloned().collect()
}

/// Whether this process belongs to a program that is observed.
pub fn is_observed() -> bool {
    OBSERVER.get().is_some()
}

/// Passes on what the program's tasks have done, as if the program had. They may have used this
/// machine's disks, and only the user's machine can tell whether that matters.
pub fn note_lookups(lookups: &[Lookup]) {
    let Some(observer) = OBSERVER.get() else { return };
    for Lookup { path, kind } in lookups.iter().filter(|lookup| lookup.path.is_absolute()) {
        let (note, pattern) = match kind {
            Kind::Missing { .. } | Kind::MissingInput | Kind::Used { .. } => (Note::Missed, ""),
            Kind::Searched { pattern, .. } => (Note::Searched, pattern.as_str()),
            Kind::Written { .. } => (Note::Written, ""),
            _ => continue,
        };
        observe::unobserved(|| observer.note(note, path.as_bytes(), pattern.as_bytes()));
    }
}

/// Notes a file that any process of the program has said it lacks. Its driver calls this.
pub fn note_complaint(notes_file: &CStr, path: &[u8]) {
    observe::with_absolute_path(path, |path| {
        if access(path, Access::EXISTS).is_err() {
            append(notes_file, Note::Missed, [path.to_bytes(), &[], &[]]);
        }
    });
}

/// Notes what any process of the program is about to do. Its driver calls this.
pub fn note_writing(notes_file: &CStr, writing: Writing, path: &Path) {
    let note = |whole: &CStr| note_absolute_writing(notes_file, writing, whole);
    observe::with_absolute_path(path.as_os_str().as_bytes(), note);
}

fn note_absolute_writing(notes_file: &CStr, writing: Writing, path: &CStr) {
    let exists = || access(path, Access::EXISTS).is_ok();
    let notes: &[Note] = match writing {
        Writing::Test if exists() => &[],
        Writing::Test => &[Note::Tested],
        Writing::Create => &[Note::Written],
        Writing::Append if exists() => &[Note::AppendedToOld, Note::Written],
        Writing::Append => &[Note::AppendedToNew, Note::Written],
        Writing::Truncate => &[Note::Replaced, Note::Written],
        Writing::Remove => &[Note::Removed],
        // The new version was probably made from the old one.
        Writing::RenameOnto => &[Note::ReadAppended, Note::Replaced, Note::Written],
    };
    for note in notes {
        append(notes_file, *note, [path.to_bytes(), &[], &[]]);
    }
}

/// Called before the rows of a task are added to the file at `path`.
pub(crate) fn note_append(path: &Path) {
    if let Some(observer) = OBSERVER.get() {
        observe::unobserved(|| {
            observer.note(Note::AppendedToNew, path.as_os_str().as_bytes(), &[])
        });
    }
}

/// This neither allocates nor locks.
fn observe_call(call: Call<'_>) {
    let Some(observer) = OBSERVER.get() else { return };
    if matches!(call, Call::MayLackSpace { .. }) || observer.is_native && is_own_thread() {
        return;
    }

    let note = |note, path| observer.note(note, path, &[]);
    match call {
        Call::ReadsUnsetVariable(name) => note_unset_variable(name),
        Call::Reads(path) => note(Note::Missed, path),
        // An interpreter itself reports the checks of the program's own code.
        Call::ChecksExistence(path) if observer.is_native => note(Note::Sought, path),
        Call::ChecksExistence(path) => note(Note::Checked, path),
        Call::Found(path) => note(Note::Found, path),
        Call::Opens(path) | Call::OpensToAppend(path) => note(Note::ReadAppended, path),
        Call::Inspects(path) if observer.is_native => note(Note::ReadAppended, path),

        Call::Writes(path) => note(Note::Written, path),
        Call::FailedToWrite(path) => note(Note::WriteFailed, path),
        Call::MakesDirectory { path, is_new: true } => note(Note::MadeDirectory, path),
        Call::Appends(path) => note(Note::AppendedToNew, path),
        Call::Overwrites(path) => note(Note::Overwritten, path),
        Call::Replaces(path) => note(Note::Replaced, path),
        Call::Removes(path) => note(Note::Removed, path),

        Call::Lists(directory) => {
            note(Note::Missed, directory);
            observer.note(Note::Searched, directory, b"*");
        }
        Call::Searches(path) if !has_wildcard(path) => note(Note::Missed, path),
        Call::Searches(pattern) => {
            let (directory, pattern) = split_pattern(pattern);
            observer.note(Note::Searched, directory, pattern);
        }
        _ => {}
    }
}

/// The threads of allhands look at files for reasons of their own.
fn is_own_thread() -> bool {
    let is_own = IS_OWN_THREAD.get().unwrap_or_else(|| {
        allhands_os::proc::thread_name().starts_with(b"allhands-") && gettid() != getpid()
    });
    IS_OWN_THREAD.set(Some(is_own));
    is_own
}

impl Observer {
    fn note(&self, note: Note, path: &[u8], pattern: &[u8]) {
        observe::with_absolute_path(path, |whole| self.note_absolute(note, whole, pattern));
    }

    fn note_absolute(&self, note: Note, whole: &CStr, pattern: &[u8]) {
        let bytes = whole.to_bytes();
        let path = Path::new(OsStr::from_bytes(bytes));

        let is_below = |all: &[PathBuf]| all.iter().any(|above| path.starts_with(above));
        let is_in_folder = path.starts_with(&self.folder) && self.folder.parent().is_some();
        let is_hidden = || path.iter().any(|name| name.as_bytes().starts_with(b"."));
        if is_below(&self.installation) || !is_in_folder && is_system_path(path) {
            return;
        }

        let exists = || access(whole, Access::EXISTS).is_ok();
        let has_appended = || {
            let notes = [Note::AppendedToNew, Note::AppendedToOld];
            notes.into_iter().any(|note| is_remembered(note, [bytes, &[], &[]]))
        };
        let note = match note {
            Note::Missed | Note::Sought | Note::Checked if exists() => Note::Found,
            // Only an interpreter can tell the user's own code from a library.
            Note::Sought if self.is_native && !is_in_folder && is_hidden() => return,
            Note::AppendedToNew if exists() => Note::AppendedToOld,
            Note::ReadAppended if !has_appended() => return,
            other => other,
        };
        if note != Note::Found || !is_below(&self.sent_paths) {
            let separator: &[u8] = if note == Note::Searched { b"//" } else { b"" };
            self.write(note, [bytes, separator, pattern]);
        }
    }

    fn write(&self, note: Note, parts: [&[u8]; 3]) {
        append(&self.notes_file, note, parts);
    }
}

/// The program may close any descriptor, so none is kept. With a single write, notes do not mix.
fn append(notes_file: &CStr, note: Note, parts @ [first, second, third]: [&[u8]; 3]) {
    let (slot, hash) = slot_of(note, parts);
    if slot.swap(hash, Ordering::Relaxed) == hash {
        return;
    }

    let flags = OFlags::WRONLY | OFlags::APPEND | OFlags::CLOEXEC;
    if let Ok(file) = open(notes_file, flags, Mode::empty()) {
        _ = writev(file, &[&[note as u8], first, second, third, &[0]].map(IoSlice::new));
    }
}

fn is_remembered(note: Note, parts: [&[u8]; 3]) -> bool {
    let (slot, hash) = slot_of(note, parts);
    slot.load(Ordering::Relaxed) == hash
}

fn slot_of(note: Note, parts: [&[u8]; 3]) -> (&'static AtomicU64, u64) {
    let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one((note, parts));
    (&REMEMBERED[hash as usize % REMEMBERED_NOTES_MAX], hash)
}
