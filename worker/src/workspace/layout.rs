//! Puts the [required](super::requirements) files at their paths, and leaves the worker's other
//! files visible.
//!
//! A mount needs an existing mount point of the same type. So a directory that lacks a required
//! name is *opened*: it is recreated in the workspace, with the required names and with each entry
//! that it had. A private directory is opened too, and when the worker relocates, so is every
//! directory above one.
//!
//! | in an opened directory | with mounts | relocated |
//! |---|---|---|
//! | an entry of the worker | mounted; one of very many files is a symbolic link | a symbolic link |
//! | a directory of a tree | mounted read-only, unless the tree may change | opened |
//! | a file of a tree | a hard link; for root, mounted read-only | a hard link; for root, a copy |
//! | a file of a tree, in an output | a writable copy | the same |
//! | an entry of a mounted folder | nothing, since its layer adds it | |
//!
//! Entries that are later added to the real directory do not appear in an opened one, but the
//! contents of its existing entries stay current.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_os::view::{Bind, Kind};
use allhands_store::attributes;
use allhands_store::tree::stamp::{User, may_enter};
use allhands_store::tree::under_root;
use rustix::process::geteuid;

use super::make_directories;
use super::requirements::{Requirement, Requirements};

/// If a directory of the worker has more entries than this, its files are not mounted one by one.
const MOUNTED_ENTRIES_MAX: usize = 500;

/// For root, a file of a changing tree is copied up to this size, and mounted above it.
const COPIED_BYTES_MAX: u64 = 1 << 20;

/// Fills the root of a workspace.
pub(super) struct Layout<'a> {
    root: &'a Path,
    requirements: &'a Requirements,
    user: Option<User>,
    relocates: bool,
    /// The bind mounts of the executor's namespace, parents before children.
    pub(super) binds: Vec<Bind>,
    /// The recreated directories that take the place of the program's directories.
    pub(super) private_directories: Vec<PathBuf>,
    /// The worker's own entries in the private directories.
    pub(super) worker_entries: Vec<PathBuf>,
    /// The worker's directories with very many entries, and where each is mounted as a whole.
    crowded: SortedMap<PathBuf, PathBuf>,
}

/// The file or directory that is visible at a path.
struct Source {
    path: PathBuf,
    stat: Metadata,
    /// Whether the entry belongs to the worker's machine, rather than to a copy of the program's
    /// files.
    is_from_worker: bool,
}

impl Source {
    fn at(path: PathBuf, is_from_worker: bool) -> Option<Self> {
        Some(Self { stat: path.symlink_metadata().ok()?, path, is_from_worker })
    }

    /// Whether this is a directory, or one of the worker's symbolic links to a directory.
    fn is_directory(&self) -> bool {
        self.stat.is_dir() || self.is_from_worker && self.path.is_dir()
    }
}

impl<'a> Layout<'a> {
    pub(super) const fn new(
        root: &'a Path,
        requirements: &'a Requirements,
        user: Option<User>,
        relocates: bool,
    ) -> Self {
        Self {
            root,
            requirements,
            user,
            relocates,
            binds: Vec::new(),
            private_directories: Vec::new(),
            worker_entries: Vec::new(),
            crowded: SortedMap::new(),
        }
    }

    pub(super) fn lay_out(&mut self) -> io::Result<()> {
        self.expose("/".as_ref(), Source::at("/".into(), true), self.relocates)?;
        for (from, to) in std::mem::take(&mut self.crowded) {
            make_directories(&to)?;
            self.binds.push(Bind { kind: Kind::Writable, from, to });
        }
        Ok(())
    }

    /// Makes the required entry visible at `path`. `below` is the entry that the parent directory
    /// has there, and `is_in_opened` says whether the parent was opened.
    fn expose(&mut self, path: &Path, below: Option<Source>, is_in_opened: bool) -> io::Result<()> {
        let want = self.requirements.get(path);
        let names = self.requirements.required_names_in(path);
        let is_output = self.requirements.is_output(path);
        let is_shown = !is_in_opened && path.parent().is_some();
        let (source, is_shown) = match want {
            Some(Requirement::Link(target)) if is_in_opened => return self.link(path, target),
            Some(Requirement::Link(_)) => return Ok(()),
            Some(Requirement::Alias { directory: Some(from), .. }) if !is_in_opened => {
                self.binds.push(Bind { kind: Kind::Writable, from: from.clone(), to: path.into() });
                return Ok(());
            }
            Some(Requirement::Alias { target, .. }) => return self.link(path, target),
            Some(Requirement::Mounted { is_directory: true }) => {
                return self.recreate_directory(path, None, is_in_opened);
            }
            Some(Requirement::Mounted { is_directory: false }) => {
                let bind = Bind {
                    kind: Kind::Writable,
                    from: under_root(self.root, path),
                    to: path.into(),
                };
                self.binds.extend((!is_in_opened).then_some(bind));
                return Ok(());
            }
            Some(Requirement::Copy(from)) => (Source::at(from.clone(), false), false),
            Some(Requirement::WorkerDirectory) => (
                Source::at(path.into(), true),
                is_shown && below.is_some_and(|it| it.is_from_worker),
            ),
            _ => (below.filter(|below| !(below.is_from_worker && is_output)), is_shown),
        };
        let is_needed = !names.is_empty() || want == Some(&Requirement::Directory);
        let source = match source.filter(|source| !is_needed || source.is_directory()) {
            None if is_needed => return self.recreate_directory(path, None, is_in_opened),
            None => return Ok(()),
            Some(source) => source,
        };
        let is_private = self.requirements.is_private(path)
            || is_output && want != Some(&Requirement::WorkerDirectory);
        let fits = |name: &&OsStr| self.can_mount_on(&source.path.join(name), &path.join(name));
        let is_passable = || !source.is_from_worker || may_enter(self.user, &source.path);
        let opens = is_private
            || self.may_change(&source)
            || self.relocates && (is_needed || !source.is_from_worker)
            || is_needed && !(source.stat.is_dir() && is_passable() && names.iter().all(fits));
        if opens && (is_needed || source.stat.is_dir()) {
            return self.recreate_directory(path, Some(source), is_in_opened);
        }
        if !is_shown {
            self.expose_whole(path, &source, is_in_opened)?;
        }
        names.into_iter().try_for_each(|name| {
            self.expose(
                &path.join(name),
                Source::at(source.path.join(name), source.is_from_worker),
                false,
            )
        })
    }

    fn may_change(&self, source: &Source) -> bool {
        self.requirements.changing_tree.as_ref().is_some_and(|tree| source.path.starts_with(tree))
    }

    /// Whether the entry required at `path` can be mounted on `mount_point`, or is already there.
    fn can_mount_on(&self, mount_point: &Path, path: &Path) -> bool {
        mount_point.symlink_metadata().is_ok_and(|stat| match self.requirements.get(path) {
            Some(Requirement::Link(target)) => {
                mount_point.read_link().is_ok_and(|its| its == *target)
            }
            Some(Requirement::Alias { directory: None, .. }) => false,
            _ => !stat.is_symlink() && stat.is_dir() == self.requirements.needs_directory(path),
        })
    }

    fn recreate_directory(
        &mut self,
        path: &Path,
        source: Option<Source>,
        is_in_opened: bool,
    ) -> io::Result<()> {
        let place = under_root(self.root, path);
        make_directories(&place)?;
        self.chown_to_user(&place)?;
        if !is_in_opened {
            self.binds.push(Bind { kind: Kind::Writable, from: place, to: path.into() });
        }
        if self.requirements.is_private(path)
            || source.as_ref().is_none_or(|source| !source.is_from_worker)
        {
            self.private_directories.push(path.into());
        }
        let source =
            source.filter(|source| !source.is_from_worker || may_enter(self.user, &source.path));
        let entries = source.iter().filter_map(|source| fs::read_dir(&source.path).ok());
        let had = entries.flatten().flatten().map(|entry| entry.file_name());
        let wanted = self.requirements.required_names_in(path).into_iter().map(OsString::from);
        let names: SortedSet<_> = had.chain(wanted).collect();
        if let Some(source) = &source
            && source.is_from_worker
            && !self.relocates
            && names.len() > MOUNTED_ENTRIES_MAX
            // Commands such as gcc find their other files from their own real path.
            && !path.ends_with("bin")
        {
            let whole = self.root.with_file_name("crowded").join(self.crowded.len().to_string());
            self.crowded.insert(source.path.clone(), whole);
        }
        names.into_iter().try_for_each(|name| {
            let below =
                source.as_ref().and_then(|it| Source::at(it.path.join(&name), it.is_from_worker));
            let entry = path.join(name);
            if self.requirements.is_private(path)
                && below.as_ref().is_some_and(|below| below.is_from_worker)
            {
                self.worker_entries.push(entry.clone());
            }
            self.expose(&entry, below, true)
        })?;
        self.apply_attributes(path)
    }

    /// Gives a copy in an output the permissions and the time that it has in the program's folder.
    fn apply_attributes(&self, path: &Path) -> io::Result<()> {
        let sent = self.requirements.attributes(path);
        sent.map_or(Ok(()), |sent| attributes::apply(&under_root(self.root, path), sent))
    }

    /// Makes all of `source` visible at `path`.
    fn expose_whole(&mut self, path: &Path, source: &Source, is_in_opened: bool) -> io::Result<()> {
        let Source { path: from, stat, is_from_worker } = source;
        let place = under_root(self.root, path);
        if is_in_opened {
            let is_root = self.user.map_or_else(|| geteuid().is_root(), |(user, _)| user == 0);
            let is_copied = !is_from_worker && stat.is_file();
            if *is_from_worker && self.relocates {
                return symlink(from, place);
            } else if let Some(whole) = from.parent().and_then(|it| self.crowded.get(it))
                && stat.is_file()
            {
                return symlink(whole.join(from.file_name().unwrap_or_default()), place);
            } else if stat.is_symlink() {
                // A link of the worker may have been removed meanwhile.
                return from.read_link().map_or(Ok(()), |target| self.link(path, &target));
            } else if is_copied && self.requirements.is_output(path) {
                return self.copy(source, &place, 0o200).and_then(|()| self.apply_attributes(path));
            } else if is_copied && !is_root && fs::hard_link(from, &place).is_ok() {
                return Ok(());
            } else if is_copied
                && (self.relocates || self.may_change(source) && stat.len() <= COPIED_BYTES_MAX)
            {
                return self.copy(source, &place, 0);
            } else if stat.is_dir() {
                make_directories(&place)?;
            } else {
                File::create_new(place)?;
            }
        }
        let kind = match is_from_worker {
            true if is_in_opened => Kind::Optional,
            true => Kind::Writable,
            false => Kind::ReadOnly,
        };
        self.binds.push(Bind { kind, from: from.clone(), to: path.into() });
        Ok(())
    }

    fn link(&self, path: &Path, target: &Path) -> io::Result<()> {
        let moves = self.relocates && target.is_absolute();
        symlink(
            if moves { under_root(self.root, target) } else { target.into() },
            under_root(self.root, path),
        )
    }

    /// Copies a file with its modification time, and adds the bits `extra_mode` to its permissions.
    fn copy(
        &self,
        Source { path, stat, .. }: &Source,
        place: &Path,
        extra_mode: u32,
    ) -> io::Result<()> {
        let mut copy = File::create_new(place)?;
        io::copy(&mut File::open(path)?, &mut copy)?;
        copy.set_modified(stat.modified()?)?;
        copy.set_permissions(Permissions::from_mode(stat.mode() & 0o777 | extra_mode))?;
        self.chown_to_user(place)
    }

    fn chown_to_user(&self, place: &Path) -> io::Result<()> {
        self.user.map_or(Ok(()), |(user, group)| lchown(place, Some(user), Some(group)))
    }
}
