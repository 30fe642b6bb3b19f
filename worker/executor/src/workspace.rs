//! Manages the files of tasks that run on a different machine from their program. If the worker
//! cannot see the program's directory, the tasks run in a private directory, the *workspace*.
//!
//! * `folder` gets the workspace to show each call its version of the program's files.
//! * `outputs` collects what a task has written to the program's declared output paths, and
//!   attaches it to the task's outcome. `baseline` finds those changes, and undoes them. `sqlite`
//!   drops those of a mere query, `bytecode` follows changed modules, and `updates` notes locks and
//!   appends.
//! * `driver` lists those changes for a whole program, while it runs.
//! * `repairs` makes calls succeed that fail only in a workspace.
//! * `inheritance` passes files from task to task. `ledger` records who has written each, and
//!   `packing` stores the archives.
//! * `strays` finds files that tasks have left elsewhere, and `lookups` finds files that they have
//!   searched for without success. Both become warnings in the program. `budget` limits how many
//!   lookups are sent, and `lists` joins them.
//!
//! Paths here are as the program sees them. Each file is stored at that path below the workspace's
//! root. If the worker can use a mount namespace, the file also appears at the path itself.

mod baseline;
mod budget;
mod bytecode;
pub mod driver;
mod folder;
mod inheritance;
mod ledger;
mod lists;
mod lookups;
mod outputs;
mod packing;
mod repairs;
mod sqlite;
mod strays;
mod updates;

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, SystemTime};

use allhands_calls::lookups::Lookup;
use allhands_calls::outputs::sources::FileSources;
use allhands_common::execution::DependencyKind;
use allhands_common::execution::OutcomeReply;
use allhands_common::failure::Cause;
use allhands_common::id::{BatchId, TaskId};
use allhands_common::options::Surroundings;
use allhands_common::options::placement::{
    COPIED_FILES_LIST, MOUNTED_FILES_LIST, PRIVATE_DIRECTORIES_LIST, WORKER_FILES_LIST,
    WORKSPACE_ROOT,
};
use allhands_common::options::process::{self, placement, surroundings};
use allhands_common::path::PathBytes;
use allhands_common::segment::Segment;
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_common::wire::executor::StartedTaskRef;
use allhands_common::wire::note::Line;
use allhands_os::observe::repair::{self, Failed};
use allhands_os::observe::{self, Call, PATH_BYTES_MAX, unobserved};
use allhands_os::sync::Mutex;
use allhands_os::view;
use allhands_store::tree::under_root;
use rustix::fs::Mode;

use crate::call_batch::CallBatch;
use crate::environment;
use crate::full_disk::{self, DiskWatch};
use crate::program::Program;
pub(crate) use folder::VersionGuard;
use folder::{FolderEntry, FolderLink};
use inheritance::Inheritance;
pub(crate) use inheritance::OutcomeFiles;
pub(crate) use lists::LookupLists;
use lookups::{COMMAND_STARTED, LookupRecorder, PathOwner};
use outputs::OutputTracker;
use repairs::Repairs;
use strays::StrayScanner;
use updates::{Update, Updates};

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
    updates: Updates,
    repairs: Repairs,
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
    folder: Option<FolderLink>,
    /// Why the worker cannot show the program's files at their original paths. `None` if it can.
    relocation_reason: Option<String>,
    bytecode_prefix: Option<PathBuf>,
    /// Whether the task is a [whole program](allhands_common::wire::driver).
    is_driver: bool,
    /// Whether its tasks are the shell commands of `allhands parallel`.
    runs_commands: bool,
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

    let outputs = (!layout.outputs.is_empty()).then(|| OutputTracker::new(&layout).map(Mutex::new));
    let outputs = outputs.transpose()?;
    let stray_scanner = Mutex::new(StrayScanner::new(&layout, lists.private.clone()));
    let lookups =
        LookupRecorder::new(&layout, lists.into_owners(), program.interpreter_directories())?;
    let workspace = CURRENT.get_or_init(|| Workspace {
        layout,
        outputs,
        stray_scanner,
        lookups,
        updates: Updates::new(),
        repairs: Repairs::new(),
    });

    // These hooks use the workspace, so they come after it.
    if workspace.layout.root.is_some() && workspace.has_outputs() {
        repair::set_repairer(repair_call);
    }
    full_disk::find_directories();

    let with_files = workspace.layout.root.is_some() || workspace.lookups.reports_writes;
    if environment::may_observe() && !observe::start(observe_call, with_files) {
        workspace.lookups.note_unobservable(&workspace.layout, "the program is linked statically");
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
    if let Call::MayLackSpace { device } = call {
        return full_disk::check(device);
    }
    let Some(workspace) = current() else { return };
    let (path, update) = match call {
        Call::Appends(path) => (path, Update::Append),
        Call::Locks { path, has_contents: false } => (path, Update::LockOfEmptyFile),
        Call::Locks { path, has_contents: true } => (path, Update::LockOfContents),
        _ => return workspace.lookups.observe(&workspace.layout, call),
    };
    workspace.with_output_path(path, |_, path| workspace.updates.add(path, update));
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
    if let Some((workspace, outputs)) = current().and_then(|it| Some((it, it.outputs.as_ref()?))) {
        // If the outputs cannot be listed, the end of the task says so.
        _ = unobserved(|| outputs.lock().baseline.keep_new_directories(&workspace.layout));
    }
}

/// Called by an interpreter when a task has read an environment variable that is not set.
pub fn note_unset_variable(name: &[u8]) {
    observe_call(Call::ReadsUnsetVariable(name));
}

/// Called by an interpreter when the program's own code checks whether this file exists.
pub fn note_file_check(path: &Path) {
    let path = path.as_os_str().as_bytes();
    if !path.contains(&0) {
        observe_call(Call::Reads(path));
    }
}

/// Called by an interpreter when the program's own code starts a command.
pub fn note_command() {
    if let Some(workspace) = current() {
        workspace.lookups.note_command(&workspace.layout);
    }
}

/// Like [`note_command`], if the user has named no files, and only tools were sent as such.
pub fn note_command_without_inputs() {
    if let Some(workspace) = current().filter(|workspace| workspace.layout.root.is_some()) {
        workspace.lookups.note_blindness(COMMAND_STARTED);
    }
}

/// What the running task has written so far.
#[derive(Debug, Default)]
pub struct WrittenFiles {
    /// The files that will be sent to its program.
    pub sent: Vec<PathBuf>,
    /// Links, pipes and sockets, which cannot be sent.
    pub special: Vec<PathBuf>,
}

/// Lists the [`WrittenFiles`].
///
/// # Errors
/// The outputs cannot be listed.
pub fn written_files() -> io::Result<WrittenFiles> {
    let Some(Workspace { layout, outputs: Some(outputs), updates, .. }) = current() else {
        return Ok(WrittenFiles::default());
    };
    let Some(root) = &layout.root else { return Ok(WrittenFiles::default()) };
    unobserved(|| {
        let (changed, special) = outputs.lock().changed_so_far(layout, updates)?;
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
    for new in missing.into_iter().rev() {
        match workspace.outputs.as_ref().filter(|_| workspace.layout.is_output(new)) {
            Some(outputs) => outputs.lock().baseline.add(root, new),
            None => workspace.stray_scanner.lock().add_to_baseline(root, new),
        }
    }
    Ok(())
}

impl Layout {
    fn new(program_directory: PathBuf, lists: &PathLists) -> io::Result<Self> {
        let files = &surroundings().files;
        let shared = SortedSet::from_iter(PathBytes::to_paths(&files.shared));

        // The worker also lists its copies of the program's environment, which are no inputs.
        let tree = placement().trees.files.copy.as_deref();
        let is_named = |path: &&PathBuf| tree.is_some_and(|tree| under_root(tree, path).exists());
        let copied = lists.copied.iter().filter(is_named);
        let inputs: SortedSet<_> = copied.chain(&lists.mounted).chain(&shared).cloned().collect();

        Ok(Self {
            root: placement().workspace.as_ref().map(|directory| directory.join(WORKSPACE_ROOT)),
            program_directory,
            has_shipped_files: !inputs.is_empty(),
            inputs,
            shared,
            outputs: PathBytes::to_paths(&files.outputs),
            folder: FolderLink::connect()?,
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

impl Workspace {
    /// If a task's `path` is in the outputs, calls `act` with that path made absolute, and with the
    /// program's name for it. This does not allocate.
    fn with_output_path<R>(&self, path: &[u8], act: impl FnOnce(&Path, &Path) -> R) -> Option<R> {
        let mut buffer = [0; PATH_BYTES_MAX];
        let place = OsStr::from_bytes(observe::absolute_path(path, &mut buffer)?.to_bytes());
        Some(act(place.as_ref(), self.lookups.output_path(&self.layout, place.as_ref())?))
    }

    /// Whether [`Self::end_task`] must be called after the running task, even if more tasks follow
    /// at once.
    #[inline]
    pub(crate) fn needs_end_task(&self) -> bool {
        self.outputs.is_some() || self.lookups.has_new_records()
    }

    /// Whether [`Self::show_folder`] must be called before the first task of each load.
    pub(crate) const fn has_versions(&self) -> bool {
        self.layout.folder.is_some()
    }

    /// Shows the program's folder as it was when the call with these `surroundings` was made.
    pub(crate) fn show_folder(&self, surroundings: &Surroundings) -> Result<VersionGuard, Cause> {
        let layout = &self.layout;
        let version = folder::version_of(surroundings);
        let Some((link, version)) = layout.folder.as_ref().zip(version) else {
            return Ok(VersionGuard::default());
        };
        let apply = |path: &Path, entry: &FolderEntry| {
            if let Some(outputs) = self.outputs.as_ref().filter(|_| layout.is_output(path)) {
                bytecode::forget(layout, path);
                self.repairs.on_shown(path, &entry.item);
                let mut outputs = outputs.lock();
                outputs.is_spoiled |= outputs.is_connected_to(path);
            }
            let Some(root) = layout.root.as_ref().filter(|_| !link.is_mounted) else {
                return Ok(());
            };
            match self.outputs.as_ref().filter(|_| layout.is_output(path)) {
                Some(outputs) => outputs.lock().baseline.update(layout, root, path, entry),
                // The directories above the outputs stay as they are.
                None if !layout.is_input(path) => Ok(()),
                None => {
                    let mut scanner = self.stray_scanner.lock();
                    folder::put(
                        root,
                        path,
                        &entry.item,
                        false,
                        layout.relocation_reason.is_some(),
                    )?;
                    scanner.add_to_baseline(root, path);
                    Ok(())
                }
            }
        };
        let shown = unobserved(|| link.show(version, self.outputs.is_some(), apply));
        let shown = shown.and_then(|guard| match self.is_spoiled() {
            true => link.ask_for_new_process().map(|()| guard),
            false => Ok(guard),
        });
        shown.map_err(|error| Cause::Unlent {
            message: format!("cannot bring the program's files to the worker: {error}"),
        })
    }

    /// Whether a task would find an outdated database in this process.
    pub(crate) fn is_spoiled(&self) -> bool {
        self.outputs.as_ref().is_some_and(|outputs| outputs.lock().is_spoiled)
    }

    /// Notes that tasks of `batch` run now.
    pub(crate) fn enter_batch(&self, batch: BatchId) {
        self.lookups.enter_batch(batch);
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

    pub(crate) const fn has_outputs(&self) -> bool {
        self.outputs.is_some()
    }

    pub(crate) fn has_writable_inputs(&self) -> bool {
        self.layout.has_writable_inputs()
    }

    /// Starts to track the files of a task. `task` is the id of its first run.
    pub(crate) fn begin_task(
        &self,
        task: TaskId,
        sources: FileSources,
        surroundings: &Surroundings,
    ) {
        if let Some(outputs) = &self.outputs {
            let changed_at = surroundings.files.changed_at_ns.map(Duration::from_nanos);
            let time = changed_at.map(|since| SystemTime::UNIX_EPOCH + since);
            self.updates.clear();
            outputs.lock().inheritance = Some(Inheritance::new(&self.layout, task, sources, time));
        }
    }

    /// Whether a task with outputs has begun and not ended.
    pub(crate) fn has_task_with_outputs(&self) -> bool {
        self.with_inheritance(|_| ()).is_some()
    }

    fn with_inheritance<R>(&self, act: impl FnOnce(&mut Inheritance) -> R) -> Option<R> {
        let outputs = self.outputs.as_ref()?;
        unobserved(|| outputs.lock().inheritance.as_mut().map(act))
    }

    /// Unpacks the files of the running task's caller, and those in its dependencies' `outcomes`.
    pub(crate) fn inherit(&self, outcomes: &SortedMap<TaskId, Segment>) -> Result<(), Cause> {
        self.with_inheritance(|it| it.inherit(&self.layout, outcomes)).unwrap_or(Ok(()))
    }

    /// Lets `calls` see the running task's files. Returns an id for those that it has written.
    pub(crate) fn hand_over(
        &self,
        task: StartedTaskRef,
        calls: &mut CallBatch,
        is_native: bool,
    ) -> io::Result<Option<TaskId>> {
        let outputs = self.outputs.as_ref().filter(|_| calls.spec.cache_step().is_none());
        let Some(outputs) = outputs else { return Ok(None) };
        unobserved(|| outputs.lock().hand_over(&self.layout, &self.updates, task, calls, is_native))
    }

    /// Records that the running task has submitted a batch.
    pub(crate) fn record_calls(&self, batch: BatchId, calls: &CallBatch, is_native: bool) {
        self.with_inheritance(|it| it.record_calls(batch, calls, is_native));
    }

    /// Unpacks the output files that come with the outcomes that a task has asked for. Returns the
    /// updated outcomes, if there are any.
    pub(crate) fn receive_outputs(&self, given: &OutcomeReply) -> Option<OutcomeReply> {
        self.with_inheritance(|it| it.receive(&self.layout, given))?
    }

    /// Ends a task. Returns its output files if they are to be sent. Adds its file accesses to
    /// `lookups`, and warnings for the program to `lines`.
    pub(crate) fn end_task(
        &self,
        end: TaskEnd<'_>,
        lookups: &mut Vec<Lookup>,
        lines: &mut Vec<Line>,
    ) -> Result<Option<OutcomeFiles>, Cause> {
        let mut warnings = Vec::new();
        let collected = unobserved(|| {
            let outputs = self.outputs.as_ref();
            let is_new = |path: &Path| {
                self.layout.is_output(path)
                    && outputs.is_some_and(|it| !it.lock().baseline.contains(&self.layout, path))
            };
            lookups.extend(self.lookups.take(&self.layout, is_new));
            warnings.extend(self.repairs.end_task(&self.layout, end.has_value));
            let observed = (&self.updates, &self.repairs);
            let collected =
                outputs.map(|it| it.lock().collect(&self.layout, observed, &end, &mut warnings));
            self.stray_scanner.lock().scan(&self.layout, &end, lookups, &mut warnings);
            collected
        });
        observe::observe_new_libraries();
        lines.extend(warnings.iter().map(|it| Line::warning(&it.subject, &it.text)));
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
    /// Whether other tasks can read its outcome.
    pub(crate) is_execution: bool,
    /// The executions in its result.
    pub(crate) executions: &'a [(TaskId, DependencyKind)],
    /// Whether no task follows at once.
    pub(crate) is_last: bool,
}
