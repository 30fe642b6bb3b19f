//! Records what a call reads, and checks that before its stored result is used.
//!
//! * `observer` journals what the C library is asked, and `recorder` sorts that into the `facts` of
//!   each running call and of the process. `names` tells which files a call's arguments name.
//!   `commands` and `databases` know what those two read.
//! * `record` encodes the facts of a call, and checks them. `variables` and `trees` take the
//!   present state of those two kinds, and `folding` keeps a record small. `own_changes` tells what
//!   the calls of a named run have changed themselves.
//!
//! Any thread may work for any call. So a read counts for every call that is running,
//! and for every later one, which may find the data in a lazy static. The exception is a file that
//! only another call's arguments name, unless the call's own thread has opened it.

mod commands;
mod databases;
mod facts;
mod folding;
mod names;
mod observer;
mod own_changes;
mod record;
mod recorder;
#[cfg(test)]
mod tests;
mod trees;
mod variables;

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{LazyLock, OnceLock};

use allhands_common::net::host_port::cache_directory;
use allhands_common::options::process::placement;
use allhands_common::options::{Inputs, Storage};
use allhands_common::path::PathBytes;
use allhands_common::reads::Reads;
use allhands_common::segment::Segment;
use allhands_os::arguments::ArgumentWatch;
use allhands_os::observe::{self, Call, unobserved};
use allhands_os::sync::{Mutex, MutexGuard};
use allhands_os::variables::VariablesWatch;
use allhands_store::digests;
use allhands_store::tree::under_root;
use allhands_variables::ALLHANDS_OBSERVE;

pub use observer::{
    ignore_directories, note_all_variables, note_variable, note_variable_change, set_seeking_code,
};
pub use record::{Change, EncodedRecord, replay};
use recorder::Recorder;

static PROCESS: OnceLock<Process> = OnceLock::new();

/// The number of calls that are being recorded.
static OPEN_CALLS: AtomicUsize = AtomicUsize::new(0);

/// Set in a child that was forked while another thread held the recorder's lock.
static IS_BROKEN: AtomicBool = AtomicBool::new(false);

#[derive(Debug)]
struct Process {
    is_interpreter: bool,
    is_observed: bool,
    arguments: Option<ArgumentWatch>,
    variables: Option<VariablesWatch>,
    has_read_all_variables: AtomicBool,
    recorder: Mutex<Recorder>,
}

impl Process {
    /// Whether a call or an earlier one has gone through all variables. An interpreter reports
    /// that.
    fn has_read_all_variables(&self, has_started_command: bool) -> bool {
        let was_read = self.variables.as_ref().is_none_or(VariablesWatch::take_was_read);
        let is_new = !self.is_interpreter && was_read && !has_started_command;
        self.has_read_all_variables.fetch_or(is_new, Ordering::Relaxed) || is_new
    }
}

/// Identifies a running call within its process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CallId {
    /// The calls of one group never run inside each other, so what only one of them names is none
    /// of the others' business.
    pub group: u64,
    pub number: u64,
}

/// The circumstances in which a call is recorded or checked.
#[derive(Debug, Clone, Copy)]
pub struct Circumstances<'a> {
    pub inputs: &'a Inputs,
    /// Calls with the same number were all made before the first of them started. One look at a
    /// folder serves them all.
    pub moment: Option<u32>,
}

impl Circumstances<'_> {
    fn none() -> Self {
        static INPUTS: LazyLock<Inputs> = LazyLock::new(Inputs::default);
        Self { inputs: &INPUTS, moment: None }
    }

    fn is_named_run(&self) -> bool {
        self.inputs.storage == Some(Storage::NamedRun)
    }

    fn write_log(&self) -> Option<&PathBytes> {
        self.inputs.write_log.as_ref().filter(|_| self.is_named_run())
    }

    /// The paths of `files` and `share`, as this process reaches them.
    fn named_paths(&self) -> impl Iterator<Item = PathBuf> {
        let root = relocation_root();
        let local = move |path: &Path| root.map_or_else(|| path.into(), |it| under_root(it, path));
        self.inputs.named_paths.iter().map(move |path| local(path))
    }
}

/// The directory that stands for the program's `/`, on a worker that gives its files other paths.
fn relocation_root() -> Option<&'static Path> {
    placement().trees.files.root().map(|root| &**root)
}

/// Begins to observe this process. A native program is observed all the time, and an interpreter
/// while it [imports](set_importing) or runs a recorded call.
pub fn start(is_interpreter: bool) {
    PROCESS.get_or_init(|| {
        digests::remember_in(cache_directory);
        let may_observe = std::env::var_os(ALLHANDS_OBSERVE).is_none_or(|value| value != "0");
        let is_observed = may_observe && observer::start(is_interpreter);

        // This comes second, since `dlsym` reads the command line if it lacks a function. An
        // interpreter's keys have its command line.
        let arguments = if is_interpreter { None } else { ArgumentWatch::start() };
        let variables = if is_interpreter { None } else { VariablesWatch::start() };
        let has_read_all_variables = AtomicBool::new(false);
        let recorder = Mutex::new(Recorder::new());

        observe::want_reads(!is_interpreter);
        Process {
            is_interpreter,
            is_observed,
            arguments,
            variables,
            has_read_all_variables,
            recorder,
        }
    });
}

/// Whether any call of this process is being recorded. The calls that it makes must be, too.
#[inline]
pub fn is_recording() -> bool {
    OPEN_CALLS.load(Ordering::Relaxed) > 0
}

/// Tells whether the interpreter is importing a module, and whether any of those is a library's.
pub fn set_importing(is_importing: bool, is_library: bool) {
    // The lock keeps two threads from deciding at once whether reads are wanted.
    let Some(_recorder) = recorder() else { return };
    observer::set_importing(is_importing, is_library);
    update_observation();
}

/// Declares that these files are the sources of modules, which count as code and not as data.
pub fn note_modules(files: Vec<PathBuf>) {
    if let Some(mut recorder) = recorder() {
        recorder.add_modules(files);
    }
}

/// Declares strings in the code of calls. A file that they name is not only an argument's.
pub fn note_constants(texts: Vec<Vec<u8>>) {
    if let Some(mut recorder) = recorder() {
        unobserved(|| recorder.add_constants(texts));
    }
}

/// Declares that the files at and below `paths` are stored with the results of the calls that write
/// them. Such a result has all of a file that its call has appended to.
pub fn note_sent_paths(paths: Vec<PathBuf>) {
    if let Some(mut recorder) = recorder() {
        recorder.sent_paths = paths;
    }
}

/// Counts the file at `path` as read now. That is for a file which was opened unobserved.
pub fn note_file(path: &Path) {
    let path = path.as_os_str().as_bytes();
    if !path.contains(&0) {
        unobserved(|| observer::observe(Call::Opens(path)));
    }
}

/// Starts to record a call.
pub fn begin(id: CallId, inputs: &Inputs) {
    let Some(mut recorder) = recorder() else { return };
    observe::observe_new_libraries();
    unobserved(|| {
        own_changes::use_log(Circumstances { inputs, moment: None }.write_log());
        recorder.begin(id);
    });

    OPEN_CALLS.fetch_add(1, Ordering::Relaxed);
    update_observation();
}

/// Tells the strings in the call's arguments. What was read up to now counts for all later calls.
pub fn name_arguments(id: CallId, texts: Vec<Vec<u8>>) {
    if let Some(mut recorder) = recorder() {
        unobserved(|| recorder.name_arguments(id, texts));
    }
}

/// Ends a call whose result is not stored.
pub fn abandon(id: CallId) {
    close(id);
}

/// Ends a call, and returns what it has read, unless that is nothing. This reads the disk.
pub fn finish(id: CallId, circumstances: Circumstances<'_>) -> Option<EncodedRecord> {
    unobserved(|| {
        let (Some(process), Some(ended)) = (PROCESS.get(), close(id)) else {
            return Some(record::of_unobserved_call());
        };

        // Hashing large files takes long, so it is done without the lock.
        let directory = ended.directory.clone();
        let settled = ended.settle(process, circumstances);
        let facts = match recorder() {
            Some(mut recorder) => recorder.remember(settled),
            None => return Some(record::of_unobserved_call()),
        };
        record::encode(facts, &directory, circumstances)
    })
}

/// Ends a call that may depend on reads which are not known. Its result is never used again.
pub fn finish_incomplete(id: CallId) -> EncodedRecord {
    close(id);
    record::of_unobserved_call()
}

fn close(id: CallId) -> Option<recorder::EndedCall> {
    let mut recorder = recorder()?;
    let ended = unobserved(|| recorder.end(id))?;

    OPEN_CALLS.fetch_sub(1, Ordering::Relaxed);
    update_observation();
    Some(ended)
}

/// Checks that all in `record` is as it was. This reads the disk.
///
/// # Errors
/// The first difference.
pub fn check(record: &[u8], circumstances: Circumstances<'_>) -> Result<(), Change> {
    unobserved(|| record::check(record, circumstances))
}

/// Counts what another call has read as read by those that are running, apart from the calls of
/// `group`.
pub fn include(record: &[u8], group: Option<u64>) {
    if is_recording()
        && let Some(mut recorder) = recorder()
    {
        unobserved(|| recorder.include(record::decode_here(record), group));
    }
}

/// Like [`include()`], for the calls whose outcomes have arrived.
#[inline]
pub fn include_outcomes(outcomes: &Segment) {
    if is_recording() {
        for row in 0..outcomes.task_count() {
            // Even a call without a record may have made files.
            include(Reads::of_row(outcomes, row).map_or(&[], |reads| reads.record), None);
        }
    }
}

/// Call this before a fork, so that the child knows what was read so far.
pub fn prepare_fork() {
    if let Some(mut recorder) = recorder() {
        unobserved(|| recorder.drain());
    }
}

/// Call this in the child of a fork.
pub fn forked() {
    let Some(process) = PROCESS.get() else { return };
    match process.recorder.try_lock() {
        Some(mut recorder) => unobserved(|| recorder.forked()),
        None => IS_BROKEN.store(true, Ordering::Relaxed),
    }
}

fn recorder() -> Option<MutexGuard<'static, Recorder>> {
    Some(PROCESS.get().filter(|_| !IS_BROKEN.load(Ordering::Relaxed))?.recorder.lock())
}

fn update_observation() {
    if PROCESS.get().is_some_and(|process| process.is_interpreter) {
        observe::want_reads(is_recording() || observer::is_importing());
    }
}
