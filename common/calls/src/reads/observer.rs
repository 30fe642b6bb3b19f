//! Writes the calls of the C library that concern a user's files into a journal, and reads them
//! back as [`Event`]s. Writing neither allocates nor locks.
//!
//! ```text
//! the record of a path   `a` if it was absolute, or `r` | thread | colon | its version, or `-` | space | the path
//! a version              kind, size, stamp and modification time, with commas
//! ```

use std::cell::Cell;
use std::ffi::OsStr;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use allhands_common::net::host_port::cache_directory;
use allhands_common::path::PathBytes;
use allhands_os::file_system;
use allhands_os::journal::Journal;
use allhands_os::observe::{self, Call, PATH_BYTES_MAX, unobserved};
use allhands_store::digests::Version;
use allhands_store::scratch::is_scratch_name;
use rustix::fs::FileType;

use super::own_changes;
use crate::lookups::{self, SHELL_SEPARATORS, is_code_file, possible_file_names};

/// The journal holds about 200,000 files of one call.
type ReadJournal = Journal<{ 32 << 20 }>;

/// A child that records calls of its own takes the next journal. It shares those before with its
/// ancestors.
static JOURNALS: [OnceLock<&ReadJournal>; 16] = [const { OnceLock::new() }; 16];
static OWN_JOURNAL: AtomicUsize = AtomicUsize::new(0);

/// The first journal that is written. A child that was forked in a call also works for that call.
static FIRST_JOURNAL: AtomicUsize = AtomicUsize::new(0);

/// Lists of directories, each with whether it has files of the user's. The deepest one decides.
static DIRECTORIES: [OnceLock<Vec<(PathBuf, bool)>>; 8] = [const { OnceLock::new() }; 8];

static IS_INTERPRETER: AtomicBool = AtomicBool::new(false);
static IS_IMPORTING: AtomicBool = AtomicBool::new(false);
static IS_IMPORTING_LIBRARY: AtomicBool = AtomicBool::new(false);

thread_local! {
    /// Whether the interpreter is searching for a module, or reads one's source to show it.
    static IS_SEEKING_CODE: Cell<bool> = const { Cell::new(false) };

    /// The directory of the command that this thread starts next, and of the one that it is
    /// starting.
    static NEXT_DIRECTORY: Cell<Option<ShortPath>> = const { Cell::new(None) };
    static COMMAND_DIRECTORY: Cell<Option<ShortPath>> = const { Cell::new(None) };
}

/// A path's length, and its bytes.
type ShortPath = (usize, [u8; 256]);

/// Of the code that a command runs, only so many words are looked at.
const CODE_WORDS_MAX: usize = 1000;

/// How often the reader yields to a thread that is halfway through a record.
const YIELDS_MAX: u32 = 100_000;

/// How a path was used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Use {
    Examined = 1,
    Opened,
    Listed,
    /// A pattern was matched in this directory and below.
    Searched,
    /// A command or a link was given this file or directory, to read or to write it.
    Passed,
    Appended,
    Written,
    Removed,
    MadeDirectory,
    Edited,
    Resolved,
}

impl Use {
    const ALL: [Self; 11] = [
        Self::Examined,
        Self::Opened,
        Self::Listed,
        Self::Searched,
        Self::Passed,
        Self::Appended,
        Self::Written,
        Self::Removed,
        Self::MadeDirectory,
        Self::Edited,
        Self::Resolved,
    ];
}

/// The tags of the journal's other records.
const COMMAND: u8 = 20;
const VARIABLE: u8 = 21;
const VARIABLE_CHANGE: u8 = 22;
const ALL_VARIABLES: u8 = 23;
const LOST: u8 = 24;
const CODE_WORD: u8 = 25;

/// What was at a path when it was used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Seen {
    pub(super) kind: FileType,
    pub(super) bytes: u64,
    pub(super) stamp: u64,
    pub(super) modified_ns: i64,
}

impl From<Version> for Seen {
    fn from(Version { kind, bytes, stamp, modified_ns, .. }: Version) -> Self {
        Self { kind, bytes, stamp, modified_ns }
    }
}

#[derive(Debug)]
pub(super) enum Event {
    Path(PathEvent),
    Command,
    /// A word of the code that a command runs.
    CodeWord(Vec<u8>),
    Variable {
        name: Vec<u8>,
        value: Option<Vec<u8>>,
    },
    VariableChange(Vec<u8>),
    AllVariables,
    /// Some calls could not be journaled.
    Lost,
}

#[derive(Debug)]
pub(super) struct PathEvent {
    pub(super) how: Use,
    /// An absolute path. It may have `..`, which only the kernel can resolve.
    pub(super) path: PathBytes,
    pub(super) was_absolute: bool,
    pub(super) seen: Option<Seen>,
    /// `None` for what a command is only thought to read.
    pub(super) thread: Option<Thread>,
}

/// Tells the running threads of a process apart.
pub(super) type Thread = usize;

pub(super) fn this_thread() -> Thread {
    IS_SEEKING_CODE.with(|cell| cell.as_ptr().addr())
}

/// Returns whether the process can be observed.
pub(super) fn start(is_interpreter: bool) -> bool {
    IS_INTERPRETER.store(is_interpreter, Relaxed);

    // Libraries keep there what they can make again.
    let of_libraries = std::env::home_dir().map(|home| home.join(".cache"));
    let of_libraries = std::env::var_os("XDG_CACHE_HOME").map(Into::into).or(of_libraries);
    ignore_directories(of_libraries.into_iter().chain([cache_directory()]).collect());

    let Ok(journal) = Journal::new() else { return false };
    JOURNALS[0].get_or_init(|| journal);
    observe::start_for_reads(observe, is_interpreter)
}

/// Declares that `directories` have no files of the user's, unless those are in the working
/// directory.
pub fn ignore_directories(directories: Vec<PathBuf>) {
    let with_real = |path: PathBuf| unobserved(|| path.canonicalize()).into_iter().chain([path]);
    let directories = directories.into_iter().flat_map(with_real);
    let ignored = directories.filter(|it| it.is_absolute() && it.parent().is_some());

    // These are below system directories, as a container's `/usr/src/app` is.
    let here = std::env::current_dir().ok().filter(|here| here.parent().is_some());
    let own = ["/dev/shm", "/run/media"].map(PathBuf::from).into_iter().chain(here);

    let mut list = Some(ignored.map(|it| (it, false)).chain(own.map(|it| (it, true))).collect());
    for place in &DIRECTORIES {
        place.get_or_init(|| list.take().unwrap_or_default());
        if list.is_none() {
            return;
        }
    }
}

/// Whether the absolute `path` may be a file of the user's.
pub(super) fn is_users(path: &Path) -> bool {
    let listed = DIRECTORIES.iter().map_while(OnceLock::get).flatten();
    let above = listed.filter_map(|(it, is_own)| Some((path.strip_prefix(it).ok()?, *is_own)));

    let (rest, is_own) = above
        .min_by_key(|(rest, is_own)| (rest.as_os_str().len(), !is_own))
        .unwrap_or_else(|| (path, !file_system::is_system_path(path)));
    is_own && !rest.iter().any(is_ignored_name)
}

/// Whether `directory` leads to one that has no files of the user's.
pub(super) fn is_above_ignored(directory: &Path) -> bool {
    let mut listed = DIRECTORIES.iter().map_while(OnceLock::get).flatten();
    listed.any(|(it, is_own)| !is_own && it.starts_with(directory))
}

/// Whether files of this name come and go as programs run.
pub(super) fn is_ignored_name(name: &OsStr) -> bool {
    name == "__pycache__" || name.to_str().is_some_and(is_scratch_name)
}

pub(super) fn set_importing(is_importing: bool, is_library: bool) {
    IS_IMPORTING.store(is_importing, Relaxed);
    IS_IMPORTING_LIBRARY.store(is_library, Relaxed);
}

/// Tells whether this thread is searching for a module, or reads one's source to show it. Returns
/// whether it was before.
pub fn set_seeking_code(is_seeking: bool) -> bool {
    IS_SEEKING_CODE.replace(is_seeking)
}

pub(super) fn is_importing() -> bool {
    IS_IMPORTING.load(Relaxed)
}

pub(super) fn observe(call: Call<'_>) {
    match call {
        Call::ChecksExistence(path) | Call::Reads(path) | Call::Found(path) => {
            add_path(Use::Examined, path);
        }
        Call::Opens(path) | Call::OpensToAppend(path) => add_path(Use::Opened, path),
        Call::LinksTo(path) => add_path(Use::Passed, path),
        Call::LoadsLibrary(path) if path.contains(&b'/') => add_path(Use::Opened, path),
        Call::Lists(path) => add_path(Use::Listed, path),
        Call::Searches(path) if !lookups::has_wildcard(path) => add_path(Use::Examined, path),
        Call::Searches(pattern) => {
            let (directory, rest) = lookups::split_pattern(pattern);
            add_path(if rest.contains(&b'/') { Use::Searched } else { Use::Listed }, directory);
        }

        Call::Resolves(path) => add_path(Use::Resolved, path),
        Call::Edits(path) => add_path(Use::Edited, path),
        Call::Appends(path) => add_path(Use::Appended, path),
        Call::Writes(path) | Call::MakesDirectory { path, is_new: false } => {
            add_path(Use::Written, path);
        }
        Call::MakesDirectory { path, is_new: true } => add_path(Use::MadeDirectory, path),
        Call::Removes(path) => add_path(Use::Removed, path),

        // At their import, libraries start commands to learn about the machine.
        Call::StartsCommand | Call::PassesArgument(_) | Call::RunsCode(_)
            if IS_IMPORTING_LIBRARY.load(Relaxed) => {}
        Call::SetsCommandDirectory(path) => {
            let mut bytes = [0; 256];
            let copied = bytes.get_mut(..path.len()).map(|start| start.copy_from_slice(path));
            NEXT_DIRECTORY.set(copied.map(|()| (path.len(), bytes)));
        }
        Call::StartsCommand => {
            COMMAND_DIRECTORY.set(NEXT_DIRECTORY.take());
            add(COMMAND, &[]);
        }
        Call::PassesArgument(text) => {
            possible_file_names(text, b"=").for_each(add_command_word);
        }
        Call::RunsCode(text) => {
            possible_file_names(text, SHELL_SEPARATORS).for_each(add_command_word);

            let words =
                text.split(u8::is_ascii_whitespace).filter(|it| (1..256).contains(&it.len()));
            words.take(CODE_WORDS_MAX).for_each(|word| add(CODE_WORD, &[word]));
        }

        // An interpreter has a copy of its variables, and tells what is read of that.
        Call::ReadsUnsetVariable(_) | Call::ReadsSetVariable { .. }
            if IS_INTERPRETER.load(Relaxed) => {}
        Call::ReadsUnsetVariable(name) => add(VARIABLE, &[name]),
        Call::ReadsSetVariable { name, value } => add(VARIABLE, &[name, b"=", value]),

        Call::LoadsLibrary(_)
        | Call::Replaces(_)
        | Call::Overwrites(_)
        | Call::Inspects(_)
        | Call::Claims(_)
        | Call::FailedToWrite(_)
        | Call::Locks { .. }
        | Call::MayLackSpace { .. } => {}
    }
}

/// Called by an interpreter when its program reads a variable.
pub fn note_variable(name: &[u8], value: Option<&[u8]>) {
    if is_wanted() && !name.iter().any(|byte| matches!(byte, 0 | b'=')) {
        match value {
            Some(value) => add(VARIABLE, &[name, b"=", value]),
            None => add(VARIABLE, &[name]),
        }
    }
}

/// Called by an interpreter when its program has set or removed a variable.
pub fn note_variable_change(name: &[u8]) {
    if is_wanted() && !name.contains(&0) {
        add(VARIABLE_CHANGE, &[name]);
    }
}

/// Called by an interpreter when the user's own code goes through all variables.
pub fn note_all_variables() {
    if is_wanted() {
        add(ALL_VARIABLES, &[]);
    }
}

fn is_wanted() -> bool {
    (super::is_recording() || is_importing()) && !observe::is_paused()
}

/// `word` is shorter than 256 bytes.
fn add_command_word(word: &[u8]) {
    let Some((length, directory)) = COMMAND_DIRECTORY.get().filter(|_| !word.starts_with(b"/"))
    else {
        return add_path(Use::Passed, word);
    };

    let mut joined = [b'/'; 512];
    joined[..length].copy_from_slice(&directory[..length]);
    joined[length + 1..][..word.len()].copy_from_slice(word);
    add_path(Use::Passed, &joined[..=length + word.len()]);
}

fn add_path(mut how: Use, path: &[u8]) {
    if IS_SEEKING_CODE.get() {
        return;
    }

    // An import opens the source of its module, which the recorder knows. Any other source is data.
    if is_importing() && is_code_file(Path::new(OsStr::from_bytes(path))) {
        match how {
            Use::Examined | Use::Opened if path.ends_with(b".py") => how = Use::Examined,
            Use::Passed => {}
            _ => return,
        }
    }

    let mut buffer = [0; PATH_BYTES_MAX];
    let Some(whole) = observe::absolute_path(path, &mut buffer) else {
        // Only a word of a command may be no path at all.
        return if how != Use::Passed {
            add(LOST, &[])
        };
    };
    if !is_users(Path::new(OsStr::from_bytes(whole.to_bytes()))) {
        return;
    }

    let was_absolute = path.starts_with(b"/");
    let mut length = whole.to_bytes().len();
    if path.split(|byte| *byte == b'/').any(|name| name == b"..") {
        match join_as_it_is(path, &mut buffer) {
            Some(joined) => length = joined,
            None => return add(LOST, &[]),
        }
    }

    let whole = std::ffi::CStr::from_bytes_with_nul(&buffer[..=length]);
    let version = whole.ok().and_then(|whole| Version::of(whole).ok());
    let has_data = |it: Version| matches!(it.kind, FileType::RegularFile | FileType::Directory);
    if how == Use::Passed && !version.is_some_and(has_data) {
        return;
    }

    // Only the making of a directory is reported afterwards.
    if matches!(how, Use::Written | Use::Removed | Use::MadeDirectory) {
        let existed = version.is_some() && how != Use::MadeDirectory;
        let path = Path::new(OsStr::from_bytes(&buffer[..length]));
        own_changes::note(path, existed, how == Use::Removed);
    }

    let mut head = [0; 128];
    let mut rest = &mut head[..];
    let origin = if was_absolute { 'a' } else { 'r' };
    let thread = this_thread();
    // The buffer has room for any numbers.
    _ = match version {
        Some(Version { kind, bytes, stamp, modified_ns, .. }) => {
            write!(rest, "{origin}{thread}:{},{bytes},{stamp},{modified_ns} ", kind.as_raw_mode())
        }
        None => write!(rest, "{origin}{thread}:- "),
    };
    let unused = rest.len();
    add(how as u8, &[&head[..head.len() - unused], &buffer[..length]]);
}

/// Makes `path` absolute, but keeps its `..`, since the name before one may be a link. Returns the
/// length.
fn join_as_it_is(path: &[u8], buffer: &mut [u8]) -> Option<usize> {
    let mut end = 0;
    if !path.starts_with(b"/") {
        end = observe::absolute_path(b".", buffer)?.to_bytes().len() + 1;
        buffer[end - 1] = b'/';
    }

    let (zero, rest) = buffer.get_mut(end..=end + path.len())?.split_last_mut()?;
    rest.copy_from_slice(path);
    *zero = 0;
    Some(end + path.len())
}

fn add(tag: u8, parts: &[&[u8]]) {
    let written = &JOURNALS[FIRST_JOURNAL.load(Relaxed)..=OWN_JOURNAL.load(Relaxed)];
    for journal in written.iter().filter_map(OnceLock::get) {
        journal.add(tag, parts);
    }
}

/// Gives the child of a fork a journal of its own. Returns whether there was one left.
pub(super) fn forked(works_for_parent: bool) -> bool {
    let next = OWN_JOURNAL.load(Relaxed) + 1;
    let Some((place, journal)) = JOURNALS.get(next).zip(Journal::new().ok()) else { return false };

    place.get_or_init(|| journal);
    OWN_JOURNAL.store(next, Relaxed);
    if !works_for_parent {
        FIRST_JOURNAL.store(next, Relaxed);
    }
    true
}

/// Returns the events since the last call. Those that repeat an earlier one are returned again.
pub(super) fn take_events() -> Vec<Event> {
    static PERIODS: AtomicUsize = AtomicUsize::new(1);
    let Some(journal) = JOURNALS[OWN_JOURNAL.load(Relaxed)].get() else { return Vec::new() };
    journal.set_period(PERIODS.fetch_add(1, Relaxed));

    let mut events = Vec::new();
    let mut yields = 0;
    while journal.has_pending() && yields < YIELDS_MAX {
        match journal.take() {
            Some((tag, bytes)) => events.push(decode(tag, bytes).unwrap_or(Event::Lost)),
            None => {
                yields += 1;
                std::thread::yield_now();
            }
        }
    }

    // A child that was killed halfway through a record blocks the journal for good.
    if journal.take_overflow_flag() || yields == YIELDS_MAX {
        events.push(Event::Lost);
    }
    events
}

fn decode(tag: u8, mut bytes: Vec<u8>) -> Option<Event> {
    Some(match tag {
        COMMAND => Event::Command,
        CODE_WORD => Event::CodeWord(bytes),
        VARIABLE => {
            let sign = bytes.iter().position(|byte| *byte == b'=');
            let value = sign.map(|at| bytes.drain(at..).skip(1).collect());
            Event::Variable { name: bytes, value }
        }
        VARIABLE_CHANGE => Event::VariableChange(bytes),
        ALL_VARIABLES => Event::AllVariables,
        _ => {
            let how = *Use::ALL.get(usize::from(tag) - 1)?;
            let space = bytes.iter().position(|byte| *byte == b' ')?;
            let (head, version) = str::from_utf8(&bytes[..space]).ok()?.split_once(':')?;
            let (origin, thread) = head.split_at_checked(1)?;
            let thread = thread.parse().ok();

            let path = PathBytes::from_bytes(&bytes[space + 1..]);
            let seen = decode_version(version);
            Event::Path(PathEvent { how, path, was_absolute: origin == "a", seen, thread })
        }
    })
}

fn decode_version(text: &str) -> Option<Seen> {
    let mut numbers = text.split(',');
    Some(Seen {
        kind: FileType::from_raw_mode(numbers.next()?.parse().ok()?),
        bytes: numbers.next()?.parse().ok()?,
        stamp: numbers.next()?.parse().ok()?,
        modified_ns: numbers.next()?.parse().ok()?,
    })
}
