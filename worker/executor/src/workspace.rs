//! Manages the files of tasks that run on a different machine from their program. If the worker
//! cannot see the program's directory, the tasks run in a private directory, the *workspace*.
//!
//! * `outputs` collects what a task has written to the program's declared output paths, and
//!   attaches it to the task's outcome.
//! * `strays` finds files that tasks have left elsewhere, and `lookups` finds files that they have
//!   searched for without success. Both become warnings in the program. `budget` limits how many
//!   lookups are sent, and `lists` joins them.
//!
//! Paths here are as the program sees them. Each file is stored at that path below the workspace's
//! root. If the worker can use a mount namespace, the file also appears at the path itself.

mod budget;
mod lists;
mod lookups;
mod outputs;
mod strays;

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, SystemTime};

use allhands_calls::lookups::Lookup;
use allhands_common::execution::DependencyKind;
use allhands_common::execution::OutcomeReply;
use allhands_common::failure::Cause;
use allhands_common::id::{BatchId, TaskId};
use allhands_common::options::environment::{
    COPIED_FILES_LIST, MOUNT_SETUP_DIRECTORY, PRIVATE_DIRECTORIES_LIST, RELOCATION_REASON,
    WORKER_FILES_LIST, WORKSPACE, WORKSPACE_ROOT,
};
use allhands_common::options::variables::{FILES_TREE, OUTPUT_PATHS, tree_copy_variable};
use allhands_common::wire::executor::StartedTaskRef;
use allhands_common::wire::note::{Level, Line, WARNING_TOPIC_FIELD};
use allhands_os::observe::{self, Call, unobserved};
use allhands_os::{hex, view};
use allhands_store::tree::under_root;

use crate::environment;
use crate::full_disk::{self, DiskWatch};
use crate::program::Program;
pub(crate) use lists::LookupLists;
pub use lookups::skip_listing;
use lookups::{LookupRecorder, PathOwner};
pub(crate) use outputs::OutputArchive;
use outputs::OutputTracker;
use strays::StrayScanner;

/// This executor's workspace. It is set only on a real cluster.
static CURRENT: OnceLock<Workspace> = OnceLock::new();

/// Directories in which libraries cache files that they can recreate.
const CACHE_DIRECTORIES: [&str; 8] =
    ["__pycache__", ".cache", ".config", ".keras", ".local", ".matplotlib", ".nv", ".triton"];

#[derive(Debug)]
pub(crate) struct Workspace {
    layout: Layout,
    /// `None` if the program has declared no output paths.
    outputs: Option<Mutex<OutputTracker>>,
    stray_scanner: Mutex<StrayScanner>,
    lookups: LookupRecorder,
}

/// How the program's paths map to this worker.
#[derive(Debug)]
struct Layout {
    /// The directory that stands for `/`. `None` if the worker sees the program's directory.
    root: Option<PathBuf>,
    /// The program's working directory.
    program_directory: PathBuf,
    has_shipped_files: bool,
    outputs: Vec<PathBuf>,
    /// Why the worker cannot show the program's files at their original paths. `None` if it can.
    relocation_reason: Option<String>,
}

/// Something that the program should be told once.
#[derive(Debug)]
pub(crate) struct Warning {
    /// The subject of the warning. The program shows only the first warning about each subject.
    subject: String,
    text: String,
}

/// Mounts the program's files at their original paths. Only an executor that was forked from a
/// template process calls this; other executors get their mounts before they are executed.
///
/// # Errors
/// The same as those of [`view::enter`].
pub fn enter_view() -> io::Result<()> {
    std::env::var_os(MOUNT_SETUP_DIRECTORY)
        .map_or(Ok(()), |directory| view::enter(directory.as_ref()))
}

/// Opens the workspace of this executor, if it is on a real cluster.
///
/// # Errors
/// The workspace's lists of paths or its outputs cannot be read.
pub(crate) fn open(program: &dyn Program) -> io::Result<()> {
    let Some(program_directory) =
        environment::program_directory().filter(|_| environment::is_remote())
    else {
        return Ok(());
    };
    let outputs = hex::decode_paths(&std::env::var(OUTPUT_PATHS).unwrap_or_default());
    let workspace_dir = std::env::var_os(WORKSPACE)
        .filter(|workspace_dir| !workspace_dir.is_empty())
        .map(PathBuf::from);
    let list =
        |name| workspace_dir.as_ref().map_or(Ok(Vec::new()), |it| read_paths(&it.join(name)));
    let private = list(PRIVATE_DIRECTORIES_LIST)?;
    let copies = list(COPIED_FILES_LIST)?;
    let tree = std::env::var_os(tree_copy_variable(FILES_TREE)).filter(|tree| !tree.is_empty());
    let has_shipped_files =
        tree.is_some_and(|tree| copies.iter().any(|path| under_root(tree.as_ref(), path).exists()));
    // If a path is in several lists, the later one decides its owner.
    let owners = [
        (list(WORKER_FILES_LIST)?, PathOwner::Worker),
        (copies, PathOwner::Program),
        (private.clone(), PathOwner::Workspace),
    ];
    let owners =
        owners.into_iter().flat_map(|(all, owner)| all.into_iter().map(move |it| (it, owner)));
    let root = workspace_dir.map(|it| it.join(WORKSPACE_ROOT));
    let relocation_reason = std::env::var(RELOCATION_REASON).ok();
    let layout = Layout { root, program_directory, has_shipped_files, outputs, relocation_reason };
    let outputs = (!layout.outputs.is_empty()).then(|| OutputTracker::new(&layout).map(Mutex::new));
    let outputs = outputs.transpose()?;
    let stray_scanner = Mutex::new(StrayScanner::new(&layout, private));
    let lookups =
        LookupRecorder::new(&layout, owners.collect(), program.interpreter_directories())?;
    let workspace = CURRENT.get_or_init(|| Workspace { layout, outputs, stray_scanner, lookups });
    full_disk::find_directories();
    if !observe::start(observe_call, workspace.layout.root.is_some()) {
        workspace.lookups.note_unobservable(&workspace.layout, "the program is linked statically");
    }
    Ok(())
}

fn read_paths(file: &Path) -> io::Result<Vec<PathBuf>> {
    let list = fs::read(file)?;
    let paths = list.split(|byte| *byte == 0).filter(|path| !path.is_empty());
    Ok(paths.map(|path| OsStr::from_bytes(path).into()).collect())
}

/// This executor's workspace; `None` in an embedded cluster.
pub(crate) fn current() -> Option<&'static Workspace> {
    CURRENT.get()
}

fn observe_call(call: Call<'_>) {
    if let Call::MayLackSpace { device } = call {
        full_disk::check(device);
    } else if let Some(workspace) = current() {
        workspace.lookups.observe(&workspace.layout, call);
    }
}

/// Called by an interpreter when a task has read an environment variable that is not set.
pub fn note_unset_variable(name: &[u8]) {
    observe_call(Call::ReadsUnsetVariable(name));
}

/// Called by an interpreter when the program's own code checks whether this file exists.
pub fn note_file_check(path: &Path) {
    let path = path.as_os_str().as_bytes();
    (!path.contains(&0)).then(|| observe_call(Call::Reads(path)));
}

/// Called by an interpreter when a task searches for a glob pattern. A relative pattern starts in
/// `directory`.
pub fn note_pattern(directory: &Path, pattern: &Path) {
    if let Some(workspace) = current() {
        workspace.lookups.note_pattern(&workspace.layout, directory, pattern);
    }
}

/// Called by an interpreter when the program's own code starts a command.
pub fn note_command() {
    if let Some(workspace) = current() {
        workspace.lookups.note_command(&workspace.layout);
    }
}

/// Writes a module of the program to its path, if that is in a private directory and does not exist
/// yet. The file is not attributed to any task.
///
/// # Errors
/// The file cannot be written.
pub fn add_module(path: &Path, text: &[u8]) -> io::Result<()> {
    unobserved(|| write_module(path, text))
}

fn write_module(path: &Path, text: &[u8]) -> io::Result<()> {
    let Some((workspace, root)) =
        current().and_then(|workspace| Some((workspace, workspace.layout.root.as_ref()?)))
    else {
        return Ok(());
    };
    let missing =
        path.ancestors().take_while(|one| under_root(root, one).symlink_metadata().is_err());
    let missing: Vec<&Path> = missing.collect();
    let is_private = |directory| {
        workspace.layout.is_output(directory) || lock(&workspace.stray_scanner).watches(directory)
    };
    if !missing.last().and_then(|top| top.parent()).is_some_and(is_private) {
        return Ok(());
    }
    missing[1..]
        .iter()
        .rev()
        .try_for_each(|directory| fs::create_dir(under_root(root, directory)))?;
    let mut file = File::create_new(under_root(root, path))?;
    file.write_all(text)?;
    // Cached bytecode and numba's cache are valid only while the source's modification time is
    // unchanged. So derive the time from the text's hash, as a date between 1980 and 2014.
    let [a, b, c, d, ..] = *blake3::hash(text).as_bytes();
    let seconds = 315_705_600 + u64::from(u32::from_le_bytes([a, b, c, d]) >> 2);
    file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds))?;
    file.set_permissions(Permissions::from_mode(0o444))?;
    for new in missing.into_iter().rev() {
        match workspace.outputs.as_ref().filter(|_| workspace.layout.is_output(new)) {
            Some(outputs) => lock(outputs).add_to_baseline(root, new),
            None => lock(&workspace.stray_scanner).add_to_baseline(root, new),
        }
    }
    Ok(())
}

fn lock<T>(of: &Mutex<T>) -> MutexGuard<'_, T> {
    of.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Layout {
    fn is_output(&self, path: &Path) -> bool {
        self.outputs.iter().any(|output| path.starts_with(output))
    }

    /// Shortens `path` for messages, by making it relative to the program's directory if it is
    /// inside.
    fn display_path<'a>(&self, path: &'a Path) -> &'a Path {
        path.strip_prefix(&self.program_directory).ok().filter(|rest| *rest != "").unwrap_or(path)
    }
}

impl Workspace {
    /// Whether [`Self::end_task`] must be called after the running task, even if more tasks follow
    /// at once.
    #[inline]
    pub(crate) fn needs_end_task(&self) -> bool {
        self.outputs.is_some() || self.lookups.has_new_records()
    }

    /// Notes that tasks of `batch` run now.
    pub(crate) fn enter_batch(&self, batch: BatchId) {
        self.lookups.enter_batch(batch);
    }

    /// Records that the running task has submitted a batch. `is_single` marks a single call, which
    /// the task might never wait for.
    pub(crate) fn record_calls(&self, batch: BatchId, is_single: bool) {
        if let Some(outputs) = &self.outputs {
            lock(outputs).record_calls(batch, is_single);
        }
    }

    /// Unpacks the output files that come with the outcomes of a task's calls. Returns the updated
    /// outcomes, if there are any.
    pub(crate) fn receive_outputs(&self, given: &OutcomeReply) -> Option<OutcomeReply> {
        unobserved(|| lock(self.outputs.as_ref()?).receive(given))
    }

    /// Ends a task. Returns its output files if they are to be sent. Adds its file accesses to
    /// `lookups`, and warnings for the program to `lines`.
    pub(crate) fn end_task(
        &self,
        end: TaskEnd<'_>,
        lookups: &mut Vec<Lookup>,
        lines: &mut Vec<Line>,
    ) -> Result<Option<OutputArchive>, Cause> {
        let mut warnings = Vec::new();
        let collected = unobserved(|| {
            let outputs = self.outputs.as_ref();
            let is_new = |path: &Path| {
                self.layout.is_output(path)
                    && outputs.is_some_and(|it| !lock(it).is_in_baseline(path))
            };
            lookups.extend(self.lookups.take(&self.layout, is_new));
            let collected = outputs.map(|it| lock(it).collect(&self.layout, &end, &mut warnings));
            lock(&self.stray_scanner).scan(&self.layout, &end, &mut warnings);
            collected
        });
        observe::observe_new_libraries();
        lines.extend(warnings.into_iter().map(|Warning { subject, text }| {
            // Truncate the text, so that the line's limit does not cut off the field after it.
            Line::new(
                Level::Warn,
                &text[..text.floor_char_boundary(3000)],
                &[(WARNING_TOPIC_FIELD, &subject)],
            )
        }));
        collected.unwrap_or(Ok(None))
    }
}

/// How a task has ended.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TaskEnd<'a> {
    pub(crate) task: StartedTaskRef,
    /// The watch that was started before the task.
    pub(crate) disk: DiskWatch,
    /// Whether the task has returned a value. Only then are its output files sent.
    pub(crate) has_value: bool,
    /// Whether the task is recurring and will run another round.
    pub(crate) recurs: bool,
    /// Whether the task has returned an execution, whose outcome becomes the task's own.
    pub(crate) forwards: bool,
    /// The executions in its result.
    pub(crate) executions: &'a [(TaskId, DependencyKind)],
    /// Whether no task follows at once.
    pub(crate) is_last: bool,
    /// Whether the program is native code, and not an interpreter.
    pub(crate) is_native: bool,
}
