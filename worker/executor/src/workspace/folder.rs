//! The executor's link to the program's folder on its worker: gets the workspace to show a version,
//! and learns what tasks have done in a mounted one.

use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use allhands_common::failure::Cause;
use allhands_common::options::Surroundings;
use allhands_common::options::placement::USED_FLAG;
use allhands_common::options::process::{placement, surroundings};
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_common::wire::folder::{
    Attributes, ChangedItem, FullReply, Item, Request, Usage, Usages,
};
use allhands_os::cell::monotonic_us;
use allhands_os::flag::SharedFlag;
use allhands_os::sync::Mutex;
use allhands_store::folder::{FolderId, split_tree_id};
use allhands_store::scratch;
use allhands_store::tree::{stamp, under_root};
use rustix::mount::{UnmountFlags, unmount};
use rustix::process::geteuid;

use super::socket::WorkerSocket;

/// The kernel tells the worker of a closed file with a delay, which is far shorter than this.
const CLOSE_DELAY: Duration = Duration::from_millis(5);

/// Held by each load that has begun, so that no file vanishes under its tasks.
pub(crate) type VersionGuard = Arc<()>;

#[derive(Debug)]
pub(super) struct FolderLink {
    socket: Arc<WorkerSocket>,
    pub(super) is_mounted: bool,
    shown: Mutex<Shown>,
    /// Raised while the worker of a mounted workspace has something to report.
    used_flag: Option<SharedFlag>,
    reports: Mutex<Reports>,
    has_reports: AtomicBool,
    /// When a task has last begun while no other was running.
    busy_since_us: AtomicU64,
}

/// What the worker has reported, and nobody has taken.
#[derive(Debug, Default)]
struct Reports {
    changes: SortedMap<PathBuf, FolderEntry>,
    open: SortedSet<PathBuf>,
    withheld_files: Vec<PathBuf>,
    /// These are never taken. A look at such a directory means nothing, unlike a miss in it.
    withheld_directories: SortedSet<PathBuf>,
}

/// What the folder has at a path.
#[derive(Debug, Clone)]
pub(super) struct FolderEntry {
    pub(super) item: Item,
    pub(super) attributes: Option<Attributes>,
    /// For a changed path: the change time of the program's file, or 0 if it has none.
    pub(super) seen_at: Option<SystemTime>,
    pub(super) usage: Usage,
}

impl FolderEntry {
    pub(super) fn new(item: Item, attributes: Option<Attributes>) -> Self {
        Self { item, attributes, seen_at: None, usage: Usage::default() }
    }
}

#[derive(Debug)]
struct Shown {
    version: u32,
    guard: VersionGuard,
    /// What a copied workspace still lacks of that version, after its disk was full.
    unapplied: SortedMap<PathBuf, FolderEntry>,
}

/// The folder that a call sees, and its version.
pub(super) fn version_of(surroundings: &Surroundings) -> Option<(FolderId, u32)> {
    match surroundings.files.default_folder.filter(|_| placement().has_default_folder) {
        Some(default) => Some((default.epoch.folder, default.version)),
        None => Some(split_tree_id(stamp::tree_id(surroundings.trees.files.stamp.as_ref()?)?)),
    }
}

impl FolderLink {
    /// Returns `None` if the worker starts a new process for each version.
    pub(super) fn open(socket: Option<&Arc<WorkerSocket>>) -> io::Result<Option<Self>> {
        let socket = socket.filter(|_| placement().has_versions);
        let Some((socket, (_, version))) = socket.zip(version_of(surroundings())) else {
            return Ok(None);
        };

        let is_mounted = placement().mount_holder.is_some();
        let flag =
            placement().workspace.as_ref().filter(|_| is_mounted).map(|it| it.join(USED_FLAG));
        let link = Self {
            socket: Arc::clone(socket),
            is_mounted,
            shown: Shown { version, guard: Arc::default(), unapplied: SortedMap::new() }.into(),
            used_flag: flag.as_deref().map(SharedFlag::open).transpose()?,
            reports: Mutex::default(),
            has_reports: false.into(),
            busy_since_us: 0.into(),
        };
        link.ask(&Request::WantAttributes)?;
        Ok(Some(link))
    }

    /// Notes that all earlier tasks have ended. The mount knows only when a file was read, and not
    /// by which task.
    #[inline]
    pub(super) fn note_busy(&self) {
        self.busy_since_us.store(monotonic_us(), Ordering::Relaxed);
    }

    pub(super) fn busy_since_us(&self) -> u64 {
        self.busy_since_us.load(Ordering::Relaxed)
    }

    /// Whether a task may have changed a mounted workspace, or has been denied a file.
    #[inline]
    pub(super) fn has_news(&self) -> bool {
        self.used_flag.is_some_and(SharedFlag::is_raised)
            || self.has_reports.load(Ordering::Relaxed)
    }

    /// Calls `take` with all that the worker has to report.
    fn with_reports<R>(&self, take: impl FnOnce(&mut Reports) -> R) -> io::Result<R> {
        let mut reports = self.reports.lock();
        if self.used_flag.is_some_and(SharedFlag::is_raised) {
            // The flag falls before the reply is here, and another lane must not miss both.
            self.has_reports.store(true, Ordering::SeqCst);
            reports.add(self.socket.request(&Request::TakeUsages)?);
        }

        let taken = take(&mut reports);
        self.has_reports.store(
            !reports.changes.is_empty() || !reports.withheld_files.is_empty(),
            Ordering::SeqCst,
        );
        Ok(taken)
    }

    /// The files that tasks have looked for since the last call, and that the program has left out.
    pub(super) fn take_withheld(&self) -> Vec<PathBuf> {
        let take = || self.with_reports(|reports| std::mem::take(&mut reports.withheld_files)).ok();
        self.has_news().then(take).flatten().unwrap_or_default()
    }

    pub(super) fn is_in_withheld_directory(&self, path: &Path) -> bool {
        let reports = self.reports.lock();
        path.ancestors().skip(1).any(|above| reports.withheld_directories.contains(above))
    }

    /// The files that some process may have had open for writing when the worker last reported.
    pub(super) fn open_files(&self) -> SortedSet<PathBuf> {
        self.reports.lock().open.clone()
    }

    /// Those of the wanted files that are still open after a moment.
    #[expect(clippy::disallowed_methods, reason = "nobody tells when the kernel has caught up")]
    pub(super) fn files_that_stay_open(
        &self,
        is_wanted: impl Fn(&Path) -> bool,
    ) -> SortedSet<PathBuf> {
        let mut open = self.open_files();
        open.retain(|path| is_wanted(path));
        if !open.is_empty() {
            std::thread::sleep(CLOSE_DELAY);
            _ = self.with_reports(|reports| open.retain(|path| reports.open.contains(path)));
        }
        open
    }

    /// The worker's copy of a file of a mounted folder, which stays until the next revert.
    pub(super) fn master_copy(&self, path: &Path) -> Option<PathBuf> {
        let request = Request::MasterCopy { path: path.as_os_str().as_bytes().into() };
        let (_, entry) = self.ask(&request).ok()?.pop()?;
        if let Item::File { master_copy } = entry.item { Some(to_path(&master_copy)) } else { None }
    }

    pub(super) fn guard_if_shown(&self, version: u32) -> Option<VersionGuard> {
        let shown = self.shown.lock();
        (shown.version == version && shown.unapplied.is_empty()).then(|| Arc::clone(&shown.guard))
    }

    /// Shows `version`, and calls `apply` for each path that differs. While
    /// other tasks use a newer version, that one stays, unless the task `is_alone`. A mount leaves
    /// the `kept` paths as they are.
    pub(super) fn show(
        &self,
        version: u32,
        is_alone: bool,
        kept: SortedSet<PathBuf>,
        mut apply: impl FnMut(&Path, &FolderEntry) -> io::Result<()>,
    ) -> io::Result<VersionGuard> {
        let mut shown = self.shown.lock();
        let may_go_back = is_alone || Arc::strong_count(&shown.guard) == 1;
        if version > shown.version || version < shown.version && may_go_back {
            let untaken =
                self.with_reports(|reports| Vec::from_iter(reports.changes.keys().cloned()))?;
            let kept = kept
                .iter()
                .chain(&untaken)
                .map(|path| path.as_os_str().as_bytes().into())
                .collect();
            let updates = self.ask(&Request::ShowExcept { version, kept })?;
            shown.version = version;
            shown.unapplied.extend(updates);
        }
        // A directory is emptied before a link takes its place and leads somewhere else.
        for (path, gone) in shown.unapplied.iter().rev().filter(|(_, it)| it.item == Item::Nothing)
        {
            apply(path, gone)?;
        }
        shown.unapplied.retain(|_, entry| entry.item != Item::Nothing);

        while let Some((path, entry)) = shown.unapplied.first_key_value() {
            apply(path, entry)?;
            shown.unapplied.pop_first();
        }
        Ok(Arc::clone(&shown.guard))
    }

    /// Takes the wanted paths among those that were changed in a mounted workspace. Each comes with
    /// what the folder has there.
    pub(super) fn take_changes(
        &self,
        is_wanted: impl Fn(&Path) -> bool,
    ) -> io::Result<SortedMap<PathBuf, FolderEntry>> {
        self.with_reports(|reports| {
            reports.changes.extract_if(.., |path, _| is_wanted(path)).collect()
        })
    }

    /// Undoes the changes to these paths of a mounted workspace.
    pub(super) fn revert(
        &self,
        paths: Vec<&PathBuf>,
        kept_directories: Vec<&PathBuf>,
    ) -> io::Result<()> {
        let [paths, kept_directories] = [paths, kept_directories]
            .map(|all| all.iter().map(|path| path.as_os_str().as_bytes().into()).collect());
        self.ask(&Request::Revert { paths, kept_directories }).map(drop)
    }

    fn ask(&self, request: &Request) -> io::Result<Vec<(PathBuf, FolderEntry)>> {
        let (items, attributes): FullReply = self.socket.request(request)?;
        let mut attributes = attributes.into_iter();
        let entry = |(path, item): (Vec<u8>, _)| {
            (to_path(&path), FolderEntry::new(item, attributes.next().flatten()))
        };
        match items {
            Ok(items) => Ok(items.into_iter().map(entry).collect()),
            Err(Cause::Unlent { message }) => Err(io::Error::other(message)),
            Err(cause) => Err(io::Error::other(cause.to_string())),
        }
    }
}

impl Reports {
    fn add(&mut self, Usages { changes, open, withheld }: Usages) {
        for ChangedItem { path, item, attributes, changed_at_ns, usage } in changes {
            // A program up to 0.1.5 sends no change times, and takes 0 for a time.
            let of_none = (item == Item::Nothing && surroundings().files.are_judged).then_some(0);
            let seen_at = changed_at_ns
                .or(of_none)
                .map(|it| SystemTime::UNIX_EPOCH + Duration::from_nanos(it));
            let entry = FolderEntry { seen_at, ..FolderEntry::new(item, attributes) };
            self.changes.entry(to_path(&path)).or_insert(entry).usage.add(usage);
        }

        self.open = open.iter().map(|path| to_path(path)).collect();
        for (path, is_directory) in withheld {
            match is_directory {
                true => _ = self.withheld_directories.insert(to_path(&path)),
                false => self.withheld_files.push(to_path(&path)),
            }
        }
    }
}

pub(super) fn to_path(bytes: &[u8]) -> PathBuf {
    OsString::from_vec(bytes.into()).into()
}

/// Puts `item` at `path` in the copied workspace `root`.
pub(super) fn put(
    root: &Path,
    path: &Path,
    item: &Item,
    is_output: bool,
    relocates: bool,
) -> io::Result<()> {
    let place = under_root(root, path);
    if *item == Item::Directory && place.symlink_metadata().is_ok_and(|stat| stat.is_dir()) {
        return Ok(());
    }
    remove(&place).or_else(|error| match error.kind() {
        io::ErrorKind::ResourceBusy => unmount_and_remove(root, path),
        _ => Err(error),
    })?;
    match item {
        Item::Nothing => Ok(()),
        Item::Directory => fs::create_dir_all(place),
        Item::Link { target } if relocates && target.starts_with(b"/") => {
            symlink(under_root(root, to_path(target)), place)
        }
        Item::Link { target } => symlink(to_path(target), place),
        Item::File { master_copy } if is_output => copy(&to_path(master_copy), &place, 0o200),
        // Root could write through a hard link.
        Item::File { master_copy } if geteuid().is_root() => copy(&to_path(master_copy), &place, 0),
        Item::File { master_copy } => fs::hard_link(to_path(master_copy), place),
    }
}

/// For tasks that run as root, large read-only files are mounted one by one.
fn unmount_and_remove(root: &Path, path: &Path) -> io::Result<()> {
    let place = under_root(root, path);
    if place.symlink_metadata()?.is_dir() {
        fs::read_dir(&place)?
            .try_for_each(|it| unmount_and_remove(root, &path.join(it?.file_name())))?;
    }
    _ = unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW);
    remove(&place)
}

/// Removes whatever is at `place`.
pub(super) fn remove(place: &Path) -> io::Result<()> {
    match place.symlink_metadata() {
        Ok(stat) if stat.is_dir() => scratch::remove_all(place),
        Ok(_) => fs::remove_file(place),
        Err(_) => Ok(()),
    }
}

/// Copies a file with its modification time, and adds the bits `extra_mode` to its permissions.
pub(super) fn copy(master_copy: &Path, place: &Path, extra_mode: u32) -> io::Result<()> {
    let mut master_copy = File::open(master_copy)?;
    let stat = master_copy.metadata()?;
    let mut copy = File::create_new(place)?;
    io::copy(&mut master_copy, &mut copy)?;
    copy.set_modified(stat.modified()?)?;
    copy.set_permissions(Permissions::from_mode(stat.mode() | extra_mode))
}
