//! The files and environment variables that tasks on other machines have tried to access. The
//! executor reports each such *lookup* to the program, which warns if the result would differ on
//! the program's own machine.

use std::ffi::{CString, OsStr, OsString};
use std::fs;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use allhands_common::hex;
use allhands_os::observe;

/// The maximum number of files and directories that one search visits.
const VISITED_ENTRIES_MAX: usize = 100_000;

/// The most words of one command argument that are treated as file names.
const ARGUMENT_WORDS_MAX: usize = 100;

/// The bytes that end a file name in the code of a shell.
pub const SHELL_SEPARATORS: &[u8] = b" \t\n'\"=<>|;&";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lookup {
    pub kind: Kind,
    /// The path as it is on the program's machine.
    pub path: PathBuf,
    /// The [stamp](allhands_store::tree::stamp::for_path) of the worker's own file at that path, if
    /// it has one. For a search, this is the number of matches.
    pub found_on_worker: String,
    pub detail: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// The task has tried to access a file that does not exist on the worker.
    Missing,
    /// The task has used a path inside the program's directory, but got the worker's own file
    /// instead of the program's.
    WorkerLocalFile,
    /// The program's file has a different path on the worker. `detail` says why.
    Relocated,
    /// The task has written a file outside its workspace.
    Written,
    /// The task has searched a directory. `detail` is the glob pattern.
    Searched,
    /// The executor cannot observe all lookups of its tasks. The path is the program's directory,
    /// and the detail says why.
    Unobservable,
    /// The task has opened a shared library by name, but did not get the file at this path.
    LibraryMismatch,
    /// The task has read an environment variable that is not set. `path` is the variable's name, or
    /// `*` if the task has read the whole environment.
    UnsetVariable,
    /// Tasks have looked up too many files in this directory to report each one. This is treated as
    /// a search.
    TooManyLookups,
    /// The task has left a file in its workspace, but outside its outputs.
    Lost,
    /// The task could not write this path, for lack of its directory or of the permission.
    Unwritable,
    /// Like `Missing`, for a path in the call's `files` or `share`.
    MissingInput,
    /// The task has written this output directly, on a network file system.
    WrittenInPlace,
}

impl Kind {
    const ALL: [Self; 13] = [
        Self::Missing,
        Self::WorkerLocalFile,
        Self::Relocated,
        Self::Written,
        Self::Searched,
        Self::Unobservable,
        Self::LibraryMismatch,
        Self::UnsetVariable,
        Self::TooManyLookups,
        Self::Lost,
        Self::Unwritable,
        Self::MissingInput,
        Self::WrittenInPlace,
    ];
}

impl Lookup {
    /// Encodes the lookup as one line of text, without the newline.
    pub fn encode(&self) -> String {
        let Self { kind, path, found_on_worker, detail } = self;
        let path = hex::encode(path.as_os_str().as_bytes());
        format!("{}\t{path}\t{found_on_worker}\t{}", *kind as usize, detail.replace('\n', "?"))
    }

    pub fn decode(line: &str) -> Option<Self> {
        let [kind, path, found, detail] = line.splitn(4, '\t').collect::<Vec<_>>()[..] else {
            return None;
        };
        let kind = *Kind::ALL.get(kind.parse::<usize>().ok()?)?;
        let path = OsString::from_vec(hex::decode(path)?).into();
        Some(Self { kind, path, found_on_worker: found.into(), detail: detail.into() })
    }
}

/// Whether `path` is a file that Python's import system uses. Such files are sent to workers even
/// if the `files` option does not list them.
pub fn is_code_file(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().as_bytes();
    let directories = ["__pycache__", "site-packages", "dist-packages", ".git"];
    [".py", ".pyc", ".pyi", ".so"].iter().any(|end| name.ends_with(end.as_bytes()))
        || name.windows(4).any(|part| part == b".so.")
        || path.iter().any(|name| directories.iter().any(|directory| name == *directory))
}

/// The paths in `directory` that match a glob pattern, except for code files. As in the shell, `*`
/// leaves out hidden files.
pub fn glob_matches(directory: &Path, pattern: &str) -> impl Iterator<Item = PathBuf> {
    glob_matches_among(directory, pattern, |name| !is_code_file(name))
}

/// Like [`glob_matches`], but a wildcard matches the names for which `counts` holds.
pub(crate) fn glob_matches_among(
    directory: &Path,
    pattern: &str,
    counts: fn(&Path) -> bool,
) -> impl Iterator<Item = PathBuf> {
    let parts: Vec<&str> = pattern.split('/').filter(|part| !part.is_empty()).collect();
    let mut to_visit = vec![(directory.to_owned(), 0)];
    let mut entries_left = VISITED_ENTRIES_MAX;
    std::iter::from_fn(move || {
        while let Some((path, done)) = to_visit.pop() {
            let Some(&part) = parts.get(done) else {
                if !pattern.ends_with('/') || path.is_dir() {
                    return Some(path);
                }
                continue;
            };
            if !has_wildcard(part.as_bytes()) {
                let next = Some(path.join(part)).filter(|next| next.exists());
                to_visit.extend(next.map(|next| (next, done + 1)));
                continue;
            }
            let entries = fs::read_dir(&path).into_iter().flatten().flatten().take(entries_left);
            let mut entries: Vec<_> =
                entries.map(|it| (it.file_name(), it.file_type().ok())).collect();
            entries_left -= entries.len();
            entries.retain(|(name, _)| name_matches(part, name) && counts(name.as_ref()));
            entries.sort_by(|(one, _), (other, _)| other.cmp(one));
            let is_deep = part == "**";
            let is_last = done + 1 == parts.len();
            for (name, kind) in entries {
                if is_deep && kind.is_some_and(|kind| kind.is_dir()) {
                    to_visit.push((path.join(&name), done));
                }
                to_visit.extend((!is_deep || is_last).then(|| (path.join(name), done + 1)));
            }
            to_visit.extend((is_deep && !is_last).then_some((path, done + 1)));
        }
        None
    })
}

pub fn has_wildcard(pattern: &[u8]) -> bool {
    pattern.iter().any(|byte| b"*?[".contains(byte))
}

/// Splits a glob pattern before the first path component that has a wildcard.
pub fn split_pattern(pattern: &[u8]) -> (&[u8], &[u8]) {
    let names = pattern.split_inclusive(|byte| *byte == b'/');
    pattern.split_at(names.take_while(|name| !has_wildcard(name)).map(<[u8]>::len).sum())
}

/// The parts of a command's argument that may be names of files.
pub fn possible_file_names<'a>(
    argument: &'a [u8],
    separators: &'a [u8],
) -> impl Iterator<Item = &'a [u8]> {
    let words = argument.split(|byte| separators.contains(byte)).take(ARGUMENT_WORDS_MAX);
    [argument].into_iter().chain(words).filter(|it| (1..256).contains(&it.len()) && it[0] != b'-')
}

fn name_matches(pattern: &str, name: &OsStr) -> bool {
    let both = CString::new(pattern).ok().zip(CString::new(name.as_bytes()).ok());
    (pattern.starts_with('.') || !name.as_bytes().starts_with(b"."))
        && both.is_some_and(|(pattern, name)| observe::name_matches(&pattern, &name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookup_round_trips_with_any_path() {
        for kind in Kind::ALL {
            let path = OsStr::from_bytes(b"/caf\xe9 \n").into();
            let lookup =
                Lookup { kind, path, found_on_worker: "boot 1 2".into(), detail: "a b".into() };
            assert_eq!(Lookup::decode(&lookup.encode()), Some(lookup));
        }
    }

    #[test]
    fn patterns_find_what_glob_finds_apart_from_code() {
        let all = tempfile::tempdir().unwrap();
        let directory = all.path().join("[new]");
        fs::create_dir_all(directory.join("a/b")).unwrap();
        for file in ["1.csv", ".2.csv", "main.py", "a/3.csv", "a/b/4.csv"] {
            fs::write(directory.join(file), "").unwrap();
        }
        let found = |pattern| {
            let near = |it: PathBuf| it.strip_prefix(&directory).unwrap().display().to_string();
            glob_matches(&directory, pattern).map(near).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(found("*"), "1.csv a");
        assert_eq!(found("*/"), "a");
        assert_eq!(found(".*"), ".2.csv");
        assert_eq!(found("**/[!3].csv"), "1.csv a/b/4.csv");
        assert_eq!(found("?/b/*"), "a/b/4.csv");
        assert_eq!(found("a/**"), "a/3.csv a/b a/b/4.csv");
    }
}
