//! Warnings about files and environment variables that tasks lack.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use allhands_calls::lookups::{Kind, Lookup, glob_matches};
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_common::wire::note::NOTICE_TOPIC_PREFIX;
use allhands_os::sync::Mutex;
use allhands_os::variables;

use crate::advice::{Advice, Syntax};
use crate::data_plane::trees::{self, late_files};
use crate::lookups::{Problem, env_variable_warning, has_other_file, problem_of};
use crate::notice::notice;
use crate::program::SCRIPT;
pub use crate::warning_queue::take_pending;
use crate::warning_queue::{check_and_warn, warn};
use crate::{checkpoints, driver};

/// The maximum number of warnings about files in one session.
const WARNINGS_MAX: usize = 16;

/// The maximum number of environment variables that are checked in one session.
const ENV_VARIABLES_MAX: usize = 4096;

/// The most files that a warning gives as examples of one problem.
const EXAMPLES_MAX: usize = 8;

/// What this process has advised so far. Later advice includes it, so the last is complete.
static ADVICE: Mutex<Option<Advice>> = Mutex::new(None);

/// The subcommand of `allhands` that this process is, if any.
static SUBCOMMAND: OnceLock<&'static str> = OnceLock::new();

/// What a session has warned about.
#[derive(Debug, Default)]
pub(crate) struct Warnings {
    warned_subjects: Mutex<SortedSet<String>>,
    checked_variables: Mutex<SortedSet<String>>,
}

impl Warnings {
    /// Warns, unless there was already a warning on the subject `about`.
    pub(crate) fn warn(&self, about: String, text: String) {
        let is_notice = about.starts_with(NOTICE_TOPIC_PREFIX);
        if insert_bounded(&self.warned_subjects, about, WARNINGS_MAX) {
            if is_notice { notice(text) } else { warn(text) }
        }
    }

    /// Parses an executor's list of the files and environment variables that its tasks tried to
    /// read. Schedules a check of each variable, and returns the files.
    pub(crate) fn split_lookups(&self, note: &str) -> Vec<Lookup> {
        let mut all: Vec<_> = note.lines().filter_map(Lookup::decode).collect();
        for variable in all.extract_if(.., |lookup| lookup.kind == Kind::UnsetVariable) {
            let name = variable.path.display().to_string();
            if insert_bounded(&self.checked_variables, name.clone(), ENV_VARIABLES_MAX) {
                check_and_warn(move || env_variable_warning(&name));
            }
        }
        all
    }

    /// Warns about files that tasks have missed or lost. `is_output` tells whether a path is a
    /// declared output. Blocks on the file system.
    pub(crate) fn warn_about_files(&self, lookups: &[Lookup], is_output: impl Fn(&Path) -> bool) {
        let mut problems: SortedSet<_> = lookups.iter().filter_map(problem_of).collect();
        problems.retain(|(problem, path)| !warn_if_checkpoint(*problem, path));
        self.advise(&problems);
        for lookup in lookups {
            let (path, why) = (lookup.path.display(), &lookup.detail);
            match lookup.kind {
                Kind::Relocated if has_other_file(lookup) => {
                    let text = format!(
                        "a task has used the path {path}, which does not lead to the program's \
                         file: the worker gives those other paths, because {why}. Use a path \
                         relative to the working directory"
                    );
                    self.warn("relocated".into(), text);
                }
                Kind::MissingInput if !trees::is_left_out(&lookup.path) => {
                    late_files::on_missing_file(&lookup.path);
                }
                Kind::Unobservable if glob_matches(&lookup.path, "*").any(|it| !is_output(&it)) => {
                    let advice = extend_advice(|_| {});
                    if !self.warned_subjects.lock().contains(&advice.subject()) {
                        let text = format!(
                            "a worker does not see the program's directory {path}, and allhands \
                             cannot tell whether files are needed there, because {why}. {}",
                            text_of(&advice)
                        );
                        self.warn("directory".into(), text);
                    }
                }
                _ => {}
            }
        }
    }

    /// Gives one warning for all `problems`, unless an earlier warning's advice solves them too.
    fn advise(&self, problems: &SortedSet<(Problem, PathBuf)>) {
        if problems.is_empty() {
            return;
        }
        // Libraries check each directory on the way to a file.
        let on_the_way: SortedSet<_> =
            problems.iter().flat_map(|(_, path)| path.ancestors().skip(1)).collect();
        let mut files = SortedMap::<Problem, Vec<&Path>>::new();
        let advice = extend_advice(|advice| {
            for (problem, path) in problems.iter().filter(|(_, it)| !on_the_way.contains(&**it)) {
                files.entry(*problem).or_default().push(path);
                match problem {
                    Problem::LeftOut => advice.add_by_name(path),
                    _ => advice.cover(path),
                }
            }
        });
        let describe = |(problem, all): (Problem, Vec<&Path>)| {
            let some: Vec<_> = all.iter().take(EXAMPLES_MAX).map(|it| advice.spell(it)).collect();
            let more = if all.len() > some.len() { " and more" } else { "" };
            problem.describe(&(some.join(", ") + more))
        };
        let what = files.into_iter().map(describe).collect::<Vec<_>>().join("; ");
        let cause = "its worker does not see the program's directory";
        self.warn(advice.subject(), format!("{what}: {cause}. {}", text_of(&advice)));
    }
}

/// Sharing a checkpoint would not help, so it gets a warning of its own. Returns whether it is one.
fn warn_if_checkpoint(problem: Problem, path: &Path) -> bool {
    let is_write = matches!(problem, Problem::Unwritable | Problem::Lost | Problem::OnWorker);
    let Some(checkpoint) = hidden_checkpoint(path, is_write) else { return false };
    checkpoints::warn(checkpoint, is_write, || problem.describe(&driver::spell(path)));
    true
}

/// The checkpoint that has kept a task from using `path`. One in `files` can only be read.
fn hidden_checkpoint(path: &Path, is_write: bool) -> Option<&'static Path> {
    let checkpoint = checkpoints::containing(path)?;
    if is_write {
        return Some(checkpoint);
    }
    checkpoints::hiding(path, trees::listed_user_files().into_iter())
}

/// Applies `change` to the advice so far, and returns the result. A program that has changed its
/// directory starts anew.
fn extend_advice(change: impl FnOnce(&mut Advice)) -> Advice {
    let here = driver::advised_folder();
    let mut current = ADVICE.lock();
    current.take_if(|advice| advice.here != here);
    let advice = current.get_or_insert_with(|| {
        // Python may be setting a variable on another thread, so the live ones cannot be read.
        let home = variables::at_start("HOME").map(PathBuf::from);
        Advice::new(here, home.and_then(|it| it.canonicalize().ok()).unwrap_or_default())
    });
    change(advice);
    advice.clone()
}

fn text_of(advice: &Advice) -> String {
    let syntax = match (SUBCOMMAND.get(), SCRIPT.get()) {
        _ if driver::is_present() => Syntax::Flags("run"),
        (Some(subcommand), _) => Syntax::Flags(subcommand),
        (None, Some(_)) => Syntax::Python,
        (None, None) => Syntax::Rust,
    };
    advice.text(&Vec::from_iter(trees::shared_paths()), syntax)
}

/// Makes the advice name the flags of the `subcommand` of `allhands` that this process is.
pub fn advise_flags_of(subcommand: &'static str) {
    SUBCOMMAND.get_or_init(|| subcommand);
}

/// The advice for a task that has failed to read or write `path`, which this machine has. Returns
/// `None` if the path is listed for that already.
pub fn advice_for(path: &Path, is_write: bool) -> Option<String> {
    if let Some(checkpoint) = hidden_checkpoint(path, is_write) {
        return Some(checkpoints::advice(checkpoint, is_write));
    }
    let covers = |listed: &PathBuf| path.starts_with(listed);
    let mut advice = extend_advice(|_| {});
    if trees::is_left_out(path) {
        advice.add_by_name(path);
    } else if trees::shared_paths().iter().any(covers)
        || !is_write && trees::listed_user_files().iter().any(covers)
    {
        return None;
    } else {
        advice.cover(path);
    }
    Some(text_of(&advice))
}

fn insert_bounded(all: &Mutex<SortedSet<String>>, one: String, most: usize) -> bool {
    let mut all = all.lock();
    all.len() < most && all.insert(one)
}
