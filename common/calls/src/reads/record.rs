//! Encodes the facts of a call, and checks them. Paths are stored from the working directory, so
//! that a record also holds for a copy of the project.

use std::fmt;
use std::path::{Path, PathBuf};

use allhands_common::codec;
use allhands_common::path::PathBytes;
use allhands_common::reads::{RECORD_BYTES_MAX, Reads};
use allhands_os::observe::Call;
use allhands_store::tree::{Kind, scan};
use serde::{Deserialize, Serialize};

use super::facts::{Fact, Facts, State, Subject};
use super::variables::{self, SALT, Salt};
use super::{Circumstances, PROCESS, own_changes, relocation_root};

/// Stored results have this type. A new format needs a new variant.
#[derive(Debug, Serialize, Deserialize)]
enum Record {
    First {
        salt: Salt,
        /// The working directory, if the call has named a file in it from the root.
        directory: Option<PathBytes>,
        /// The [digest](allhands_common::options::Inputs::run_files) of a named run's files.
        run_files: Option<[u8; 16]>,
        facts: Vec<StoredFact>,
    },
}

#[derive(Debug, Serialize, Deserialize)]
struct StoredFact {
    subject: Subject,
    state: State,
    /// Whether the path is stored from the working directory, although the call has named it from
    /// the root. The call may then mean that very file, wherever it runs.
    was_absolute: bool,
}

/// What a call has read, in the form in which it is stored.
#[derive(Debug)]
pub struct EncodedRecord {
    pub bytes: Vec<u8>,
    variables: Option<[u8; 16]>,
}

impl EncodedRecord {
    pub fn as_reads(&self) -> Reads<'_> {
        Reads { variables: self.variables, record: &self.bytes }
    }
}

/// Why a stored result is not used. It is displayed as a clause: "`sales.csv` has changed".
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change(String);

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Change {
    fn of(subject: &Subject, state: &State, salt: Salt) -> Self {
        let path = subject.path().map_or_else(|| Path::new(""), AsRef::as_ref);
        let path = if path == "" { Path::new(".") } else { path }.display();

        Self(match (subject, state) {
            (Subject::Unobserved, _) => "not all that they have read could be recorded".into(),
            (Subject::Process, _) => {
                "a file that their process had read before has changed while it ran".into()
            }
            (Subject::Outputs, _) => "they have written their files to another folder".into(),
            (Subject::CommandLine, _) => "the command line has changed".into(),
            (Subject::AllVariables, _) => "a variable has changed".into(),
            (Subject::Variable(id), _) => match (state, &variables::state_now(*id, salt)) {
                (State::Variable { name, .. }, _) | (_, State::Variable { name, .. }) => {
                    format!("the variable {name} has changed")
                }
                _ => "a variable has changed".into(),
            },
            (_, State::Unknown) => format!("`{path}` has changed while they ran"),
            (Subject::File(_), State::Missing) => format!("`{path}` has appeared"),
            (Subject::File(_) | Subject::Link(_), _) => format!("`{path}` has changed"),
            (Subject::Listing(_), _) => format!("the names in `{path}` have changed"),
            (Subject::Tree(..), _) => format!("the files in `{path}` have changed"),
        })
    }
}

/// The record of a call whose result must never be used.
pub(super) fn of_unobserved_call() -> EncodedRecord {
    let fact =
        StoredFact { subject: Subject::Unobserved, state: State::Unknown, was_absolute: false };
    let record = Record::First { salt: *SALT, directory: None, run_files: None, facts: vec![fact] };
    EncodedRecord { bytes: to_bytes(&record), variables: None }
}

/// `directory` is where the call has begun.
pub(super) fn encode(
    mut facts: Facts,
    directory: &Path,
    now: Circumstances<'_>,
) -> Option<EncodedRecord> {
    // A named run is never shared with another user.
    if !now.is_named_run() {
        tie_to_home(&mut facts, directory);
    }

    let has_only_variables = facts.keys().all(|it| matches!(it, Subject::Variable(_)));
    let store = |(subject, fact): (Subject, Fact)| {
        match subject.path().and_then(|path| relative_to(directory, path)) {
            Some(path) => StoredFact {
                subject: subject.at(PathBytes::new(path)),
                state: fact.state,
                // A path in a workspace is no constant of the program.
                was_absolute: fact.was_absolute && relocation_root().is_none(),
            },
            None => StoredFact { subject, state: fact.state, was_absolute: false },
        }
    };
    let facts: Vec<_> = facts.into_iter().map(store).collect();
    if facts.is_empty() {
        return None;
    }

    let bytes = to_bytes(&Record::First {
        salt: *SALT,
        directory: facts.iter().any(|it| it.was_absolute).then(|| PathBytes::new(directory)),
        run_files: now.inputs.run_files.filter(|_| now.is_named_run()),
        facts,
    });
    Some(match bytes.len() {
        ..=RECORD_BYTES_MAX => {
            let variables = now.inputs.variables_digest.filter(|_| has_only_variables);
            EncodedRecord { bytes, variables }
        }
        _ => of_unobserved_call(),
    })
}

/// Adds `HOME` to the facts of a Python call that has used a file in the home, outside `directory`.
///
/// Its reads of that variable do not count. But `~/data` is another file for a teammate, whose
/// check would find this user's file unchanged.
fn tie_to_home(facts: &mut Facts, directory: &Path) {
    if !PROCESS.get().is_some_and(|process| process.is_interpreter) {
        return;
    }
    let Some(home) = variables::home().filter(|home| home.parent().is_some()) else { return };

    let mut paths = facts.keys().filter_map(Subject::path);
    if paths.any(|path| path.starts_with(&home) && relative_to(directory, path).is_none()) {
        let id = variables::id_of(variables::HOME);
        let state = || variables::state_now(id, *SALT).into();
        facts.entry(Subject::Variable(id)).or_insert_with(state);
    }
}

fn to_bytes(record: &Record) -> Vec<u8> {
    let mut bytes = Vec::new();
    // What cannot be encoded cannot be decoded either, and so never holds.
    _ = codec::encode(record, &mut bytes);
    bytes
}

/// The way from `directory` to `path`, unless that has its place on the machine.
fn relative_to(directory: &Path, path: &Path) -> Option<PathBuf> {
    // Each workspace has a root of its own, so no path in one may be stored as it is.
    let top = relocation_root().filter(|root| directory.starts_with(root)).unwrap_or(directory);
    let mut above = directory.ancestors().take_while(|above| above.starts_with(top)).enumerate();

    let (steps, rest) = above.find_map(|(steps, it)| Some((steps, path.strip_prefix(it).ok()?)))?;
    Some(std::iter::repeat_n("..".as_ref(), steps).chain(rest).collect())
}

/// The subject with its path from the root, for a call that runs in `directory`.
fn from_root(subject: &Subject, directory: &Path) -> Subject {
    match subject.path() {
        Some(path) => {
            subject.at(PathBytes::new(PathBuf::from_iter(directory.join(path).components())))
        }
        None => subject.clone(),
    }
}

pub(super) fn check(record: &[u8], now: Circumstances<'_>) -> Result<(), Change> {
    let Ok(Record::First { salt, directory, run_files, facts }) = codec::decode(record) else {
        return Err(Change("a later release of allhands has recorded what they have read".into()));
    };
    let has_paths = facts.last().is_some_and(|fact| fact.subject.path().is_some());
    let here = if has_paths { std::env::current_dir().unwrap_or_default() } else { PathBuf::new() };

    // A project that was moved has left nothing that the call could mean.
    let first_directory = directory.filter(|it| **it != *here && it.exists());
    let has_only_own_changes = run_files.is_some() && run_files == now.inputs.run_files;

    for StoredFact { subject, state, was_absolute } in &facts {
        let local = from_root(subject, &here);
        let is_excused = || {
            has_only_own_changes && is_among_run_files(&local, now) || is_own_change(&local, now)
        };

        // Walking a tree takes longer than asking for an excuse.
        let holds = match local {
            Subject::Tree(..) => is_excused() || local.is_in(state, salt, now),
            _ => local.is_in(state, salt, now) || is_excused(),
        };
        if !holds {
            return Err(Change::of(subject, state, salt));
        }

        if let Some(first) = first_directory.as_ref().filter(|_| *was_absolute) {
            let original = from_root(subject, first);
            if !original.is_in(state, salt, now) {
                return Err(Change::of(&original, state, salt));
            }
        }
    }
    Ok(())
}

/// Tells `observer` of the files and listings in `record`, as if they were used again.
pub fn replay(record: &[u8], observer: impl Fn(Call<'_>)) {
    let Ok(Record::First { facts, .. }) = codec::decode(record) else { return };
    let here = std::env::current_dir().unwrap_or_default();
    for StoredFact { subject, .. } in &facts {
        match from_root(subject, &here) {
            Subject::File(path) => observer(Call::Reads(path.as_bytes())),
            Subject::Listing(path) => observer(Call::Lists(path.as_bytes())),
            _ => {}
        }
    }
}

/// Whether `subject` is a file that the calls of this named run have made what it is.
fn is_own_change(subject: &Subject, now: Circumstances<'_>) -> bool {
    let (Subject::File(path), Some(log)) = (subject, now.write_log()) else { return false };
    own_changes::with_writes(log, |own| own.explains(path))
}

/// Whether the digest of a named run's files covers `subject`.
fn is_among_run_files(subject: &Subject, now: Circumstances<'_>) -> bool {
    let path = subject.path().filter(|path| !path.iter().any(|name| name == ".."));
    path.is_some_and(|path| {
        now.named_paths()
            .any(|root| path.starts_with(&root) && !scan::is_left_out(&root, Kind::Shared, path))
    })
}

/// The facts of another call's `record`, as they concern this process.
pub(super) fn decode_here(record: &[u8]) -> Vec<(Subject, Fact)> {
    if record.is_empty() {
        return Vec::new();
    }
    let Ok(Record::First { directory, facts, .. }) = codec::decode(record) else {
        return vec![(Subject::Unobserved, State::Unknown.into())];
    };
    let here = std::env::current_dir().unwrap_or_default();
    let first_directory = directory.filter(|it| **it != *here && it.exists());

    let mut all = Vec::new();
    for StoredFact { subject, state, was_absolute } in facts {
        let fact = Fact { was_absolute, ..state.into() };
        if let Some(first) = first_directory.as_ref().filter(|_| was_absolute) {
            all.push((from_root(&subject, first), fact.clone()));
        }
        all.push((from_root(&subject, &here), fact));
    }
    all
}
