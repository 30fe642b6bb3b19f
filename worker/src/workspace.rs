//! An executor's *workspace*: the private directory in which its tasks run if the worker lacks the
//! program's directory, and the mounts that show the program's files at their original paths. The
//! workspace is removed when the executor ends.
//!
//! ```text
//! DIR/work/NAME/root/        stands for `/`: the directories that the worker lacks,
//!                            or that must be private
//! DIR/work/NAME/private      lists those in which a new file would be lost
//! DIR/work/NAME/foreign      lists what the worker itself has in those
//! DIR/work/NAME/copies       lists the copies of the program's files and directories
//! DIR/work/NAME/binds        the mounts of its view
//! DIR/work/NAME/libraries/   links to the system libraries of the program that this machine lacks
//! DIR/work/NAME/covered/     the worker's own Python packages,
//!                            where those of the program have their path
//! ```
//!
//! Without a mount namespace the worker *relocates*: tasks run inside `root`, where only relative
//! paths are right. [`requirements`] says what must be at which path, and [`layout`] puts it there.

mod layout;
mod requirements;

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};

use allhands_agent::SpawnParams;
use allhands_common::options::environment::{
    COPIED_FILES_LIST, MODULE_DIRECTORIES, MOUNT_SETUP_DIRECTORY, PRIVATE_DIRECTORIES_LIST,
    RELOCATION_REASON, SHADOWED_PACKAGES, SUBPROCESS_LIBRARY_PATH, WORKER_FILES_LIST, WORKSPACE,
    WORKSPACE_ROOT,
};
use allhands_common::options::variables::{FILES_TREE, Variables, tree_root_variable};
use allhands_common::wire::measurement::PathMode;
use allhands_os::hex;
use allhands_os::view::{self, Bind, Kind};
use allhands_store::scratch::Directory;
use allhands_store::tree::stamp::User;
use allhands_store::tree::{PathStyle, is_system_path, under_root};

use crate::trees::{ProvidedFiles, TreeCopy, run_blocking};
use layout::Layout;
use requirements::{Requirement, Requirements};

/// A workspace. The default has no directory: its executor uses the machine as it is.
#[derive(Debug, Default)]
pub(crate) struct Workspace {
    directory: Option<Directory>,
    variables: Variables,
}

/// What a workspace is made of.
struct Plan {
    /// The directories that must be private, starting with the program's. Empty if the workspace is
    /// not private.
    private_directories: Vec<PathBuf>,
    outputs: Vec<PathBuf>,
    copies: Vec<TreeCopy>,
    /// Directories of the worker that the executor needs.
    worker_directories: [PathBuf; 2],
    user: Option<User>,
    relocates: bool,
}

impl Workspace {
    /// Makes the workspace of an executor in `workspace_dir`, if it needs one. The
    /// `worker_directories` must stay visible.
    pub(crate) async fn make(
        workspace_dir: PathBuf,
        spawn: &SpawnParams,
        ProvidedFiles { directory, copies, .. }: &ProvidedFiles,
        user: Option<User>,
        paths: &PathMode,
        worker_directories: [PathBuf; 2],
    ) -> io::Result<Self> {
        let Some(directory) = directory else { return Ok(Self::default()) };
        // Tasks reach copied files by paths relative to the working directory, so that directory
        // must be private whenever files are copied.
        let is_private = !directory.is_shared || copies.iter().any(|(tree, _)| *tree == FILES_TREE);
        let mut workspace = Self::default();
        workspace.variables.push((WORKSPACE.into(), String::new()));
        if !is_private && copies.is_empty() {
            return Ok(workspace);
        }
        let list = |digits: Option<&str>| {
            hex::decode_paths(digits.filter(|_| is_private).unwrap_or_default())
        };
        let directory = is_private.then(|| directory.path.clone());
        let plan = Plan {
            private_directories: directory
                .into_iter()
                .chain(list(spawn.options.env_value(MODULE_DIRECTORIES)))
                .collect(),
            outputs: list(spawn.options.output_paths_hex.as_deref()),
            copies: copies.iter().map(|(_, copied)| copied.clone()).collect(),
            worker_directories,
            user,
            relocates: *paths != PathMode::Same,
        };
        if let PathMode::Relocated(why) = paths {
            workspace.variables.push((RELOCATION_REASON.into(), why.clone()));
        }
        let made =
            run_blocking(move || workspace.populate(workspace_dir, &plan).map(|()| workspace))
                .await;
        made.map_err(|error| {
            io::Error::new(error.kind(), format!("cannot set up the folder for its tasks: {error}"))
        })
    }

    /// The environment variables that describe this workspace to its executor.
    pub(crate) fn variables(&self) -> &Variables {
        &self.variables
    }

    fn set_path_variable(&mut self, name: &str, paths: &[PathBuf]) {
        let paths: Vec<_> = paths.iter().map(|path| path.to_string_lossy()).collect();
        self.variables.push((name.into(), paths.join(":")));
    }

    fn populate(&mut self, directory: PathBuf, plan: &Plan) -> io::Result<()> {
        let Plan { private_directories, outputs, copies, worker_directories, user, relocates } =
            plan;
        create_parent(&directory)?;
        self.directory = Some(Directory::create(directory.clone())?);
        let root = directory.join(WORKSPACE_ROOT);
        let mut requirements = Requirements::default();
        let laid_out = || copies.iter().filter(|copied| copied.style == PathStyle::Original);
        laid_out().try_for_each(|copied| requirements.add_tree(copied))?;
        private_directories.iter().try_for_each(|path| requirements.add_private(path))?;
        outputs.iter().try_for_each(|path| requirements.add_output(path))?;
        if !relocates {
            // The store of blobs, the trees and this workspace are beside the programs.
            let own = [
                worker_directories[0].parent().unwrap_or(&worker_directories[0]),
                &worker_directories[1],
            ];
            own.iter().try_for_each(|path| {
                requirements.add(&path.canonicalize()?, Requirement::WorkerDirectory)
            })?;
        }
        let mut layout = Layout::new(&root, &requirements, *user, *relocates);
        if !relocates || !private_directories.is_empty() {
            layout.lay_out()?;
        }
        let Layout { mut binds, private_directories: lost_in, worker_entries, .. } = layout;
        if binds.iter().any(|bind| bind.from != bind.to) {
            let covered = laid_out().flat_map(shadowed_package_directories).enumerate().map(
                |(number, from)| {
                    let to = directory.join(format!("covered/{number}"));
                    make_directories(&to)?;
                    binds.push(Bind { kind: Kind::Optional, from, to: to.clone() });
                    Ok(to)
                },
            );
            let covered = covered.collect::<io::Result<Vec<_>>>()?;
            self.set_path_variable(SHADOWED_PACKAGES, &covered);
            view::write_mount_list(&directory, &binds)?;
            self.set_path_variable(MOUNT_SETUP_DIRECTORY, std::slice::from_ref(&directory));
        }
        if !private_directories.is_empty() {
            write_paths(&directory.join(PRIVATE_DIRECTORIES_LIST), lost_in.iter())?;
            write_paths(&directory.join(WORKER_FILES_LIST), worker_entries.iter())?;
            write_paths(&directory.join(COPIED_FILES_LIST), requirements.copies())?;
            self.set_path_variable(WORKSPACE, std::slice::from_ref(&directory));
            self.set_path_variable(
                &tree_root_variable(FILES_TREE),
                relocates.then_some(root).as_slice(),
            );
        }
        if copies.iter().any(|copied| !copied.listing.library_directories.is_empty()) {
            let libraries = command_library_path(copies, &directory.join("libraries"))?;
            self.set_path_variable(SUBPROCESS_LIBRARY_PATH, &libraries);
        }
        // Grant the tasks' user access only now, so that root cannot have followed a link that this
        // user has planted.
        if let Some((_, group)) = user {
            chown(&directory, None, Some(*group))?;
            fs::set_permissions(&directory, Permissions::from_mode(0o710))?;
        }
        Ok(())
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        if let Some(directory) = self.directory.take() {
            // Removing it takes time, and the runtime may be shutting down.
            _ = std::thread::Builder::new()
                .name("allhands-remove".into())
                .spawn(|| drop(directory));
        }
    }
}

fn write_paths<'a>(file: &Path, paths: impl Iterator<Item = &'a PathBuf>) -> io::Result<()> {
    let list = paths.flat_map(|path| [path.as_os_str().as_bytes(), b"\0"]);
    fs::write(file, list.collect::<Vec<_>>().concat())?;
    fs::set_permissions(file, Permissions::from_mode(0o644))
}

/// Writes the description of a mount namespace that leaves all paths as they are, for testing
/// whether namespaces work.
pub(crate) fn write_identity_mounts(directory: &Path) -> io::Result<()> {
    create_parent(directory)?;
    make_directories(directory)?;
    view::write_mount_list(
        directory,
        &[Bind { kind: Kind::Writable, from: "/".into(), to: "/".into() }],
    )
}

/// Creates the parent directory of a workspace, which other users may traverse but not list.
fn create_parent(directory: &Path) -> io::Result<()> {
    let all = directory.parent().unwrap_or(directory);
    DirBuilder::new().recursive(true).mode(0o711).create(all)?;
    fs::set_permissions(all, Permissions::from_mode(0o711))
}

/// Makes `path` and the directories above it, readable for all whatever the umask is.
fn make_directories(path: &Path) -> io::Result<()> {
    let missing: Vec<_> =
        path.ancestors().take_while(|one| one.symlink_metadata().is_err()).collect();
    missing.into_iter().rev().try_for_each(|directory| {
        fs::create_dir(directory)?;
        fs::set_permissions(directory, Permissions::from_mode(0o755))
    })
}

/// This machine's own Python package directories that the program's Python environment will hide,
/// because they have the same paths.
fn shadowed_package_directories(copied: &TreeCopy) -> impl Iterator<Item = PathBuf> + '_ {
    let roots = copied.listing.selection.roots.iter().map(|(path, _)| PathBuf::from(path));
    let is_environment = copied.listing.selection.library_path.is_some();
    roots.filter(move |path| {
        is_environment && path.as_os_str().as_bytes().ends_with(b"-packages") && path.is_dir()
    })
}

/// Builds the library path for commands that tasks start. Those commands use this machine's system
/// libraries. Libraries that it lacks are linked into the new directory `links`.
fn command_library_path(copies: &[TreeCopy], links: &Path) -> io::Result<Vec<PathBuf>> {
    let mut directories = Vec::new();
    for TreeCopy { item, listing, .. } in copies {
        for directory in listing.library_directories.iter().map(Path::new) {
            let copy = under_root(&item.root(), directory);
            if !is_system_path(directory) {
                directories.push(copy);
                continue;
            }
            for entry in fs::read_dir(&copy).into_iter().flatten().flatten() {
                let link = links.join(entry.file_name());
                if !directory.join(entry.file_name()).exists() && link.symlink_metadata().is_err() {
                    make_directories(links)?;
                    symlink(entry.path(), link)?;
                }
            }
        }
    }
    directories.extend(links.exists().then(|| links.to_owned()));
    Ok(directories)
}
