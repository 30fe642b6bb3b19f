//! A *view* is a mount namespace that shows a worker's files at other paths. The worker writes the
//! list of mounts into a directory, and the executor process reads the list and enters the view.
//!
//! ```text
//! DIR/binds     for each mount: a letter for its kind, the source and the target,
//!               each ended by a zero byte
//! DIR/view/in   where the new root is put together
//! ```
//!
//! Users other than root also need a user namespace. The process keeps its user and group ids
//! there, and gains no rights.

use std::ffi::{CString, OsStr};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::{StatVfsMountFlags, statvfs};
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_bind, mount_bind_recursive,
    mount_change, mount_remount, unmount,
};
use rustix::process::{chroot, getegid, geteuid, pivot_root};
use rustix::thread::{
    CapabilitySet, CapabilitySets, UnshareFlags, move_into_link_name_space, set_capabilities,
};

/// The mode of a directory that a worker makes in a home to mount on. The sticky bit marks it, so
/// that it is not taken for the worker's own copy of some data.
pub const MOUNT_POINT_MODE: u32 = 0o1700;

/// A bind mount of `from` at `to`. The mount point must exist after the earlier mounts, with the
/// same file type as `from`. The first mount at `/` becomes the view's root.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bind {
    pub kind: Kind,
    pub from: PathBuf,
    pub to: PathBuf,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    Writable = b'w',
    ReadOnly = b'r',
    /// A writable mount that is skipped if its source is missing or inaccessible.
    Optional = b'i',
    /// A mount that is made before the view is put together, so that later sources lie in it.
    Source = b's',
}

/// Whether only programs with an AppArmor profile may use user namespaces, as on Ubuntu 24.04.
pub fn is_restricted_by_apparmor() -> bool {
    let setting = crate::proc::read_text("sys/kernel/apparmor_restrict_unprivileged_userns");
    let profile = crate::proc::read_text("self/attr/current");
    setting.as_deref() == Some("1\n") && profile.as_deref() == Some("unconfined\n")
}

/// Writes the list of mounts into `directory`, which must exist, for [`enter`] to read.
///
/// # Errors
/// The directory cannot be written.
pub fn write_mount_list(directory: &Path, binds: &[Bind]) -> io::Result<()> {
    let mut bytes = Vec::new();
    for Bind { kind, from, to } in binds {
        for field in [&[*kind as u8], from.as_os_str().as_bytes(), to.as_os_str().as_bytes()] {
            bytes.extend(field.iter().chain(&[0]));
        }
    }
    fs::write(directory.join("binds"), bytes)?;
    fs::create_dir_all(directory.join("view/in"))?;
    let open = |name| fs::set_permissions(directory.join(name), Permissions::from_mode(0o755));
    ["binds", "view", "view/in"].into_iter().try_for_each(open)
}

/// Enters the view that `setup_dir` describes. This process must have only one thread.
///
/// # Errors
/// The kernel does not allow a new namespace, or the source of a mount is missing.
pub fn enter(setup_dir: &Path) -> io::Result<()> {
    let binds = fs::read(setup_dir.join("binds"))?;
    let directory = std::env::current_dir();
    let is_root = geteuid().is_root();
    unshare(is_root).map_err(with_context("make a mount namespace".into()))?;
    let view = setup_dir.join("view");
    let root = view.join("in");
    // Later mounts of the host still propagate into the view. The view is unbindable, so that
    // binding one of its ancestors does not copy it.
    mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)
        .and_then(|()| mount_bind(&view, &view))
        .and_then(|()| mount_change(&view, MountPropagationFlags::UNBINDABLE))
        .map_err(io::Error::from)
        .map_err(with_context("mount".into()))?;
    let fields: Vec<&[u8]> = binds.split(|byte| *byte == 0).collect();
    for [kind, from, to] in fields.as_chunks().0 {
        let [from, to] = [from, to].map(|path| Path::new(OsStr::from_bytes(path)));
        let target = match *kind == [Kind::Source as u8] {
            true => to.to_owned(),
            false => root.join(to.strip_prefix("/").unwrap_or(to)),
        };
        match bind(from, &target, *kind == [Kind::ReadOnly as u8]) {
            // Remove the mount point, so that it does not appear as an empty file.
            Err(_) if *kind == [Kind::Optional as u8] => {
                _ = fs::remove_file(&target).or_else(|_| fs::remove_dir(&target));
            }
            bound => bound.map_err(with_context(format!("mount {}", to.display())))?,
        }
    }
    std::env::set_current_dir(&root)?;
    match pivot_root(".", ".") {
        Ok(()) => unmount(".", UnmountFlags::DETACH)?,
        // `pivot_root` fails if the root file system is the initial RAM disk.
        Err(_) => chroot(".")?,
    }
    if !is_root {
        let none = CapabilitySet::empty();
        set_capabilities(
            None,
            CapabilitySets { effective: none, permitted: none, inheritable: none },
        )?;
    }
    directory.and_then(std::env::set_current_dir).or_else(|_| std::env::set_current_dir("/"))
}

/// Mounts a FUSE file system at `mount_point` in a new namespace, and returns the descriptor on
/// which to serve it. The mount ends with the last process that uses the namespace. This process
/// must have only one thread.
///
/// # Errors
/// The kernel allows this user no namespace, or no FUSE.
pub fn mount_fuse(mount_point: &Path) -> io::Result<OwnedFd> {
    unshare(geteuid().is_root()).map_err(with_context("make a mount namespace".into()))?;
    mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;
    // The kernel wants the device to be opened in the user namespace of the mount.
    let device = File::options().read(true).write(true).open("/dev/fuse");
    let device = device.map_err(with_context("open /dev/fuse".into()))?;
    let options = CString::new(format!(
        "fd={},rootmode=40000,user_id={},group_id={},default_permissions,allow_other",
        device.as_raw_fd(),
        geteuid().as_raw(),
        getegid().as_raw()
    ))?;
    mount("allhands", mount_point, "fuse", MountFlags::NOSUID | MountFlags::NODEV, &*options)
        .map_err(io::Error::from)
        .map_err(with_context("mount a FUSE file system".into()))?;
    Ok(device.into())
}

/// Joins the namespaces of a process of the same user that has called [`mount_fuse`]. This process
/// must have only one thread.
///
/// # Errors
/// That process has ended.
pub fn join(process: u32) -> io::Result<()> {
    let directory = std::env::current_dir();
    let kinds: &[&str] = if geteuid().is_root() { &["mnt"] } else { &["user", "mnt"] };
    for kind in kinds {
        File::open(format!("/proc/{process}/ns/{kind}"))
            .and_then(|namespace| Ok(move_into_link_name_space(namespace.as_fd(), None)?))
            .map_err(with_context("join the namespace of the program's folder".into()))?;
    }
    directory.map_or(Ok(()), std::env::set_current_dir)
}

#[expect(unsafe_code, reason = "rustix marks it for the sake of other flags")]
fn unshare(is_root: bool) -> io::Result<()> {
    let user = geteuid().as_raw();
    let group = getegid().as_raw();
    let of_users = if is_root { UnshareFlags::empty() } else { UnshareFlags::NEWUSER };
    // SAFETY: `unshare` is unsafe only with `UnshareFlags::FILES`, which is not passed.
    unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNS | of_users) }?;
    if !is_root {
        fs::write("/proc/self/setgroups", "deny")?;
        fs::write("/proc/self/uid_map", format!("{user} {user} 1"))?;
        fs::write("/proc/self/gid_map", format!("{group} {group} 1"))?;
    }
    Ok(())
}

fn bind(from: &Path, target: &Path, is_read_only: bool) -> io::Result<()> {
    mount_bind_recursive(from, target)?;
    if is_read_only {
        // Inside a user namespace, the kernel refuses a remount that clears any of these flags.
        let locked = [
            (StatVfsMountFlags::NOSUID, MountFlags::NOSUID),
            (StatVfsMountFlags::NODEV, MountFlags::NODEV),
            (StatVfsMountFlags::NOEXEC, MountFlags::NOEXEC),
        ];
        let has = statvfs(target)?.f_flag;
        let kept = locked.into_iter().filter(|(flag, _)| has.contains(*flag)).map(|(_, it)| it);
        let flags = kept.fold(MountFlags::BIND | MountFlags::RDONLY, MountFlags::union);
        mount_remount(target, flags, "")?;
    }
    Ok(())
}

fn with_context(what: String) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("cannot {what}: {error}"))
}
