//! Makes, locks and finds shelves: the directories in which jobs keep originals.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use allhands_common::sorted::SortedSet;
use allhands_store::folder::ORIGINALS_DIRECTORY;
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::process::geteuid;

use super::faults;
use super::step::SLOT_EXTENSION;

const LINK_PREFIX: &str = "shelf-";
const CACHE_MARK: &str = "cache";
const LOCK_EXTENSION: &str = "lock";
const IGNORE_FILE: &str = ".gitignore";

/// How often making a shelf is tried, since another job may remove the directory above it.
const TRIES_MAX: usize = 5;

/// The shelves that a process has locked. A lock of `fcntl` is not inherited by a forked child,
/// which may outlive a killed job, but neither does it exclude the threads of its own process.
static LOCKED: Mutex<SortedSet<(u32, PathBuf)>> = Mutex::new(SortedSet::new());

fn locked() -> MutexGuard<'static, SortedSet<(u32, PathBuf)>> {
    LOCKED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The right to change a shelf. If it is dropped and not released, the job counts as killed.
#[derive(Debug)]
pub(super) struct Lock {
    pub(super) shelf: PathBuf,
    file: Option<File>,
}

impl Lock {
    /// Makes the shelf `name` in the hidden directory of `directory`.
    pub(super) fn for_new_shelf(directory: &Path, name: &str) -> io::Result<Self> {
        let shelf = directory.join(ORIGINALS_DIRECTORY).join(name);
        let create = || {
            make_hidden_directory(directory)?;
            let mut lock = Self::reserve(&shelf).ok_or(ErrorKind::AlreadyExists)?;
            let file = File::options().append(true).create(true).mode(0o600).open(lock.path())?;
            // Without locks, as on some network file systems, the job counts as running for ever.
            _ = fcntl_lock(&file, FlockOperation::LockExclusive);
            if lock.file.insert(file).metadata()?.nlink() == 0 {
                return Err(ErrorKind::NotFound.into());
            }
            faults::point()?;
            DirBuilder::new().mode(0o700).create(&shelf).map(|()| lock)
        };
        let is_raced = |made: &io::Result<_>| {
            made.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound)
        };
        let made = std::iter::repeat_with(create).take(TRIES_MAX).find(|made| !is_raced(made));
        made.unwrap_or_else(|| Err(ErrorKind::NotFound.into()))
    }

    /// Returns `None` if the job of `shelf` is running, or has ended in order.
    pub(super) fn of_killed_job(shelf: &Path) -> Option<Self> {
        let mut lock = Self::reserve(shelf)?;
        let file = lock.file.insert(File::options().write(true).open(lock.path()).ok()?);
        fcntl_lock(&*file, FlockOperation::NonBlockingLockExclusive).ok()?;
        let stat = file.metadata().ok()?;
        (stat.nlink() > 0 && stat.uid() == geteuid().as_raw()).then_some(lock)
    }

    fn reserve(shelf: &Path) -> Option<Self> {
        let is_free = locked().insert((std::process::id(), shelf.into()));
        is_free.then(|| Self { shelf: shelf.into(), file: None })
    }

    fn path(&self) -> PathBuf {
        self.shelf.with_extension(LOCK_EXTENSION)
    }

    /// Marks the job as ended in order.
    pub(super) fn release(self) {
        let (shelf, path) = (self.shelf.clone(), self.path());
        _ = fs::remove_file(path);
        // NFS hides a removed file under another name until it is closed.
        drop(self);
        remove_hidden_directory_if_empty(&shelf);
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        self.file = None;
        locked().remove(&(std::process::id(), std::mem::take(&mut self.shelf)));
    }
}

fn make_hidden_directory(directory: &Path) -> io::Result<()> {
    faults::point()?;
    let hidden = directory.join(ORIGINALS_DIRECTORY);
    match fs::create_dir(&hidden) {
        // All who may change the folder need a shelf in it.
        Ok(()) => _ = fs::set_permissions(&hidden, directory.metadata()?.permissions()),
        Err(_) if hidden.symlink_metadata().is_ok_and(|stat| stat.is_dir()) => {}
        Err(error) => return Err(error),
    }
    if let Ok(mut file) = File::create_new(hidden.join(IGNORE_FILE)) {
        _ = io::Write::write_all(&mut file, b"*\n");
    }
    Ok(())
}

fn remove_hidden_directory_if_empty(shelf: &Path) {
    let Some(hidden) = shelf.parent() else { return };
    if entries(hidden).all(|path| path.ends_with(IGNORE_FILE)) {
        _ = fs::remove_file(hidden.join(IGNORE_FILE));
        _ = fs::remove_dir(hidden);
    }
}

/// Deletes a shelf with all that is on it.
pub(super) fn remove(shelf: &Path) {
    _ = fs::remove_dir_all(shelf);
    remove_hidden_directory_if_empty(shelf);
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

pub(super) fn name_for(started: SystemTime, job: &str) -> String {
    let since_1970 = started.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    format!("{:013}-{job}", since_1970.as_millis())
}

/// When the job of a shelf has started, and its id.
pub(super) fn parse_name(shelf: &Path) -> Option<(SystemTime, &str)> {
    let (time, job) = shelf.file_name()?.to_str()?.split_once('-')?;
    let started = SystemTime::UNIX_EPOCH + Duration::from_millis(time.parse().ok()?);
    job.bytes().all(|byte| byte.is_ascii_hexdigit()).then_some((started, job))
}

/// The shelves in the hidden directory of `directory`, oldest first. Each comes with whether its job
/// has ended in order.
pub(super) fn list(directory: &Path) -> Vec<(PathBuf, bool)> {
    let Ok(directory) = directory.canonicalize() else { return Vec::new() };
    let all: SortedSet<_> = entries(&directory.join(ORIGINALS_DIRECTORY)).collect();
    let shelves: SortedSet<_> = all.iter().map(|path| path.with_extension("")).collect();
    let shelves = shelves.into_iter().filter(|shelf| parse_name(shelf).is_some());
    let has_ended = |shelf: &Path| !all.contains(&shelf.with_extension(LOCK_EXTENSION));
    shelves.map(|shelf| (shelf.clone(), has_ended(&shelf))).collect()
}

/// A shelf's inode and the time at which it was made, as far as its file system records that.
pub(super) type Birth = (u64, Option<SystemTime>);

pub(super) fn birth(shelf: &Path) -> io::Result<Birth> {
    let stat = shelf.metadata()?;
    Ok((stat.ino(), stat.created().ok().filter(|time| *time > SystemTime::UNIX_EPOCH)))
}

/// Whether a shelf exists and belongs to this user.
pub(super) fn is_own(shelf: &Path) -> bool {
    shelf.symlink_metadata().is_ok_and(|it| it.is_dir() && it.uid() == geteuid().as_raw())
}

/// The originals on a shelf with their numbers, oldest first.
pub(super) fn originals(shelf: &Path) -> Vec<(u64, PathBuf)> {
    let number = |path: &Path| path.file_name()?.to_string_lossy().split_once('-')?.0.parse().ok();
    let mut all: Vec<_> = entries(shelf).filter_map(|path| Some((number(&path)?, path))).collect();
    all.sort_unstable();
    all
}

pub(super) fn slots(shelf: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    entries(shelf).filter(|path| {
        let name = path.file_name().and_then(|it| it.to_str()?.split_once('.'));
        name.is_some_and(|(number, end)| end == SLOT_EXTENSION && number.parse::<u64>().is_ok())
    })
}

fn link_path(from: &Path, to: &Path) -> PathBuf {
    from.join(format!("{LINK_PREFIX}{:.16}", blake3::hash(to.as_os_str().as_bytes()).to_hex()))
}

/// Lets whoever finds the shelf `from` find `to` as well.
pub(super) fn link(from: &Path, to: &Path) -> io::Result<()> {
    faults::point()?;
    match symlink(to, link_path(from, to)) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        linked => linked,
    }
}

pub(super) fn unlink(from: &Path, to: &Path) {
    _ = fs::remove_file(link_path(from, to));
}

/// `shelf`, and the job's other shelves to which its links lead. Those need not exist any more.
pub(super) fn with_linked(shelf: &Path) -> SortedSet<PathBuf> {
    let is_link = |path: &PathBuf| {
        path.file_name().is_some_and(|name| name.as_bytes().starts_with(LINK_PREFIX.as_bytes()))
    };
    let is_of_job = |other: &PathBuf| {
        other.ends_with(Path::new(ORIGINALS_DIRECTORY).join(shelf.file_name().unwrap_or_default()))
    };
    let mut all = SortedSet::new();
    let mut unseen = vec![shelf.to_owned()];
    while let Some(next) = unseen.pop() {
        if all.insert(next.clone()) {
            let targets = entries(&next).filter(is_link).filter_map(|link| link.read_link().ok());
            unseen.extend(targets.filter(is_of_job));
        }
    }
    all
}

pub(super) fn has_ended(shelf: &Path) -> bool {
    !shelf.with_extension(LOCK_EXTENSION).exists()
}

pub(super) fn mark_as_in_cache(shelf: &Path) -> io::Result<()> {
    File::create(shelf.join(CACHE_MARK)).map(drop)
}

pub(super) fn is_in_cache(shelf: &Path) -> bool {
    shelf.join(CACHE_MARK).exists()
}
