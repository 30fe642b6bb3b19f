//! Keeps records small, by putting the tree of a directory in place of many facts about its files.
//! A tree covers more than was read, so this costs hits, but makes none wrong.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use allhands_common::path::PathBytes;
use allhands_store::digests::Version;

use super::Circumstances;
use super::facts::{Fact, Facts, State, Subject};
use super::trees::{Scope, Walk};
use super::variables::SALT;

/// The most files of the call itself that a record lists.
pub(super) const OWN_FILES_MAX: usize = 4096;

/// The most files of earlier calls. Every result has these, so the number is smaller.
pub(super) const EARLIER_FILES_MAX: usize = 256;

/// Folds `facts` if more than `files_max` are about files. `scope` makes the scope of a tree from
/// its time limit, which is at least `since_ns`.
///
/// Returns whether all that was folded is still as its facts have said.
pub(super) fn fold(
    facts: &mut Facts,
    files_max: usize,
    scope: fn(Option<i64>) -> Scope,
    since_ns: i64,
    now: Circumstances<'_>,
) -> bool {
    let count = |facts: &Facts| facts.keys().filter_map(foldable_path).count();
    if facts.len() <= files_max || count(facts) <= files_max {
        return true;
    }

    let mut is_unchanged = true;
    while count(facts) > files_max / 2
        && let Some(directory) = busiest_directory(facts)
    {
        let is_inside = |subject: &Subject| {
            foldable_path(subject)
                .and_then(|it| it.strip_prefix(&directory).ok())
                .is_some_and(is_plain)
        };

        // A tree with a time limit does not notice new files, but neither a run's own outputs. So
        // it can stand only for files that exist.
        let inside = || facts.iter().filter(|(subject, _)| is_inside(subject));
        let has_limit =
            2 * inside().filter(|(it, fact)| is_dated(it, fact)).count() > inside().count();
        let is_folded = |subject: &Subject, fact: &mut Fact| {
            is_inside(subject) && (!has_limit || is_dated(subject, fact))
        };
        let folded: Vec<_> = facts.extract_if(.., is_folded).collect();

        let newest = folded.iter().filter_map(|(subject, _)| modified_ns(subject)).max();
        let scope = scope(has_limit.then(|| newest.unwrap_or(since_ns).max(since_ns)));
        let state = Walk::new(&directory, scope, None).state();

        // This comes after the walk, which must not have seen a later state than the calls have.
        is_unchanged &= folded.iter().all(|(subject, fact)| subject.is_in(&fact.state, *SALT, now));

        let was_absolute = folded.iter().any(|(_, fact)| fact.was_absolute);
        let tree = Subject::Tree(PathBytes::new(directory), scope);
        facts.insert(tree, Fact { was_absolute, ..state.into() });
        if folded.len() < 2 {
            break;
        }
    }
    is_unchanged
}

/// Whether a tree among `facts` covers the file at `path`, which was last modified at
/// `modified_ns`.
pub(super) fn is_covered(facts: &Facts, path: &Path, modified_ns: i64) -> bool {
    // Trees come last.
    let trees = facts.keys().rev().map_while(|subject| match subject {
        Subject::Tree(root, scope) => Some((root, scope)),
        _ => None,
    });
    trees.into_iter().any(|(root, scope)| {
        *scope != Scope::Named
            && scope.until_ns().is_none_or(|until_ns| modified_ns <= until_ns)
            && is_plain(path)
            && path.starts_with(root)
    })
}

/// A tree knows nothing of the targets of links.
fn foldable_path(subject: &Subject) -> Option<&Path> {
    match subject {
        Subject::Link(_) | Subject::Tree(_, Scope::Named) => None,
        _ => subject.path().map(|path| &**path),
    }
}

/// A path with `..` may lead out of any directory that it begins with.
fn is_plain(path: &Path) -> bool {
    !path.iter().any(|name| name == "..")
}

fn is_dated(subject: &Subject, fact: &Fact) -> bool {
    match subject {
        Subject::File(_) => matches!(fact.state, State::Contents { .. } | State::Unknown),
        Subject::Tree(_, scope) => scope.until_ns().is_some(),
        _ => false,
    }
}

fn modified_ns(subject: &Subject) -> Option<i64> {
    match subject {
        Subject::Tree(_, scope) => scope.until_ns(),
        _ => Version::of(&**subject.path()?).ok().map(|version| version.modified_ns),
    }
}

/// The deepest directory that has a quarter of the files.
fn busiest_directory(facts: &Facts) -> Option<PathBuf> {
    let mut counts = BTreeMap::<&Path, usize>::new();
    let mut total = 0;
    for path in facts.keys().filter_map(foldable_path) {
        total += 1;

        // A directory before a `..` does not hold the file.
        for directory in path.ancestors().skip(1) {
            *counts.entry(directory).or_default() += 1;
            if directory.ends_with("..") {
                break;
            }
        }
    }

    let busy = counts.into_iter().filter(|(it, count)| 4 * count >= total && it.parent().is_some());
    busy.map(|(directory, _)| directory).max_by_key(|it| it.iter().count()).map(Into::into)
}
