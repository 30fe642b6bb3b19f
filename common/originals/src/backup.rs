//! Finds the backup directories of jobs, and the files in them.

use std::ffi::OsString;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use allhands_common::hex;
use allhands_common::net::random;
use allhands_common::planted::planted;
use allhands_common::sorted::SortedSet;
use allhands_store::folder::ORIGINALS_DIRECTORY;
use rustix::process::geteuid;

use crate::disk::{self, Open, disk};
use crate::step::STAGED_EXTENSION;

const LINK_PREFIX: &str = "shelf-";
const CENTRAL_MARK: &str = "cache";
const LOCK_EXTENSION: &str = "lock";
const IGNORE_FILE: &str = ".gitignore";

pub(crate) fn make_hidden_directory(directory: &Path) -> io::Result<()> {
    let hidden = directory.join(ORIGINALS_DIRECTORY);
    match disk().make_directory(&hidden, 0o777) {
        // All who may change the folder need a backup directory in it. The disk may have no modes.
        Ok(()) => _ = fs::set_permissions(&hidden, directory.metadata()?.permissions()),
        Err(_) if disk::is_directory(&hidden) => {}
        Err(error) => return Err(error),
    }
    // It may be there already.
    _ = disk::write_new(&hidden.join(IGNORE_FILE), b"*\n");
    Ok(())
}

/// Another job may be making a directory in it, and then tries again.
pub(crate) fn remove_hidden_directory_if_empty(backup: &Path) {
    let Some(hidden) = backup.parent() else { return };
    if entries(hidden).all(|path| path.ends_with(IGNORE_FILE)) {
        _ = disk().remove_file(&hidden.join(IGNORE_FILE));
        _ = disk().remove_directory(hidden);
    }
}

/// Deletes a backup directory with all that is in it.
pub(crate) fn remove(backup: &Path) {
    disk::remove_all(backup);
    remove_hidden_directory_if_empty(backup);
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> {
    disk().list(directory).into_iter().flatten().map(|name| directory.join(name))
}

/// The directory that contains the hidden one.
pub(crate) fn base(backup: &Path) -> &Path {
    backup.ancestors().nth(2).unwrap_or(backup)
}

#[expect(clippy::disallowed_methods, reason = "people read this time, and later programs")]
pub(crate) fn new_name() -> String {
    let since_1970 = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    format!("{:013}-{}", since_1970.as_millis(), random_id())
}

fn random_id() -> String {
    hex::encode(&random::bytes::<4>().unwrap_or_else(|_| std::process::id().to_le_bytes()))
}

/// When the job of a backup directory has started, and its id.
pub(crate) fn parse_name(backup: &Path) -> Option<(SystemTime, &str)> {
    let (time, job) = backup.file_name()?.to_str()?.split_once('-')?;
    let started = SystemTime::UNIX_EPOCH + Duration::from_millis(time.parse().ok()?);
    job.bytes().all(|byte| byte.is_ascii_hexdigit()).then_some((started, job))
}

pub(crate) fn job(backup: &Path) -> &str {
    parse_name(backup).map_or("", |(_, job)| job)
}

/// The name that a job uses for a moment in one of the user's directories. Scans leave it out.
pub(crate) fn scratch_path(backup: &Path, directory: &Path) -> PathBuf {
    directory.join(format!("{ORIGINALS_DIRECTORY}.{}", job(backup)))
}

pub(crate) fn lock_path(backup: &Path) -> PathBuf {
    backup.with_extension(LOCK_EXTENSION)
}

/// The backup directories in the hidden directory of `directory`, oldest first. Each comes with
/// whether its job has ended in order.
pub(crate) fn list(directory: &Path) -> Vec<(PathBuf, bool)> {
    let Ok(directory) = directory.canonicalize() else { return Vec::new() };
    let all: SortedSet<_> = entries(&directory.join(ORIGINALS_DIRECTORY)).collect();
    let backups: SortedSet<_> = all.iter().map(|path| path.with_extension("")).collect();
    let backups = backups.into_iter().filter(|backup| parse_name(backup).is_some());
    backups.map(|backup| (backup.clone(), !all.contains(&lock_path(&backup)))).collect()
}

pub(crate) fn has_ended(backup: &Path) -> bool {
    matches!(disk::exists(&lock_path(backup)), Ok(false))
}

/// A directory's inode and the time at which it was made, as far as its file system records that.
/// No copy has the same.
pub(crate) type Creation = (u64, Option<SystemTime>);

pub(crate) fn creation(backup: &Path) -> io::Result<Creation> {
    let stat = backup.metadata()?;
    Ok((stat.ino(), stat.created().ok().filter(|time| *time > SystemTime::UNIX_EPOCH)))
}

/// Whether a backup directory or its lock exists and belongs to this user. Some mounts show another
/// owner, so a file that this user makes beside it decides.
pub(crate) fn is_own(path: &Path) -> bool {
    let Some(stat) = disk().stat(path).ok().filter(|stat| !stat.is_symlink()) else { return false };
    let owner = disk().owner(&stat);
    if owner == geteuid().as_raw() || planted("owners_trusted") {
        return owner == geteuid().as_raw();
    }
    let trial = path.with_file_name(format!("owner-{}", random_id()));
    let made = disk().open(&trial, Open::New(0o600)).and_then(|file| file.metadata());
    disk::remove_all(&trial);
    made.is_ok_and(|stat| disk().owner(&stat) == owner)
}

/// The files of steps, with their numbers, oldest first.
fn numbered_files(backup: &Path) -> Vec<(u64, PathBuf)> {
    let number = |path: &Path| {
        path.file_name()?.to_string_lossy().split_once(['-', '.'])?.0.parse::<u64>().ok()
    };
    let mut all: Vec<_> = entries(backup).filter_map(|path| Some((number(&path)?, path))).collect();
    all.sort_unstable();
    all
}

fn is_staged((number, path): &(u64, PathBuf)) -> bool {
    path.ends_with(format!("{number}.{STAGED_EXTENSION}"))
}

/// All that may be the user's: the originals, and the files that were left in transit.
pub(crate) fn kept_files(backup: &Path) -> Vec<(u64, PathBuf)> {
    numbered_files(backup).into_iter().filter(|file| !is_staged(file)).collect()
}

/// What cannot be removed now expires with the directory.
pub(crate) fn remove_staged_files(backup: &Path) {
    let is_removed = |file: &(u64, PathBuf)| {
        is_staged(file)
            || planted("files_in_transit_swept") && file.1.ends_with(format!("{}.slot", file.0))
    };
    for (_, path) in numbered_files(backup).into_iter().filter(is_removed) {
        _ = disk().remove_file(&path);
    }
}

fn link_path(from: &Path, to: &Path) -> PathBuf {
    from.join(format!("{LINK_PREFIX}{:.16}", blake3::hash(to.as_os_str().as_bytes()).to_hex()))
}

/// Lets whoever finds the backup directory `from` find `to` as well. The link is a plain file,
/// since not all disks have symbolic ones.
pub(crate) fn link(from: &Path, to: &Path) -> io::Result<()> {
    let path = link_path(from, to);
    match disk::write_new(&path, to.as_os_str().as_bytes()) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        written => written.inspect_err(|_| unlink(from, to)),
    }
}

/// Makes the link from `from` to `to` durable.
pub(crate) fn sync_link(from: &Path, to: &Path) -> io::Result<()> {
    let path = link_path(from, to);
    disk::sync_path(&path).and_then(|()| disk::sync_name(&path))
}

/// A link that stays leads nowhere, and is ignored.
pub(crate) fn unlink(from: &Path, to: &Path) {
    _ = disk().remove_file(&link_path(from, to));
}

/// `backup`, and the job's other backup directories to which its links lead. Those need not exist
/// any more.
pub(crate) fn with_linked(backup: &Path) -> SortedSet<PathBuf> {
    let is_link = |path: &PathBuf| {
        path.file_name().is_some_and(|name| name.as_bytes().starts_with(LINK_PREFIX.as_bytes()))
    };
    // 0.1.4 has made symbolic links.
    let target = |link: PathBuf| {
        link.read_link().or_else(|_| fs::read(&link).map(|it| OsString::from_vec(it).into())).ok()
    };
    let is_of_job = |other: &PathBuf| {
        other.ends_with(Path::new(ORIGINALS_DIRECTORY).join(backup.file_name().unwrap_or_default()))
    };
    let mut all = SortedSet::new();
    let mut unseen = vec![backup.to_owned()];
    while let Some(next) = unseen.pop() {
        if all.insert(next.clone()) {
            unseen.extend(entries(&next).filter(is_link).filter_map(target).filter(is_of_job));
        }
    }
    all
}

pub(crate) fn mark_as_central(backup: &Path) -> io::Result<()> {
    disk().open(&backup.join(CENTRAL_MARK), Open::New(0o666)).map(drop)
}

pub(crate) fn is_central(backup: &Path) -> bool {
    backup.join(CENTRAL_MARK).exists()
}
