//! Reads the [notes](allhands_calls::observed_program) of a whole program, and makes of them the
//! lookups that a task would have.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use allhands_calls::lookups::{Kind, Lookup};
use allhands_calls::observed_program::Note;
use allhands_common::options::process::surroundings;
use allhands_common::sorted::SortedSet;
use allhands_store::folder::ORIGINALS_DIRECTORY;
use allhands_store::tree::under_root;

use super::ChangedPath;
use crate::workspace::accesses::{Accesses, Record, Use};
use crate::workspace::lookups::{Candidate, Finder};
use crate::workspace::{Workspace, current, inquiry};

/// The most lookups in a save, where each takes about a hundred bytes.
const LOOKUPS_MAX: usize = 100_000;

/// The most files of the worker's own that are hashed, to compare them with the user's.
const USED_FILES_MAX: usize = 256;

#[derive(Debug)]
pub struct Notes {
    file: File,
    /// The start of a note that is still being written.
    unfinished: Vec<u8>,
    accesses: Accesses,
    /// The files that were there when the program has appended to them.
    appended_old: SortedSet<PathBuf>,
    /// The files that the program has appended to, and has read then.
    read_appended: SortedSet<PathBuf>,
    is_observed: bool,
    variable: Option<String>,
}

impl Notes {
    /// Makes the file to which the program adds its notes.
    ///
    /// # Errors
    /// The disk fails.
    pub fn create(path: &Path) -> io::Result<Self> {
        Ok(Self {
            file: File::options().read(true).write(true).create_new(true).open(path)?,
            unfinished: Vec::new(),
            accesses: Accesses::default(),
            appended_old: SortedSet::new(),
            read_appended: SortedSet::new(),
            is_observed: false,
            variable: None,
        })
    }

    /// Takes in the notes since the last call.
    ///
    /// # Errors
    /// The disk fails.
    pub fn catch_up(&mut self) -> io::Result<()> {
        let mut bytes = std::mem::take(&mut self.unfinished);
        self.file.read_to_end(&mut bytes)?;
        let end = bytes.iter().rposition(|byte| *byte == 0).map_or(0, |at| at + 1);
        self.unfinished = bytes.split_off(end);

        for (note, subject) in bytes.split(|byte| *byte == 0).filter_map(Note::decode) {
            self.add(note, subject);
        }
        Ok(())
    }

    /// Whether some process of the program has reported on itself.
    pub const fn is_observed(&self) -> bool {
        self.is_observed
    }

    /// The withheld variable for which the program was stopped.
    pub fn variable(&self) -> Option<&str> {
        self.variable.as_deref()
    }

    fn add(&mut self, note: Note, subject: &[u8]) {
        let Some(Workspace { layout, observer, .. }) = current() else { return };
        let path = Path::new(OsStr::from_bytes(subject));
        let how = match note {
            Note::Began => return self.is_observed = true,
            Note::ReadVariable => {
                self.variable.get_or_insert_with(|| path.display().to_string());
                return;
            }
            Note::ReadAppended => {
                return self
                    .read_appended
                    .extend(observer.output_path(layout, path).map(Into::into));
            }
            Note::AppendedToOld => {
                return self
                    .appended_old
                    .extend(observer.output_path(layout, path).map(Into::into));
            }
            Note::Missed => Use::Missed,
            Note::Tested if observer.output_path(layout, path).is_none() => return,
            Note::Sought | Note::Tested => Use::Sought,
            Note::Checked => Use::Checked,
            Note::Found => Use::Found,
            Note::Searched => Use::Searched,
            Note::Written => Use::Written,
            Note::WriteFailed => Use::WriteFailed,
            Note::MadeDirectory => Use::MadeDirectory,
            Note::AppendedToNew => Use::Appended,
            Note::Overwritten => Use::Overwritten,
            Note::Replaced => Use::Replaced,
            Note::Removed => Use::Removed,
        };

        // The pattern of a search follows two slashes.
        let end = (1..subject.len()).find(|at| subject[*at..].starts_with(b"//"));
        let place = Path::new(OsStr::from_bytes(&subject[..end.unwrap_or(subject.len())]));
        let place = observer.resolve(layout, place);
        let exists = || how == Use::Searched && place.worker_path.exists();
        if observer.is_users(layout, place, how)
            && let Some(how) = observer.use_to_record(layout, place, how, exists)
        {
            let record = Record::of_program(how, subject.into());
            self.accesses.add(record, |path| observer.output_path(layout, path));
        }
    }

    /// Whether the program would have added to the end of the user's file at `path`. If it has
    /// looked for that file first, it may have begun its own with a header.
    pub(super) fn has_only_appended(&self, path: &Path) -> bool {
        self.accesses.of_output(path).has(Use::Appended) && !self.has_rewritten(path)
    }

    /// The same for a shared file, which other programs may append to at the same time.
    pub(super) fn has_only_extended(&self, path: &Path, had_rows: bool) -> bool {
        // A shell's test for a header is not seen.
        let is_appended = self.appended_old.contains(path) || self.has_only_appended(path);
        is_appended
            && (had_rows || self.is_observed)
            && !self.has_rewritten(path)
            && !self.read_appended.contains(path)
    }

    fn has_rewritten(&self, path: &Path) -> bool {
        let uses = self.accesses.of_output(path);
        let others = [Use::Overwritten, Use::Replaced, Use::Removed, Use::Sought];
        let is_in_removed = |above| self.accesses.of_output(above).has(Use::Removed);
        uses.has_any(others) || path.ancestors().any(is_in_removed)
    }

    /// What the user's machine must judge, for a program that has ended with these changes.
    pub fn lookups(&self, changed: &[ChangedPath]) -> Vec<Lookup> {
        let Some(Workspace { layout, observer, .. }) = current() else { return Vec::new() };
        let finder = Finder { layout, observer, accesses: &self.accesses };
        let mut candidates = finder.writes();
        candidates.extend(finder.reads(&self.accesses.unjudged));

        // Of a command that is not observed, the arguments must tell what it reads.
        let is_there = |path: &Path| {
            path.exists() || layout.root.as_ref().is_some_and(|it| under_root(it, path).exists())
        };
        let named = surroundings().driver.unsent_files.iter().map(|path| path.to_path_buf());
        let named = named.filter(|path| !self.is_observed && !is_there(path));
        let read = self.read_appended.iter().filter(|path| {
            let uses = self.accesses.of_output(path);
            uses.has(Use::Appended) && !uses.has(Use::Removed)
        });
        let missed = named.chain(read.filter(|path| !layout.is_input(path)).cloned());
        let missing = |path| Candidate::of_program(path, Kind::Missing { stamp: String::new() });
        candidates.splice(..0, missed.map(missing));

        let gone = changed.iter().filter(|file| file.stat.as_ref().is_none_or(|it| !it.is_dir()));
        let gone: SortedSet<&Path> = gone.map(|file| &*file.path).collect();
        let is_gone = |path: &Path| gone.contains(&path);
        let changed: SortedSet<&Path> = changed.iter().map(|file| &*file.path).collect();
        let counts = |Candidate { lookup: Lookup { path, kind }, .. }: &Candidate| match kind {
            _ if path.iter().any(|name| name == ORIGINALS_DIRECTORY) => false,
            // The save has the files that were left in the workspace.
            Kind::Lost | Kind::WrittenInPlace => false,
            // The program may have removed the file itself.
            Kind::MissingInput => !changed.contains(&&**path) && !path.ancestors().any(is_gone),
            _ => true,
        };
        let is_used = |candidate: &Candidate| matches!(candidate.lookup.kind, Kind::Used { .. });
        let (used, others): (Vec<_>, Vec<_>) =
            candidates.into_iter().filter(counts).partition(is_used);
        let all = others.iter().take(LOOKUPS_MAX).chain(used.iter().take(USED_FILES_MAX));
        all.map(|candidate| inquiry::complete(candidate, true)).collect()
    }
}
