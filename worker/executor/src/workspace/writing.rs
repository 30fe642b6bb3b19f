//! Finds out how a task has written a file, which decides what becomes of an overlap with another.
//!
//! A mount sees every process. In a copied workspace only the calls of this process are known, and
//! the appends of the commands that it starts. Any other write of a command is an update there.

use std::fs::Metadata;
use std::path::Path;

use allhands_common::options::process::surroundings;
use allhands_common::wire::folder::{Usage, Writing};
use allhands_store::tree::under_root;

use super::accesses::{Accesses, Use};
use super::appends::Appends;
use super::baseline::Baseline;
use super::sqlite;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Manner {
    #[default]
    Unknown,
    /// The task has replaced the file, whatever was in it.
    Anew,
    /// The task has added to the file, whatever was in it, which had this length.
    Append { after_bytes: u64 },
    /// What the task has written may depend on what was there.
    Update,
}

#[derive(Clone, Copy)]
pub(super) struct Evidence<'a> {
    pub(super) root: &'a Path,
    pub(super) baseline: &'a Baseline,
    pub(super) appends: &'a Appends,
    pub(super) accesses: &'a Accesses,
    /// What a mount has seen read before this time concerns tasks that have ended.
    pub(super) busy_since_us: u64,
}

/// What the running task has done with a file.
#[derive(Clone, Copy)]
struct Handling {
    writing: Writing,
    was_read: bool,
    /// Whether it was opened for both appending and reading.
    may_be_read: bool,
}

impl Evidence<'_> {
    /// Whether the task has taken a lock that is meant for other files: one on an empty file.
    pub(super) fn has_lock_file(self) -> bool {
        let is_empty =
            |path| under_root(self.root, path).metadata().map_or(true, |it| it.len() == 0);
        self.accesses.outputs().any(|(path, uses)| uses.has(Use::Locked) && is_empty(path))
    }

    pub(super) fn manner(self, path: &Path, stat: &Metadata, has_lock_file: bool) -> Manner {
        if !stat.is_file() {
            return Manner::Unknown;
        }
        let uses = self.accesses.of_output(path);
        let Handling { writing, was_read, may_be_read } = match self.baseline.usage(path) {
            Some(usage) => self.handling_in_mount(usage),
            None => self.observed_handling(path),
        };
        let is_locked = has_lock_file || uses.has(Use::Locked);

        // SQLite locks its files in a way that the observer does not see.
        let is_database =
            || stat.len().is_multiple_of(512) && sqlite::is_database(&under_root(self.root, path));
        // A program up to 0.1.5 takes only whole files, and knows no winner among them.
        let is_understood = surroundings().files.are_judged;

        match writing {
            // A task that has found the file missing or empty may have begun it with a header.
            Writing::Appended { .. } if uses.has_any([Use::Sought, Use::Inspected]) => {
                Manner::Update
            }
            Writing::Appended { .. } if was_read || is_locked && may_be_read => Manner::Update,
            Writing::Appended { after_bytes } if is_understood && after_bytes <= stat.len() => {
                Manner::Append { after_bytes }
            }
            // The kernel sets the time of a file that stays open when it likes. The file lacks the
            // rows of other workers, so it must never be sent whole.
            Writing::None if self.appends.knows(path) => Manner::Append { after_bytes: stat.len() },
            // On one machine, only one task would have got it.
            _ if uses.has(Use::Claimed) && !uses.has(Use::Removed) => Manner::Update,
            _ if stat.len() == 0 && !was_read && is_understood => Manner::Anew,
            _ if stat.len() == 0 => Manner::Unknown,
            Writing::None => Manner::Unknown,
            Writing::Appended { .. } | Writing::Edited => Manner::Update,
            _ if was_read || may_be_read || is_locked || is_database() => Manner::Update,
            // As for an archive, the task has tried to update the file before it has made it.
            _ if uses.has(Use::Overwritten) && uses.has(Use::WriteFailed) => Manner::Update,
            Writing::Anew if is_understood => Manner::Anew,
            // A file that has grown may have been appended to, so an equal one of another task is
            // no repetition.
            Writing::Unknown if (1..stat.len()).contains(&self.baseline.bytes_at_start(path)) => {
                Manner::Update
            }
            Writing::Anew | Writing::Unknown => Manner::Unknown,
        }
    }

    fn handling_in_mount(self, Usage { writing, read_at_us, may_be_read }: Usage) -> Handling {
        let was_read = read_at_us.is_some_and(|time| time >= self.busy_since_us);
        Handling { writing, was_read, may_be_read }
    }

    fn observed_handling(self, path: &Path) -> Handling {
        let uses = self.accesses.of_output(path);
        let was_there = !uses.has(Use::Missed);
        let is_fresh = uses.has_any([Use::Replaced, Use::Removed]);

        // Without any use, a task writes through a descriptor that an earlier one has opened.
        let is_appended =
            uses.has(Use::Appended) || !uses.has(Use::Written) && self.appends.knows(path);
        let writing = match (uses.has(Use::Overwritten), is_appended, is_fresh) {
            (true, _, false) if was_there => Writing::Edited,
            (false, true, false) => {
                Writing::Appended { after_bytes: self.baseline.bytes_at_start(path) }
            }
            (false, false, true) => Writing::Anew,
            // A command has written it, and nothing tells whether it has appended.
            _ if self.accesses.has_command && !uses.has(Use::Written) => Writing::Edited,
            _ => Writing::Unknown,
        };
        Handling {
            writing,
            was_read: uses.has(Use::Opened) && was_there,
            may_be_read: uses.has(Use::OpenedToAppend),
        }
    }
}
