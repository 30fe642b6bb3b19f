//! A *fact* says how one thing was when a call read it. Cached results are stored with these types,
//! so variants may be added at the end, but never changed.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use allhands_common::path::PathBytes;
use allhands_store::digests::{self, Version};
use rustix::fs::FileType;
use serde::{Deserialize, Serialize};

use super::observer::{Seen, is_ignored_name};
use super::trees::{self, Scope};
use super::variables::{self, Salt};
use super::{Circumstances, databases, own_changes, recorder};

/// A larger file counts by its size and times. A call may well have read only a slice of it.
const HASHED_BYTES_MAX: u64 = 1 << 30;

/// The same for a file that the call has only examined.
const HASHED_UNOPENED_BYTES_MAX: u64 = 1 << 20;

pub(super) type Digest = [u8; 16];
pub(super) type Facts = BTreeMap<Subject, Fact>;

/// Something that a call can read.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Subject {
    /// Something that could not be observed, and is never as it was.
    Unobserved,
    /// The memory of the process, which may hold the old contents of a file.
    Process,
    /// The paths to which the call's files have gone.
    Outputs,
    CommandLine,
    AllVariables,
    /// A variable, by the hash of its name. Most are not set, so their names need not be stored.
    Variable(u32),
    /// What is at a path, after links are followed.
    File(PathBytes),
    /// The target of a link.
    Link(PathBytes),
    /// The names in a directory.
    Listing(PathBytes),
    /// The files at and below a path.
    Tree(PathBytes, Scope),
}

/// How a subject was.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum State {
    /// It has changed while the call ran.
    Unknown,
    Missing,
    Directory,
    /// A device, a pipe or a socket.
    Special,
    /// A file or a tree. It is unchanged if either its [stamp](Version::stamp) or its contents are.
    Contents {
        bytes: u64,
        stamp: Option<u64>,
        digest: Option<Digest>,
    },
    Digest(Digest),
    /// The digests of a variable's value: as it was read, and as the process has left it.
    Variable {
        name: String,
        read: Option<u64>,
        left: Option<u64>,
    },
    /// The call has missed this file, made it and read it. So it may be missing, or have this
    /// digest.
    Made(Digest),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Fact {
    pub(super) state: State,
    /// Whether the call has named the path from the root, and not from the working directory.
    pub(super) was_absolute: bool,
    /// Whether it may have read the file's contents.
    pub(super) is_opened: bool,
    /// The file or directory as the call has found it, until that is hashed.
    pub(super) unhashed: Option<Seen>,
}

impl Subject {
    pub(super) const fn path(&self) -> Option<&PathBytes> {
        match self {
            Self::File(path) | Self::Link(path) | Self::Listing(path) | Self::Tree(path, _) => {
                Some(path)
            }
            Self::Unobserved
            | Self::Process
            | Self::Outputs
            | Self::CommandLine
            | Self::AllVariables
            | Self::Variable(_) => None,
        }
    }

    /// The same kind of subject at `path`.
    pub(super) fn at(&self, path: PathBytes) -> Self {
        match self {
            Self::File(_) => Self::File(path),
            Self::Link(_) => Self::Link(path),
            Self::Listing(_) => Self::Listing(path),
            Self::Tree(_, scope) => Self::Tree(path, *scope),
            other => other.clone(),
        }
    }

    /// How the subject is now. `is_opened` says how much of a file counts.
    pub(super) fn look(&self, is_opened: bool, salt: Salt, now: Circumstances<'_>) -> State {
        match self {
            Self::Unobserved => State::Unknown,
            Self::Process => State::Digest(recorder::process_id()),
            Self::Outputs => now.inputs.outputs_digest.map_or(State::Missing, State::Digest),
            Self::CommandLine => State::Digest(command_line_digest(salt)),
            Self::AllVariables => State::Digest(variables::digest_of_all(salt)),
            Self::Variable(id) => variables::state_now(*id, salt),
            Self::File(path) => Version::of(&**path)
                .map_or(State::Missing, |version| hash_file(path, version, is_opened)),
            Self::Link(path) => link_state(path),
            Self::Listing(path) => listing_state(path, now),
            Self::Tree(path, scope) => trees::walk(path, *scope, now.moment).state(),
        }
    }

    /// Whether the subject is as `state` says. An unchanged file is not read.
    pub(super) fn is_in(&self, state: &State, salt: Salt, now: Circumstances<'_>) -> bool {
        match (self, state) {
            (_, State::Unknown) => false,
            (Self::Variable(id), State::Variable { read, left, .. }) => {
                [*read, *left].contains(&variables::digest_now(*id, salt))
            }
            (Self::File(path), State::Contents { bytes, stamp, digest }) => {
                let Ok(version) = Version::of(&**path) else { return false };
                version.kind == FileType::RegularFile
                    && version.bytes == *bytes
                    && (*stamp == Some(version.stamp)
                        || digest.is_some() && *digest == file_digest(path))
            }
            (Self::File(path), State::Made(digest)) => {
                !path.exists() || file_digest(path) == Some(*digest)
            }
            (Self::File(path), State::Missing) if databases::is_log(path) => {
                Version::of(&**path).ok().is_none_or(|version| version.bytes == 0)
            }
            (Self::File(path), _) => {
                *state == unhashed_state(Version::of(&**path).ok().map(Into::into))
            }
            (Self::Tree(path, scope), _) => trees::walk(path, *scope, now.moment).is_in(state),
            _ => *state == self.look(false, salt, now),
        }
    }
}

impl From<State> for Fact {
    fn from(state: State) -> Self {
        Self { state, was_absolute: false, is_opened: true, unhashed: None }
    }
}

impl Fact {
    /// Completes the state of a file or a listing. That is `Unknown` if it has changed since the
    /// call found it.
    pub(super) fn hash(&mut self, subject: &Subject, now: Circumstances<'_>) {
        let (Some(seen), Some(path)) = (self.unhashed.take(), subject.path()) else { return };
        let unchanged = || Version::of(&**path).ok().filter(|it| it.stamp == seen.stamp);

        self.state = match (subject, unchanged()) {
            (_, None) => State::Unknown,
            (Subject::Listing(_), Some(_)) => listing_state(path, now),
            (_, Some(version)) => hash_file(path, version, self.is_opened),
        };
        if unchanged().is_none() {
            self.state = State::Unknown;
        }
    }
}

/// The state of what was `seen` at a path. That of a file lacks its digest.
pub(super) fn unhashed_state(seen: Option<Seen>) -> State {
    match seen {
        None => State::Missing,
        Some(Seen { kind: FileType::Directory, .. }) => State::Directory,
        Some(Seen { kind: FileType::RegularFile, bytes, stamp, .. }) => {
            State::Contents { bytes, stamp: Some(stamp), digest: None }
        }
        Some(_) => State::Special,
    }
}

fn hash_file(path: &Path, version: Version, is_opened: bool) -> State {
    let bytes_max = if is_opened { HASHED_BYTES_MAX } else { HASHED_UNOPENED_BYTES_MAX };
    if version.kind != FileType::RegularFile || version.bytes > bytes_max {
        return unhashed_state(Some(version.into()));
    }

    // The stamp of a file that was just written might outlast another write.
    let is_settled = version.is_settled();
    let digest = file_digest(path);
    let stamp = (is_settled || digest.is_none()).then_some(version.stamp);
    State::Contents { bytes: version.bytes, stamp, digest }
}

pub(super) fn file_digest(path: &Path) -> Option<Digest> {
    digests::of_file(path).ok()?.0.first_chunk().copied()
}

pub(super) fn link_state(path: &Path) -> State {
    fs::read_link(path)
        .map_or(State::Missing, |target| State::Digest(digest_of([target.as_os_str().as_bytes()])))
}

/// The symbolic links through which the absolute `path` leads.
pub(super) fn links_on_the_way(path: &Path) -> Vec<PathBuf> {
    const LINKS_MAX: usize = 40;
    let mut links = Vec::new();
    let mut to_visit = vec![path.to_owned()];

    while let Some(path) = to_visit.pop().filter(|_| links.len() < LINKS_MAX) {
        for link in path.ancestors() {
            if let (Ok(target), Some(directory)) = (fs::read_link(link), link.parent()) {
                to_visit.push(directory.join(target));
                links.push(link.to_owned());
            }
        }
    }
    links
}

fn listing_state(directory: &Path, now: Circumstances<'_>) -> State {
    let Ok(entries) = fs::read_dir(directory) else { return State::Missing };
    let entries: Vec<_> =
        entries.flatten().filter(|it| !is_ignored_name(&it.file_name())).collect();

    // The files that a named run's own calls have made or removed do not count.
    if let Some(log) = now.write_log() {
        let paths: Vec<_> = entries.iter().map(fs::DirEntry::path).collect();
        let original = own_changes::with_writes(log, |own| own.original_listing(directory, &paths));
        return State::Digest(digest_of(original));
    }

    // A listing also tells which entries are directories.
    let describe = |entry: &fs::DirEntry| {
        let is_directory = entry.file_type().is_ok_and(|kind| kind.is_dir());
        [entry.file_name().into_vec(), vec![is_directory.into()]].concat()
    };
    let mut names: Vec<_> = entries.iter().map(describe).collect();
    names.sort_unstable();
    State::Digest(digest_of(names))
}

/// The arguments may hold a password, so their digest is salted like that of a variable.
fn command_line_digest(salt: Salt) -> Digest {
    let words = std::env::args_os().skip(1).map(OsStringExt::into_vec);
    digest_of([salt.0.to_vec()].into_iter().chain(words))
}

pub(super) fn digest_of(parts: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Digest {
    let mut hasher = blake3::Hasher::new();
    for part in parts {
        hasher.update(&(part.as_ref().len() as u64).to_le_bytes()).update(part.as_ref());
    }
    let hash = hasher.finalize();
    std::array::from_fn(|at| hash.as_bytes()[at])
}
