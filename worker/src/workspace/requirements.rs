//! Lists which file, link or directory an executor's workspace must have at each path.
//!
//! A program chooses the paths, and the worker may be root. So each path is validated, and no
//! source may pass through a symbolic link.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::path::{Component, Path, PathBuf};

use allhands_store::tree::{Kind, is_system_path, under_root};

use crate::trees::TreeCopy;

/// Most symbolic links on the way to a file, as in Linux.
const LINKS_MAX: u32 = 40;

/// Symbolic links, and their targets.
type Links = BTreeMap<PathBuf, PathBuf>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Requirement {
    /// This copy of one of the program's files or directories, which hides whatever the worker has
    /// at the path.
    Copy(PathBuf),
    /// A symbolic link with this target.
    Link(PathBuf),
    /// Any directory.
    Directory,
    /// The worker's own directory.
    WorkerDirectory,
    /// An output path of the program. None of the worker's files may be visible there.
    Output,
}

#[derive(Debug, Default)]
pub(super) struct Requirements {
    by_path: BTreeMap<PathBuf, Requirement>,
    /// The directories that must be private to the executor, because tasks create files in them.
    private_directories: BTreeSet<PathBuf>,
    outputs: BTreeSet<PathBuf>,
}

impl Requirements {
    pub(super) fn get(&self, path: &Path) -> Option<&Requirement> {
        self.by_path.get(path)
    }

    /// The names in `directory` at or below which something is required.
    pub(super) fn required_names_in(&self, directory: &Path) -> BTreeSet<&OsStr> {
        let below = self.by_path.range(directory.to_owned()..);
        let below = below.map_while(|(path, _)| path.strip_prefix(directory).ok());
        below.filter_map(|rest| rest.iter().next()).collect()
    }

    /// The paths at which copies of the program's files and directories are required.
    pub(super) fn copies(&self) -> impl Iterator<Item = &PathBuf> {
        self.by_path.iter().filter_map(|(path, requirement)| {
            matches!(requirement, Requirement::Copy(_)).then_some(path)
        })
    }

    pub(super) fn is_private(&self, path: &Path) -> bool {
        self.private_directories.contains(path)
    }

    /// Whether `path` is an output, or lies in one.
    pub(super) fn is_output(&self, path: &Path) -> bool {
        path.ancestors().any(|directory| self.outputs.contains(directory))
    }

    /// Adds a requirement. An existing requirement for the path is kept, unless it is
    /// [`Requirement::Directory`].
    pub(super) fn add(&mut self, path: &Path, requirement: Requirement) -> io::Result<()> {
        let mut components = path.components();
        if components.next() != Some(Component::RootDir)
            || !components.all(|one| matches!(one, Component::Normal(_)))
        {
            return Err(io::Error::other(format!("{} is no plain path", path.display())));
        }
        let present = self.by_path.entry(path.to_owned()).or_insert(Requirement::Directory);
        if *present == Requirement::Directory {
            *present = requirement;
        }
        Ok(())
    }

    pub(super) fn add_private(&mut self, directory: &Path) -> io::Result<()> {
        self.private_directories.insert(directory.to_owned());
        self.add(directory, Requirement::Directory)
    }

    pub(super) fn add_output(&mut self, path: &Path) -> io::Result<()> {
        self.outputs.insert(path.to_owned());
        // The parent must be private too, because a task may remove its output and create it again.
        self.add_private(path.parent().ok_or(io::ErrorKind::InvalidFilename)?)?;
        if self.by_path.contains_key(path) { Ok(()) } else { self.add(path, Requirement::Output) }
    }

    /// Requires the roots of a tree, the targets of their links, and its libraries except those of
    /// the system.
    pub(super) fn add_tree(&mut self, TreeCopy { item, listing, .. }: &TreeCopy) -> io::Result<()> {
        let root = item.root();
        let links: Links =
            listing.symlinks.iter().map(|(link, to)| (link.into(), to.into())).collect();
        let mut copied_roots = BTreeSet::new();
        let mut passed_links = BTreeSet::new();
        let roots = listing.selection.roots.iter();
        let mut unresolved: Vec<_> = roots.map(|(path, kind)| (Path::new(path), *kind)).collect();
        while let Some((path, kind)) = unresolved.pop() {
            let Some(path) = resolve(path, &links, &mut passed_links) else { continue };
            let copy = under_root(&root, &path);
            if kind == Kind::Empty {
                self.add(&path, Requirement::Directory)?;
            } else if copy.canonicalize().is_ok_and(|real| real == copy)
                && copied_roots.insert(path.clone())
            {
                let inside =
                    links.range(path.clone()..).take_while(|(it, _)| it.starts_with(&path));
                let followed = inside.filter(|(link, to)| !listing.must_link_into_copy(link, to));
                unresolved.extend(followed.map(|(link, _)| (link.as_path(), kind)));
            }
        }
        let is_inside =
            |path: &Path| path.ancestors().skip(1).any(|one| copied_roots.contains(one));
        for whole in copied_roots.iter().filter(|whole| !is_inside(whole)) {
            self.add(whole, Requirement::Copy(under_root(&root, whole)))?;
        }
        for link in passed_links.into_iter().filter(|link| !is_inside(link)) {
            // The worker's own `/bin` may be a directory.
            if !is_system_path(link) || link.components().count() > 2 || !link.exists() {
                self.add(link, Requirement::Link(links[link].clone()))?;
            }
        }
        self.add_remaining_entries(&root, "/".as_ref(), &copied_roots)
    }

    /// Requires what the tree at `root` has in `directory`, other than its `copied_roots`.
    fn add_remaining_entries(
        &mut self,
        root: &Path,
        directory: &Path,
        copied_roots: &BTreeSet<PathBuf>,
    ) -> io::Result<()> {
        if copied_roots.contains(directory) {
            return Ok(());
        }
        let entries = fs::read_dir(under_root(root, directory))?.collect::<io::Result<Vec<_>>>()?;
        if entries.is_empty() {
            self.add(directory, Requirement::Directory)?;
        }
        for entry in entries {
            let path = directory.join(entry.file_name());
            let kind = entry.file_type()?;
            if is_system_path(&path) {
                continue;
            } else if kind.is_dir() {
                self.add_remaining_entries(root, &path, copied_roots)?;
            } else if kind.is_symlink() {
                self.add(&path, Requirement::Link(fs::read_link(entry.path())?))?;
            } else {
                self.add(&path, Requirement::Copy(entry.path()))?;
            }
        }
        Ok(())
    }
}

/// Resolves `path` through `links`. Adds each link that it follows to `passed_links`.
fn resolve<'a>(
    path: &Path,
    links: &'a Links,
    passed_links: &mut BTreeSet<&'a Path>,
) -> Option<PathBuf> {
    let mut done = PathBuf::from("/");
    let mut rest = path.to_owned();
    let mut passed = 0;
    while let Some(first) = rest.components().next() {
        let mut after = rest.components().skip(1).collect::<PathBuf>();
        match first {
            Component::Normal(name) => match links.get_key_value(&done.join(name)) {
                Some((link, target)) => {
                    passed_links.insert(link);
                    after = target.join(after);
                    passed += 1;
                }
                None => done.push(name),
            },
            Component::ParentDir => _ = done.pop(),
            Component::RootDir => done = "/".into(),
            Component::CurDir | Component::Prefix(_) => {}
        }
        rest = (passed <= LINKS_MAX).then_some(after)?;
    }
    Some(done)
}
