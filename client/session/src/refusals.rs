//! Judges whether a task would have ended otherwise on this machine, going by what it has
//! [looked up](allhands_calls::lookups). All of this blocks on the disk.

use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Instant;

use allhands_calls::lookups::{self, Kind, Lookup, Sample};
use allhands_calls::observed_program;
use allhands_calls::questions::{Harmless, Verdict};
use allhands_common::path::PathBytes;
use allhands_common::sorted::SortedSet;
use allhands_os::file_system;
use allhands_os::variables;
use allhands_store::folder::has_output_arrived;
use allhands_store::tree::stamp;
use rustix::fs::{Access, access};

use crate::advice::is_common;
use crate::data_plane::trees;
use crate::libraries;
use crate::problems::{self, Problem};

/// The most names of a directory that an executor is told, so that it need not ask about others.
const TOLD_NAMES_MAX: usize = 1000;

/// Python may be setting a variable on another thread, so the live ones cannot be read.
static HOME: LazyLock<Option<PathBuf>> =
    LazyLock::new(|| variables::at_start("HOME").map(PathBuf::from));

/// Says why a task or a program with these `lookups` fails, and the cure.
pub fn judge(lookups: &[Lookup]) -> Option<String> {
    verdict(lookups, None).refusal
}

/// Like [`judge`], for a task that was called at `called_at`, and whose executor waits.
pub(crate) fn verdict(lookups: &[Lookup], called_at: Option<Instant>) -> Verdict {
    observed_program::note_lookups(lookups);
    let mut judge = Judge { called_at, verdict: Verdict::default() };
    let mut problems = SortedSet::new();
    for lookup in lookups {
        if !judge.verdict.harmless.iter().any(|it| it.covers(lookup)) {
            let problem = judge.problem_of(lookup);
            judge.verdict.is_about_read |= problem.is_some() && lookup.kind.is_read();
            problems.extend(problem);
        }
    }

    // Under `allhands run` this machine is a worker too. What is harmless here may not be so on the
    // user's, which must hear of all but the files on a network disk.
    if observed_program::is_observed() {
        let is_on_network =
            |it: &Harmless| matches!(it, Harmless::Shared(path) if file_system::is_shared(path));
        judge.verdict.harmless.retain(is_on_network);
    }
    Verdict { refusal: problems::describe(&problems), ..judge.verdict }
}

struct Judge {
    called_at: Option<Instant>,
    verdict: Verdict,
}

/// This machine's name for a path of a lookup.
fn local(path: &Path) -> PathBuf {
    match (path.strip_prefix("~"), &*HOME) {
        (Ok(rest), Some(home)) => home.iter().chain(rest).collect(),
        _ => path.into(),
    }
}

impl Judge {
    fn problem_of(&mut self, lookup: &Lookup) -> Option<(Problem, PathBuf)> {
        let path = local(&lookup.path);
        let problem = match &lookup.kind {
            Kind::Missing { stamp } => {
                let is_missed = self.has_other_directory(lookup, stamp) && self.had(&path);
                if !is_missed {
                    self.tell_names(lookup, |_| true);
                }
                is_missed.then_some(Problem::Missing)?
            }
            // Any other file of the folder has appeared after the call was made.
            Kind::MissingInput if path.exists() && trees::is_left_out(&path) => Problem::LeftOut,
            Kind::MissingInput => {
                self.tell_names(lookup, trees::is_left_out);
                return None;
            }
            Kind::Used { stamp, contents } => {
                let is_other = self.has_other_directory(lookup, stamp)
                    && self.has_other_contents(&path, *contents);
                is_other.then_some(Problem::WorkersOwn)?
            }
            Kind::Relocated { why } => path.exists().then(|| Problem::Relocated(why.clone()))?,
            Kind::Searched { stamp, pattern, matches } => {
                self.has_other_directory(lookup, stamp).then_some(())?;
                return Some((Problem::NotListed, self.unseen_match(&path, pattern, *matches)?));
            }
            Kind::Library => (path.exists() && !libraries::non_system().contains(&path))
                .then_some(Problem::Library)?,

            // A directory that this machine lacks is a disk of the worker's own.
            Kind::Written { stamp, .. } => {
                self.has_other_directory(lookup, stamp).then_some(Problem::OnWorker)?
            }
            Kind::Lost => Problem::Lost,
            Kind::Unwritable { stamp } => {
                self.has_other_directory(lookup, stamp).then_some(())?;
                let written = if path.exists() { &path } else { path.parent()? };
                access(written, Access::WRITE_OK).ok().map(|()| Problem::Unwritable)?
            }
            Kind::Temporary { stamp } => {
                (!self.is_shared(lookup, stamp)).then_some(Problem::Temporary)?
            }
            Kind::WrittenInPlace => {
                trees::refresh_output(&path);
                return None;
            }
        };
        Some((problem, path))
    }

    /// Whether this machine has the directory of `lookup`, and that is not the worker's.
    fn has_other_directory(&mut self, lookup: &Lookup, stamp: &str) -> bool {
        let missing =
            lookup.directory().ancestors().take_while(|it| *it != "" && !local(it).exists());
        if let Some(top) = missing.last() {
            self.verdict.harmless.push(Harmless::Below(PathBytes::new(top)));
            return false;
        }
        !self.is_shared(lookup, stamp)
    }

    fn is_shared(&mut self, lookup: &Lookup, stamp: &str) -> bool {
        let is_shared = stamp::is_path_shared(stamp, &local(lookup.directory()), None);
        if is_shared {
            self.verdict.harmless.push(Harmless::Shared(PathBytes::new(lookup.directory())));
        }
        is_shared
    }

    /// Whether a file was here when the call was made, and has not come from another task since.
    fn had(&self, path: &Path) -> bool {
        path.exists() && !self.called_at.is_some_and(|time| has_output_arrived(path, time))
    }

    /// Tells the executor that only the names for which `matters` holds are worth a question.
    fn tell_names(&mut self, lookup: &Lookup, matters: impl Fn(&Path) -> bool) {
        let directory = local(lookup.directory());
        let Ok(entries) = directory.read_dir() else { return };
        let paths: Vec<_> =
            entries.flatten().map(|entry| entry.path()).take(TOLD_NAMES_MAX + 1).collect();
        if paths.len() > TOLD_NAMES_MAX || self.verdict.harmless.iter().any(|it| it.covers(lookup))
        {
            return;
        }

        // A name that leads further down may hide anything.
        let told = paths.iter().filter(|path| path.is_dir() || matters(path) && self.had(path));
        let names = told.filter_map(|path| path.file_name().map(OsString::from)).collect();
        self.verdict
            .harmless
            .push(Harmless::MissesExcept { directory: PathBytes::new(lookup.directory()), names });
    }

    fn has_other_contents(&mut self, path: &Path, used: Sample) -> bool {
        let Some(stat) = path.metadata().ok().filter(|stat| stat.is_file()) else { return false };
        match used.hash {
            _ if stat.size() != used.bytes => true,
            Some(hash) => Sample::hash_of(path).is_some_and(|own| own != hash),
            None => {
                self.verdict.needs_hashes = true;
                false
            }
        }
    }

    /// A file that a search would have found here, if that gives more than the task's `matches`.
    fn unseen_match(&self, directory: &Path, pattern: &str, matches: u64) -> Option<PathBuf> {
        // Each machine has its own things there.
        if is_common(directory) {
            return None;
        }
        let found = lookups::glob_matches(directory, pattern).filter(|path| self.had(path));
        let all: Vec<_> = found.take((matches as usize).saturating_add(1)).collect();
        let last = all.get(matches as usize)?;

        // The files may be listed only for other calls.
        let listed = trees::listed_user_files();
        let is_unsent = |one: &&PathBuf| {
            !listed.iter().any(|it| one.starts_with(it) || it.starts_with(one))
                || trees::is_left_out(one)
        };
        Some(all.iter().find(is_unsent).unwrap_or(last).clone())
    }
}
