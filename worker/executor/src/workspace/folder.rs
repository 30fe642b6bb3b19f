//! The executor's side of [its worker's folder socket](allhands_common::wire::folder): gets the
//! workspace to show the version of the program's folder that a call was made with.

use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use allhands_common::codec;
use allhands_common::failure::Cause;
use allhands_common::options::Surroundings;
use allhands_common::options::process::{placement, surroundings};
use allhands_common::sorted::SortedMap;
use allhands_common::wire::folder::{Attributes, FullReply, Item, Request};
use allhands_os::sync::Mutex;
use allhands_store::folder::split_tree_id;
use allhands_store::scratch;
use allhands_store::tree::{stamp, under_root};
use rustix::mount::{UnmountFlags, unmount};
use rustix::process::geteuid;

/// Held by each load that has begun, so that no file vanishes under its tasks.
pub(crate) type VersionGuard = Arc<()>;

#[derive(Debug)]
pub(super) struct FolderLink {
    socket: Mutex<UnixStream>,
    pub(super) is_mounted: bool,
    shown: Mutex<Shown>,
    /// The changes of a mounted workspace that the worker has reported, and nobody has taken.
    changes: Mutex<SortedMap<PathBuf, FolderEntry>>,
}

/// What the folder has at a path.
#[derive(Debug, Clone)]
pub(super) struct FolderEntry {
    pub(super) item: Item,
    pub(super) attributes: Option<Attributes>,
}

#[derive(Debug)]
struct Shown {
    version: u32,
    guard: VersionGuard,
    /// What a copied workspace still lacks of that version, after its disk was full.
    unapplied: SortedMap<PathBuf, FolderEntry>,
}

/// The version of the folder that a call sees.
pub(super) fn version_of(surroundings: &Surroundings) -> Option<u32> {
    let stamp = surroundings.trees.files.stamp.as_ref()?;
    Some(split_tree_id(stamp::tree_id(stamp)?).1)
}

impl FolderLink {
    /// Returns `None` if the worker starts a new process for each version.
    pub(super) fn connect() -> io::Result<Option<Self>> {
        let socket = placement().folder_socket.as_deref();
        let version = version_of(surroundings());
        let Some((socket, version)) = socket.zip(version) else { return Ok(None) };

        let link = Self {
            socket: UnixStream::connect(socket)?.into(),
            is_mounted: placement().mount_holder.is_some(),
            shown: Shown { version, guard: Arc::default(), unapplied: SortedMap::new() }.into(),
            changes: Mutex::default(),
        };
        link.ask(&Request::WantAttributes)?;
        Ok(Some(link))
    }

    /// The worker's copy of a file of a mounted folder, which stays until the next revert.
    pub(super) fn master_copy(&self, path: &Path) -> Option<PathBuf> {
        let request = Request::MasterCopy { path: path.as_os_str().as_bytes().into() };
        let (_, entry) = self.ask(&request).ok()?.pop()?;
        if let Item::File { master_copy } = entry.item { Some(to_path(&master_copy)) } else { None }
    }

    /// Has the worker kill this process, and give its tasks to a new one.
    pub(super) fn ask_for_new_process(&self) -> io::Result<()> {
        self.ask(&Request::Replace).map(drop)
    }

    /// Shows `version`, and calls `apply` for each path that differs. While
    /// other tasks use a newer version, that one stays, unless the task `is_alone`. It differs only
    /// by further files.
    pub(super) fn show(
        &self,
        version: u32,
        is_alone: bool,
        mut apply: impl FnMut(&Path, &FolderEntry) -> io::Result<()>,
    ) -> io::Result<VersionGuard> {
        let mut shown = self.shown.lock();
        let may_go_back = is_alone || Arc::strong_count(&shown.guard) == 1;
        if version > shown.version || version < shown.version && may_go_back {
            let updates = self.ask(&Request::Show { version })?;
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
        let mut changes = self.changes.lock();
        changes.extend(self.ask(&Request::TakeChanges)?);
        Ok(changes.extract_if(.., |path, _| is_wanted(path)).collect())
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
        let mut bytes = Vec::new();
        codec::encode(request, &mut bytes).map_err(io::Error::other)?;
        let mut length = (bytes.len() as u32).to_le_bytes();
        let mut socket = self.socket.lock();
        socket.write_all(&[&length[..], &bytes].concat())?;
        socket.read_exact(&mut length)?;
        bytes.resize(u32::from_le_bytes(length) as usize, 0);
        socket.read_exact(&mut bytes)?;
        let (items, attributes): FullReply =
            codec::decode_snapshot(&bytes).map_err(io::Error::other)?;
        let mut attributes = attributes.into_iter();
        let entry = |(path, item): (Vec<u8>, _)| {
            (to_path(&path), FolderEntry { item, attributes: attributes.next().flatten() })
        };
        match items {
            Ok(items) => Ok(items.into_iter().map(entry).collect()),
            Err(Cause::Unlent { message }) => Err(io::Error::other(message)),
            Err(cause) => Err(io::Error::other(cause.to_string())),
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
