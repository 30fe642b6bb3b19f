//! Manages the files of tasks that run on a different machine from their program. If the worker
//! cannot see the program's directory, the tasks run in a private directory, the *workspace*.
//!
//! * `tasks` follows each task from its start to its outcome, and uses all the rest.
//! * `versions` gets the workspace to show each call its version of the program's files. `folder`
//!   and `socket` are the link to the worker for that.
//! * `observer` records the `accesses` of tasks, which become `lookups`. `strays` finds further
//!   files that were left outside the outputs. `inquiry` asks the program whether a task must fail
//!   for those. `variables` stops one that reads a variable which it lacks.
//! * `outputs` collects what a task has written to the program's output paths. `baseline` finds
//!   those changes, and undoes them. `writing` tells how a file was changed, `appends` cuts off
//!   what was added to one, and `refusals` finds what cannot come back. `sqlite` drops the changes
//!   of a mere query, and `bytecode` follows changed modules.
//! * `driver` lists those changes for a whole program, while it runs.
//! * `repairs` makes calls succeed that fail only in a workspace.
//! * `inheritance` passes files from task to task. `ledger` records who has written each, and
//!   `packing` stores the archives.
//!
//! Paths here are as the program sees them. Each file is stored at that path below the workspace's
//! root. If the worker can use a mount namespace, the file also appears at the path itself.

mod accesses;
mod appends;
mod baseline;
mod bytecode;
pub mod driver;
mod folder;
mod inheritance;
mod inquiry;
mod ledger;
mod lookups;
mod observer;
mod outputs;
mod packing;
mod refusals;
mod repairs;
mod socket;
mod sqlite;
mod strays;
mod tasks;
pub mod variables;
mod versions;
mod writing;

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use allhands_calls::outputs::change::file_clock;
use allhands_calls::questions::{Question, StreamVersion};
use allhands_common::execution::DependencyKind;
use allhands_common::id::{BatchId, TaskId};
use allhands_common::options::BatchOptions;
use allhands_common::options::placement::{
    COPIED_FILES_LIST, MOUNTED_FILES_LIST, PRIVATE_DIRECTORIES_LIST, WORKER_FILES_LIST,
    WORKSPACE_ROOT,
};
use allhands_common::options::process::{self, placement, surroundings};
use allhands_common::path::PathBytes;
use allhands_common::sorted::SortedSet;
use allhands_common::wire::executor::StartedTaskRef;
use allhands_os::observe::repair::{self, Failed};
use allhands_os::observe::{self, Call, unobserved};
use allhands_os::sync::Mutex;
use allhands_os::{file_system, view};
use allhands_store::tree::{stamp, under_root};
use rustix::fs::Mode;
use serde::de::DeserializeOwned;

use crate::environment;
use crate::full_disk::{self, DiskWatch};
use crate::program::Program;
use accesses::Use;
pub(crate) use accesses::attribute_to;
use folder::FolderLink;
pub(crate) use folder::VersionGuard;
pub(crate) use inheritance::OutcomeFiles;
use inquiry::Inquiry;
use observer::{Observer, PathOwner};
use outputs::OutputTracker;
use repairs::Repairs;
use socket::WorkerSocket;
use strays::StrayScanner;
pub(crate) use tasks::Ended;
use tasks::Running;

/// This executor's workspace. It is set only on a real cluster.
static CURRENT: OnceLock<Workspace> = OnceLock::new();

/// Directories in which libraries cache files that they can recreate.
const CACHE_DIRECTORIES: [&str; 8] =
    ["__pycache__", ".cache", ".config", ".keras", ".local", ".matplotlib", ".nv", ".triton"];

#[derive(Debug)]
pub(crate) struct Workspace {
    layout: Layout,
    running: Mutex<Running>,
    /// How many tasks have begun and not ended.
    task_count: AtomicU32,
    /// Whether `running` has anything that the end of a task must deal with.
    has_records: AtomicBool,
    observer: Observer,
    inquiry: Inquiry,
    stray_scanner: Mutex<StrayScanner>,
    repairs: Repairs,
    /// The last batch that has come from an iterator, and what its program has said of that.
    last_stream: Mutex<Option<(BatchId, Option<StreamVersion>)>>,
}

/// How the program's paths map to this worker.
#[derive(Debug)]
struct Layout {
    /// The directory that stands for `/`. `None` if the worker sees the program's directory.
    root: Option<PathBuf>,
    /// The program's working directory.
    program_directory: PathBuf,
    has_shipped_files: bool,
    /// The paths of `files` and `share`, and those of `share` alone.
    inputs: SortedSet<PathBuf>,
    shared: SortedSet<PathBuf>,
    outputs: Vec<PathBuf>,
    /// Whether tasks write their outputs directly to a network file system. The program's machine
    /// must then learn their names, or its cache would hide them for a while.
    writes_to_network: bool,
    socket: Option<Arc<WorkerSocket>>,
    folder: Option<FolderLink>,
    opened_at: SystemTime,
    /// Why the worker cannot show the program's files at their original paths. `None` if it can.
    relocation_reason: Option<String>,
    bytecode_prefix: Option<PathBuf>,
    /// Whether the task is a [whole program](allhands_common::wire::driver).
    is_driver: bool,
    /// Whether its tasks are the shell commands of `allhands parallel`.
    runs_commands: bool,
}

/// Mounts the program's files at their original paths. Only an executor that was forked from a
/// template process calls this; other executors get their mounts before they are executed.
///
/// # Errors
/// The same as those of [`view::enter`].
pub fn enter_view() -> io::Result<()> {
    placement().view.as_deref().map_or(Ok(()), view::enter)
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
    let lists = PathLists::read()?;
    let layout = Layout::new(program_directory, &lists)?;

    // The modes of new files are then those that they would have on the program's machine.
    if let Some(umask) = surroundings().files.umask.filter(|_| layout.root.is_some()) {
        rustix::process::umask(Mode::from_raw_mode(umask & 0o077));
    }

    let outputs = (!layout.outputs.is_empty()).then(|| OutputTracker::new(&layout)).transpose()?;
    let stray_scanner = Mutex::new(StrayScanner::new(&layout, lists.private.clone()));
    let observer = Observer::new(&layout, lists.into_owners(), program.interpreter_directories())?;
    let workspace = CURRENT.get_or_init(|| Workspace {
        layout,
        running: Running::new(outputs).into(),
        task_count: 0.into(),
        has_records: false.into(),
        observer,
        inquiry: Inquiry::default(),
        stray_scanner,
        repairs: Repairs::new(),
        last_stream: Mutex::default(),
    });

    // These hooks use the workspace, so they come after it.
    if workspace.layout.root.is_some() && !workspace.layout.outputs.is_empty() {
        repair::set_repairer(repair_call);
    }
    full_disk::find_directories();

    if environment::may_observe() {
        observe::start(observe_call);
    }
    Ok(())
}

/// The lists in which the worker describes a workspace. They are empty without one.
struct PathLists {
    private: Vec<PathBuf>,
    of_worker: Vec<PathBuf>,
    copied: Vec<PathBuf>,
    mounted: Vec<PathBuf>,
}

impl PathLists {
    fn read() -> io::Result<Self> {
        let list = |name| match &placement().workspace {
            Some(directory) => read_paths(&directory.join(name)),
            None => Ok(Vec::new()),
        };
        let is_mounted = placement().mount_holder.is_some();

        Ok(Self {
            private: list(PRIVATE_DIRECTORIES_LIST)?,
            of_worker: list(WORKER_FILES_LIST)?,
            copied: list(COPIED_FILES_LIST)?,
            mounted: if is_mounted { list(MOUNTED_FILES_LIST)? } else { Vec::new() },
        })
    }

    /// If a path is in several lists, the later one decides its owner.
    fn into_owners<Owners: FromIterator<(PathBuf, PathOwner)>>(self) -> Owners {
        let lists = [
            (self.of_worker, PathOwner::Worker),
            (self.copied, PathOwner::Program),
            (self.mounted, PathOwner::Program),
            (self.private, PathOwner::Workspace),
        ];
        let with_owner =
            |(paths, owner): (Vec<_>, _)| paths.into_iter().map(move |path| (path, owner));
        lists.into_iter().flat_map(with_owner).collect()
    }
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
    match (call, current()) {
        (Call::MayLackSpace { device }, _) => full_disk::check(device),
        (Call::ReadsUnsetVariable(name), _) => variables::note_unset_variable(name),
        (_, Some(workspace)) => workspace.observer.observe(&workspace.layout, call),
        (_, None) => {}
    }
}

/// Counts what a stored result has read as read by the task that has checked it. The worker may
/// lack a file that the program has got since.
pub(crate) fn replay_reads(record: &[u8]) {
    unobserved(|| allhands_calls::reads::replay(record, observe_call));
}

fn repair_call(failed: Failed<'_>) -> Option<io::Result<()>> {
    let workspace = current()?;
    match failed {
        Failed::MissingDirectory(path) => workspace.with_output_path(path, |place, path| {
            workspace.repairs.remake_directory(path.parent()?, place.parent()?)
        })?,
        Failed::CrossDeviceRename { from, to } => {
            workspace.with_output_path(to, |place, path| {
                let from = std::path::absolute(OsStr::from_bytes(from)).ok()?;
                workspace.repairs.move_in(&from, place, path)
            })?
        }
    }
}

/// Called when an initializer has returned. The empty directories that it has made stay for later
/// tasks.
pub fn note_initialized() {
    if let Some(workspace) = current()
        && let Some(outputs) = &mut workspace.running.lock().outputs
    {
        // If the outputs cannot be listed, the end of the task says so.
        _ = unobserved(|| outputs.baseline.keep_new_directories(&workspace.layout));
    }
}

/// Whether this process runs tasks for a cluster, and notices what they do to files.
pub fn is_observed() -> bool {
    current().is_some() && environment::may_observe()
}

/// Records a `call` that a command of the running task may make, since commands are not observed.
pub fn note_call(call: Call<'_>) {
    if environment::may_observe() {
        unobserved(|| observe_call(call));
    }
}

/// Called by an interpreter when the program's own code has not found this file. `is_read` says
/// that it has tried to open it, and not only checked for it.
pub fn note_miss(path: &Path, is_read: bool) {
    allhands_calls::observed_program::note_miss(path);
    let bytes = path.as_os_str().as_bytes();
    // The observer has seen a failed read, unless the file is hidden.
    let is_news = !is_read || path.iter().any(|name| name.as_bytes().starts_with(b"."));
    if let Some(workspace) = current().filter(|_| is_news && !bytes.contains(&0)) {
        unobserved(|| workspace.observer.note(&workspace.layout, Use::Sought, bytes, &[]));
    }
}

/// Called by an interpreter when the program's own code has found this file empty, or goes back in
/// it after opening it to append. What it appends may then depend on the rows of others.
pub fn note_inspection(path: &Path) {
    allhands_calls::observed_program::note_inspection(path);
    if let Some(workspace) = current() {
        let path = path.as_os_str().as_bytes();
        unobserved(|| workspace.observer.note(&workspace.layout, Use::Inspected, path, &[]));
    }
}

/// Whether the running task may have changed a file that it sends back.
pub fn may_have_written() -> bool {
    current().is_some_and(|workspace| workspace.layout.may_have_changes())
}

/// What the running task has written so far.
#[derive(Debug, Default)]
pub struct WrittenFiles {
    /// The files that will be sent to its program.
    pub sent: Vec<PathBuf>,
    /// Pipes, sockets, and links that lead out of the folder. They cannot be sent.
    pub special: Vec<PathBuf>,
}

/// Lists the [`WrittenFiles`].
///
/// # Errors
/// The outputs cannot be listed.
pub fn written_files() -> io::Result<WrittenFiles> {
    let Some((workspace, root)) = current().and_then(|it| Some((it, it.layout.root.as_ref()?)))
    else {
        return Ok(WrittenFiles::default());
    };
    unobserved(|| {
        let (changed, special) = workspace.changed_so_far()?;
        let sent = changed.into_keys().filter(|path| under_root(root, path).is_file()).collect();
        Ok(WrittenFiles { sent, special })
    })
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
    // A look would have the program list its folder, which has the module anyway.
    if placement().has_default_folder && workspace.layout.is_input(path) {
        return Ok(());
    }

    let missing =
        path.ancestors().take_while(|one| under_root(root, one).symlink_metadata().is_err());
    let missing: Vec<&Path> = missing.collect();
    let is_private = |directory| {
        workspace.layout.is_output(directory)
            || workspace.layout.is_input(directory)
            || workspace.stray_scanner.lock().watches(directory)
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
    drop(file);
    if let Some(mount) = workspace.layout.mount() {
        workspace.stray_scanner.lock().watch(&missing[1..]);
        return mount.take_changes(|path| missing.contains(&path)).map(drop);
    }
    let outputs = &mut workspace.running.lock().outputs;
    for new in missing.into_iter().rev() {
        match outputs.as_mut().filter(|_| workspace.layout.is_output(new)) {
            Some(outputs) => outputs.baseline.add(root, new),
            None => workspace.stray_scanner.lock().add_to_baseline(root, new),
        }
    }
    Ok(())
}

impl Layout {
    fn new(program_directory: PathBuf, lists: &PathLists) -> io::Result<Self> {
        let root = placement().workspace.as_ref().map(|directory| directory.join(WORKSPACE_ROOT));
        let files = &surroundings().files;
        // A worker that could only copy the default folder goes without it.
        let has_default =
            files.default_folder.is_some() && (placement().has_default_folder || root.is_none());
        let (shared, outputs) = match has_default {
            true => (surroundings().writable_paths(), surroundings().writable_paths()),
            false => (&files.shared[..], &files.outputs[..]),
        };
        let (shared, outputs) =
            (SortedSet::from_iter(PathBytes::to_paths(shared)), PathBytes::to_paths(outputs));
        let socket = WorkerSocket::connect()?.map(Arc::new);

        // The worker also lists its copies of the program's environment, which are no inputs.
        let tree = placement().trees.files.copy.as_deref();
        let is_named = |path: &&PathBuf| tree.is_some_and(|tree| under_root(tree, path).exists());
        let copied = lists.copied.iter().filter(is_named);
        let inputs: SortedSet<_> = copied.chain(&lists.mounted).chain(&shared).cloned().collect();

        Ok(Self {
            writes_to_network: root.is_none() && is_on_network(&outputs),
            root,
            program_directory,
            has_shipped_files: !inputs.is_empty(),
            inputs,
            shared,
            outputs,
            folder: FolderLink::open(socket.as_ref())?,
            socket,
            opened_at: file_clock(),
            relocation_reason: placement().relocation_reason.clone(),
            bytecode_prefix: bytecode::prefix(),
            is_driver: process::startup().options.is_driver,
            runs_commands: surroundings().runs_commands,
        })
    }

    fn is_output(&self, path: &Path) -> bool {
        self.outputs.iter().any(|output| path.starts_with(output))
    }

    /// Whether `path` is in `files` or `share`.
    fn is_input(&self, path: &Path) -> bool {
        path.ancestors().any(|it| self.inputs.contains(it))
    }

    fn is_shared(&self, path: &Path) -> bool {
        path.ancestors().any(|it| self.shared.contains(it))
    }

    /// Whether tasks can write files that other tasks read.
    fn has_writable_inputs(&self) -> bool {
        !self.shared.is_empty()
            || self.outputs.iter().any(|output| {
                let below = self.inputs.range(output..).next();
                self.is_input(output) || below.is_some_and(|input| input.starts_with(output))
            })
    }

    /// Whether it takes a look to tell that the outputs are unchanged.
    #[inline]
    fn may_have_changes(&self) -> bool {
        match self.mount() {
            Some(mount) => mount.has_news(),
            None => self.root.is_some() && !self.outputs.is_empty(),
        }
    }

    /// Returns `None` if no program can be asked.
    fn ask<Answer: DeserializeOwned>(&self, question: &Question) -> Option<Answer> {
        self.socket.as_ref()?.ask(question)
    }

    /// The version of a mounted folder that has what other workers have written in place.
    fn newest_version(&self) -> Option<u32> {
        self.mount()?;
        let (folder, _) = folder::version_of(surroundings())?;
        self.ask(&Question::NewestVersion(folder))?
    }

    /// The link to the worker, if the workspace is mounted.
    fn mount(&self) -> Option<&FolderLink> {
        self.folder.as_ref().filter(|link| link.is_mounted)
    }

    /// Shortens `path` for messages, by making it relative to the program's directory if it is
    /// inside.
    fn display_path<'a>(&self, path: &'a Path) -> &'a Path {
        path.strip_prefix(&self.program_directory).ok().filter(|rest| *rest != "").unwrap_or(path)
    }
}

/// Whether this worker or the program has one of the `outputs` on a network file system.
fn is_on_network(outputs: &[PathBuf]) -> bool {
    let is_program_on_network =
        surroundings().directory_stamp.as_deref().is_some_and(stamp::is_on_network);
    let mut directories = outputs.iter().flat_map(|it| it.ancestors());
    directories.any(|it| is_program_on_network || file_system::is_shared(it))
}

impl Workspace {
    /// If a task's `path` is in the outputs, calls `act` with that path made absolute, and with the
    /// program's name for it. This does not allocate.
    fn with_output_path<R>(&self, path: &[u8], act: impl FnOnce(&Path, &Path) -> R) -> Option<R> {
        observe::with_absolute_path(path, |whole| {
            let place = Path::new(OsStr::from_bytes(whole.to_bytes()));
            Some(act(place, self.observer.output_path(&self.layout, place)?))
        })?
    }

    /// Whether a task would find an outdated file in this process.
    pub(crate) fn is_spoiled(&self) -> bool {
        self.running.lock().outputs.as_ref().is_some_and(|outputs| outputs.is_spoiled)
    }

    /// Has the worker kill this process, and give its tasks to a new one.
    pub(crate) fn ask_for_new_process(&self) {
        // The request ends only with the process.
        _ = self.layout.socket.as_deref().map(WorkerSocket::ask_for_new_process);
    }

    /// The outputs whose files are sent with outcomes, as tasks reach them.
    pub(crate) fn sent_paths(&self) -> Vec<PathBuf> {
        let Layout { root: Some(root), outputs, relocation_reason, .. } = &self.layout else {
            return Vec::new();
        };
        match relocation_reason {
            Some(_) => outputs.iter().map(|output| under_root(root, output)).collect(),
            None => outputs.clone(),
        }
    }

    /// A directory of the mount that has the program's files, if they are mounted.
    pub(crate) fn mount_point(&self) -> Option<&Path> {
        self.layout.mount().and(self.layout.root.as_deref())
    }

    pub(crate) fn has_writable_inputs(&self) -> bool {
        self.layout.has_writable_inputs()
    }
}

/// A task that has begun.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Task<'a> {
    pub(crate) id: StartedTaskRef,
    pub(crate) batch: BatchId,
    /// The id that it had when it first ran.
    pub(crate) first_run: TaskId,
    pub(crate) options: &'a BatchOptions,
}

/// How a task has ended.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TaskEnd<'a> {
    pub(crate) task: Task<'a>,
    /// The watch that was started before the task.
    pub(crate) disk: DiskWatch,
    pub(crate) has_value: bool,
    /// Whether the task is recurring and will run another round.
    pub(crate) recurs: bool,
    /// Whether the task has only found that its stored result holds.
    pub(crate) is_stored_result: bool,
    /// Whether the task has returned an execution, whose outcome becomes the task's own.
    pub(crate) forwards: bool,
    /// Whether other tasks can read its outcome.
    pub(crate) is_execution: bool,
    /// The executions in its result.
    pub(crate) executions: &'a [(TaskId, DependencyKind)],
    /// Whether no task follows at once.
    pub(crate) is_last: bool,
}
