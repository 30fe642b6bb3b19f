//! What each task has done to files, as the [observer](super::observer) has seen it.
//!
//! Tasks may share a process. So a record names the task whose thread has made the call, and one
//! from any other thread goes to the task that reads the journal next.

use std::cell::Cell;
use std::ffi::OsStr;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use allhands_common::sorted::SortedMap;
use allhands_common::wire::executor::StartedTaskRef;
use allhands_os::journal::Journal;

/// The length of a [`TaskKey`] in a record.
const KEY_BYTES: usize = 16;

/// Tells the tasks of this process apart. It is never zero.
pub(super) type TaskKey = u64;

thread_local! {
    static TASK_OF_THREAD: Cell<TaskKey> = const { Cell::new(0) };
}

pub(super) const fn key_of(task: StartedTaskRef) -> TaskKey {
    ((task.load_sequence as u64) << 32 | task.position as u64).wrapping_add(1)
}

/// Attributes this thread's calls to `task`.
#[inline]
pub(crate) fn attribute_to(task: StartedTaskRef) {
    TASK_OF_THREAD.set(key_of(task));
}

/// How a path was used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Use {
    /// It could not be read, since it was missing.
    Missed = 1,
    /// The user's own code has found it missing.
    Sought,
    /// A library or a command has found it missing, and may only have been about to create it.
    Checked,
    /// It is the worker's own, and was there.
    Found,
    /// It was opened for reading before it was written.
    Opened,
    /// It was opened for both appending and reading.
    OpenedToAppend,
    /// The user's own code has found it empty, or has gone back in it after opening it to append.
    Inspected,
    Written,
    Appended,
    Overwritten,
    Replaced,
    /// It was made by a call that would have failed if another task had made it first.
    Claimed,
    Removed,
    MadeDirectory,
    Locked,
    WriteFailed,
    /// The record has a directory, two slashes and a pattern.
    Searched,
    /// The record has the name of a library.
    Loaded,
    /// `TMPDIR` was written to. The record has no path.
    Untracked,
    /// A command was started. The record has no path.
    Command,
}

impl Use {
    const ALL: [Self; 20] = [
        Self::Missed,
        Self::Sought,
        Self::Checked,
        Self::Found,
        Self::Opened,
        Self::OpenedToAppend,
        Self::Inspected,
        Self::Written,
        Self::Appended,
        Self::Overwritten,
        Self::Replaced,
        Self::Claimed,
        Self::Removed,
        Self::MadeDirectory,
        Self::Locked,
        Self::WriteFailed,
        Self::Searched,
        Self::Loaded,
        Self::Untracked,
        Self::Command,
    ];

    pub(super) const MISSES: [Self; 3] = [Self::Missed, Self::Sought, Self::Checked];
    pub(super) const CHANGES: [Self; 4] =
        [Self::Written, Self::Appended, Self::Removed, Self::MadeDirectory];

    /// Adds a record for this thread's task. This neither allocates nor locks.
    pub(super) fn record(self, journal: &Journal, [first, second, third]: [&[u8]; 3]) {
        let mut key = [0; KEY_BYTES];
        _ = write!(&mut key[..], "{:016x}", TASK_OF_THREAD.get());
        journal.add(self as u8, &[&key, first, second, third]);
    }
}

/// A set of [`Use`]s.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Uses(u32);

impl Uses {
    pub(super) const fn has(self, how: Use) -> bool {
        self.0 & 1 << how as u8 != 0
    }

    pub(super) fn has_any<const N: usize>(self, all: [Use; N]) -> bool {
        all.into_iter().any(|how| self.has(how))
    }

    const fn add(&mut self, how: Use) {
        // What a task reads back is its own work, unless it has only added to the file.
        if !(matches!(how, Use::Opened) && self.has(Use::Written) && !self.has(Use::Appended)) {
            self.0 |= 1 << how as u8;
        }
    }
}

#[derive(Debug)]
pub(super) struct Record {
    pub(super) task: TaskKey,
    how: Use,
    subject: Vec<u8>,
}

impl Record {
    /// A record of a [whole program](super::driver).
    pub(super) const fn of_program(how: Use, subject: Vec<u8>) -> Self {
        Self { task: 0, how, subject }
    }

    pub(super) fn decode((tag, mut bytes): (u8, Vec<u8>)) -> Option<Self> {
        let task =
            TaskKey::from_str_radix(str::from_utf8(bytes.get(..KEY_BYTES)?).ok()?, 16).ok()?;
        let how = *Use::ALL.get(usize::from(tag).checked_sub(1)?)?;
        Some(Self { task, how, subject: bytes.split_off(KEY_BYTES) })
    }
}

#[derive(Debug, Default)]
pub(super) struct Accesses {
    /// By their paths on the worker.
    pub(super) paths: SortedMap<PathBuf, Uses>,
    /// Those in the outputs, by the program's paths.
    outputs: SortedMap<PathBuf, Uses>,
    pub(super) unjudged: Unjudged,
    /// Whether files may have changed of which there is no record.
    pub(super) has_untracked: bool,
    /// Whether a command is a cause of that.
    pub(super) has_command: bool,
}

/// What the task has tried to read since the program was last asked.
#[derive(Debug, Default)]
pub(super) struct Unjudged {
    pub(super) paths: Vec<PathBuf>,
    /// Each a directory and a pattern.
    pub(super) searches: Vec<(PathBuf, String)>,
    pub(super) libraries: Vec<PathBuf>,
    /// The files that the worker's mount has had to deny.
    pub(super) withheld: Vec<PathBuf>,
}

impl Accesses {
    /// `as_output` gives the program's name for a path in the outputs.
    pub(super) fn add(&mut self, record: Record, as_output: impl Fn(&Path) -> Option<&Path>) {
        let Record { how, subject, .. } = record;
        let path = Path::new(OsStr::from_bytes(&subject));
        match how {
            Use::Untracked => self.has_untracked = true,
            Use::Command => (self.has_untracked, self.has_command) = (true, true),
            Use::Loaded => self.unjudged.libraries.push(path.into()),
            Use::Searched => {
                // The directory begins with a slash, and has no two in a row.
                let Some(end) = (1..subject.len()).find(|at| subject[*at..].starts_with(b"//"))
                else {
                    return;
                };
                let pattern = String::from_utf8_lossy(&subject[end + 2..]);
                self.unjudged
                    .searches
                    .push((OsStr::from_bytes(&subject[..end]).into(), pattern.into()));
            }
            _ => {
                if let Some(output) = as_output(path) {
                    self.outputs.entry(output.into()).or_default().add(how);
                }
                self.paths.entry(path.into()).or_default().add(how);
                if how == Use::Found || Use::MISSES.contains(&how) {
                    self.unjudged.paths.push(path.into());
                }
            }
        }
    }

    /// Takes over the records of a task that has ended, which its threads have added since.
    pub(super) fn absorb(&mut self, other: Self) {
        for (own, others) in [(&mut self.paths, other.paths), (&mut self.outputs, other.outputs)] {
            others.into_iter().for_each(|(path, uses)| own.entry(path).or_default().0 |= uses.0);
        }
        self.unjudged.searches.extend(other.unjudged.searches);
        self.has_untracked |= other.has_untracked;
        self.has_command |= other.has_command;
    }

    pub(super) fn of_path(&self, worker_path: &Path) -> Uses {
        self.paths.get(worker_path).copied().unwrap_or_default()
    }

    pub(super) fn of_output(&self, path: &Path) -> Uses {
        self.outputs.get(path).copied().unwrap_or_default()
    }

    pub(super) fn outputs(&self) -> impl Iterator<Item = (&Path, Uses)> {
        self.outputs.iter().map(|(path, uses)| (path.as_path(), *uses))
    }
}

/// Decides which of the changes in a workspace belong to one task.
#[derive(Debug)]
pub(super) struct Claims<'a> {
    pub(super) own: &'a Accesses,
    /// Those of the process's other running tasks.
    pub(super) others: Vec<&'a Accesses>,
    /// Whether no other task is running in this process.
    pub(super) is_alone: bool,
}

impl Claims<'_> {
    pub(super) fn is_own(&self, path: &Path) -> bool {
        self.own.of_output(path).has_any(Use::CHANGES)
    }

    pub(super) fn is_of_others(&self, path: &Path) -> bool {
        self.others.iter().any(|other| other.of_output(path).has_any(Use::CHANGES))
    }

    /// A change that nobody claims goes with the first task that ends.
    pub(super) fn may_take(&self, path: &Path) -> bool {
        self.is_own(path) || !self.is_of_others(path)
    }
}
