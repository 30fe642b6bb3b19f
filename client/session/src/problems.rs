//! Says in words why a task is [refused](crate::refusals), and what to do about it.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_os::sync::Mutex;
use allhands_os::variables;

use crate::advice::{Advice, Syntax, real_home};
use crate::data_plane::trees;
use crate::program::SCRIPT;
use crate::{checkpoints, driver};

/// The most files that an error gives as examples of one problem.
const EXAMPLES_MAX: usize = 8;

const TEMPORARY_CURE: &str = "Make temporary files in the program's folder: `mkdir tmp`, and set \
    TMPDIR=\"$PWD/tmp\". For a name that stays the same, there is another way. ";

/// What this process has advised so far. Later advice includes it, so the last is complete.
static ADVICE: Mutex<Option<Advice>> = Mutex::new(None);

/// The subcommand of `allhands` that this process is, if any.
pub(crate) static SUBCOMMAND: OnceLock<&'static str> = OnceLock::new();

/// What has gone wrong with a file.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Problem {
    /// The text says why the worker relocates files.
    Relocated(String),
    Temporary,
    // Sharing is the cure for the rest.
    Missing,
    LeftOut,
    NotListed,
    WorkersOwn,
    Library,
    Unwritable,
    Lost,
    OnWorker,
}

impl Problem {
    fn describe(&self, files: &str) -> String {
        let (before, after) = match self {
            Self::Relocated(why) => {
                return format!(
                    "a task has used the path {files}, which does not lead to the program's file: \
                     the worker gives those other paths, because {why}. Use a path relative to the \
                     working directory"
                );
            }
            Self::Temporary => (
                "has returned the name of",
                ", which is in its worker's TMPDIR and stays there. Write the file to the \
                 program's folder, or return its contents",
            ),
            Self::Missing => ("has looked for", ", which only this machine has"),
            Self::LeftOut => ("has looked for", ", which is sent only if it is named itself"),
            Self::NotListed => ("has searched a directory, and cannot have found", ""),
            Self::WorkersOwn => ("has used its worker's own", ", which differs from yours"),
            Self::Library => ("has opened a library by name, and must use the path to get", ""),
            Self::Unwritable => ("could not write", ""),
            Self::Lost | Self::OnWorker => ("has written", ", which cannot come back"),
        };
        format!("a task {before} {files}{after}")
    }

    const fn is_write(&self) -> bool {
        matches!(self, Self::Unwritable | Self::Lost | Self::OnWorker)
    }
}

/// The error for all `problems` of one task, if it has any.
pub(crate) fn describe(problems: &SortedSet<(Problem, PathBuf)>) -> Option<String> {
    let (first, path) = problems.first()?;
    if *first < Problem::Missing {
        return Some(first.describe(&path.display().to_string()));
    }
    if let Some(text) =
        problems.iter().find_map(|(problem, path)| describe_checkpoint(problem, path))
    {
        return Some(text);
    }

    // Libraries check each directory on the way to a file.
    let on_the_way: SortedSet<_> =
        problems.iter().flat_map(|(_, path)| path.ancestors().skip(1)).collect();
    let mut files = SortedMap::<&Problem, Vec<&Path>>::new();
    let advice = extend_advice(|advice| {
        for (problem, path) in problems.iter().filter(|(_, it)| !on_the_way.contains(&**it)) {
            files.entry(problem).or_default().push(path);
            match problem {
                Problem::LeftOut => advice.add_by_name(path),
                _ => advice.cover(path),
            }
        }
    });

    let describe = |(problem, all): (&Problem, Vec<&Path>)| {
        let some: Vec<_> = all.iter().take(EXAMPLES_MAX).map(|it| advice.spell(it)).collect();
        let more = if all.len() > some.len() { " and more" } else { "" };
        problem.describe(&(some.join(", ") + more))
    };
    let what = files.into_iter().map(describe).collect::<Vec<_>>().join("; ");

    // Such a name is another in the next run, so no fixed setting can have it.
    let has_temporary = problems.iter().any(|(_, path)| is_temporary(path));
    let other_cure = if has_temporary && !is_temporary(&advice.here) { TEMPORARY_CURE } else { "" };
    Some(format!("{what}: that is not shared with its worker. {other_cure}{}", text_of(&advice)))
}

/// Sharing a checkpoint would not help, so it has a cure of its own. One in `files` can only be
/// read.
fn describe_checkpoint(problem: &Problem, path: &Path) -> Option<String> {
    let checkpoint = match problem.is_write() {
        true => checkpoints::containing(path)?,
        false => checkpoints::hiding(path, trees::listed_user_files().into_iter())?,
    };
    let cure = checkpoints::advice(checkpoint, problem.is_write());
    Some(format!("{}. {cure}", problem.describe(&driver::spell(path))))
}

/// Whether `path` is in a file or directory as Python's `tempfile`, Rust's or `mktemp` names them.
fn is_temporary(path: &Path) -> bool {
    let directory = variables::at_start("TMPDIR").unwrap_or_else(|| "/tmp".into());
    let name = path.strip_prefix(directory).ok().and_then(|rest| rest.iter().next()?.to_str());
    name.is_some_and(|name| name.trim_start_matches('.').starts_with("tmp"))
}

/// Applies `change` to the advice so far, and returns the result. A program that has changed its
/// directory starts anew.
fn extend_advice(change: impl FnOnce(&mut Advice)) -> Advice {
    let here = driver::advised_folder();
    let mut current = ADVICE.lock();
    current.take_if(|advice| advice.here != here);

    let advice = current.get_or_insert_with(|| Advice::new(here, real_home()));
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
