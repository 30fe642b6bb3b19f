//! A *stamp* is a string in the options of a batch that identifies a tree (a set of a
//! program's files) and the inodes of its roots. With the stamp, a worker can tell at once whether
//! it sees the same files as the program.
//!
//! ```text
//! TREE BOOT           the tree's id, and the boot id of the program's machine
//! INODE DEVICE PATH   a line for each root
//! ```
//!
//! On a network file system, DEVICE is the word `network`.

use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::LazyLock;

use allhands_common::id::TreeId;
use allhands_os::proc::boot_id;
use allhands_os::{account, file_system};
use rustix::fs::Access;

use super::Selection;

/// Most roots in a stamp, since a stamp is sent with each batch. For a tree with more roots, the
/// worker compares the listing instead.
const ROOTS_MAX: usize = 64;

/// Takes the place of a network file system's device number, which means nothing elsewhere.
const NETWORK_DEVICE: &str = "network";

/// The inode numbers that the roots of unrelated file systems have in common: those of tmpfs and
/// FUSE, ext4, XFS and Btrfs.
const ROOT_INODES: [u64; 4] = [1, 2, 128, 256];

/// A Unix user id and group id.
pub type User = (u32, u32);

/// Makes the stamp of a tree on this machine.
pub fn for_tree(tree: TreeId, selection: &Selection) -> String {
    let mut stamp = format!("{tree} {}", boot_id());
    let roots = Some(&selection.roots).filter(|roots| roots.len() <= ROOTS_MAX);
    for (path, _) in roots.into_iter().flatten() {
        stamp += &format!("\n{} {}", inode_and_device(path.as_ref()), path.display());
    }
    stamp
}

fn inode_and_device(path: &Path) -> String {
    let (inode, device) = fs::metadata(path).map_or((0, 0), |stat| (stat.ino(), stat.dev()));
    match file_system::is_shared(path) {
        true => format!("{inode} {NETWORK_DEVICE}"),
        false => format!("{inode} {device}"),
    }
}

/// The tree that a stamp names.
pub fn tree_id(stamp: &str) -> Option<TreeId> {
    stamp.split_once(' ')?.0.parse().ok()
}

/// Whether this machine sees the very same roots as the program, and `user` may read them. That
/// requires the same machine or a network file system: equal inode numbers alone prove nothing,
/// since a disk may be a clone. Blocks on the disk.
pub fn is_tree_shared(stamp: &str, user: Option<User>) -> bool {
    let Some((head, roots)) = stamp.split_once('\n') else { return false };
    let boot = head.split_once(' ').map_or("", |(_, boot)| boot);
    roots.split('\n').all(|line| match line.splitn(3, ' ').collect::<Vec<_>>()[..] {
        [inode, device, path] => is_same_file([boot, inode, device], path.as_ref(), user),
        _ => false,
    })
}

/// The stamp of one file or directory, such as the working directory: `BOOT INODE DEVICE`.
pub fn for_path(path: &Path) -> String {
    static BOOT_ID: LazyLock<String> = LazyLock::new(boot_id);
    format!("{} {}", *BOOT_ID, inode_and_device(path))
}

/// Whether the stamp of one file or directory was made on a network file system.
pub fn is_on_network(stamp: &str) -> bool {
    stamp.ends_with(NETWORK_DEVICE)
}

/// Like [`is_tree_shared`], for the stamp of the single file or directory `path`.
pub fn is_path_shared(stamp: &str, path: &Path, user: Option<User>) -> bool {
    let parts = stamp.split(' ').collect::<Vec<_>>().try_into();
    parts.is_ok_and(|parts| is_same_file(parts, path, user))
}

fn is_same_file([boot, inode, device]: [&str; 3], path: &Path, user: Option<User>) -> bool {
    fs::metadata(path).is_ok_and(|stat| {
        let is_same_machine = || !boot.is_empty() && boot == boot_id();
        let is_local = || device.parse() == Ok(stat.dev()) && is_same_machine();
        // A file server has as a local disk what its clients have as a network file system.
        let is_server = || {
            device == NETWORK_DEVICE
                && !ROOT_INODES.contains(&stat.ino())
                && (is_same_machine() || file_system::is_exported(stat.dev()))
        };
        inode.parse() == Ok(stat.ino())
            && (is_local() || file_system::is_shared(path) || is_server())
            && may_read(user, path)
    })
}

/// Whether `user` may read `path`, judging by the permission bits of the path and its ancestors.
/// `None` means this process's user.
pub fn may_read(user: Option<User>, path: &Path) -> bool {
    has_access(user, path, Access::READ_OK)
}

/// Like [`may_read`], but checks whether `user` may enter the directory `path`.
pub fn may_enter(user: Option<User>, path: &Path) -> bool {
    has_access(user, path, Access::EXEC_OK)
}

/// Like [`may_read`], but checks whether `user` may write to `path`.
pub fn may_write(user: Option<User>, path: &Path) -> bool {
    has_access(user, path, Access::WRITE_OK)
}

fn has_access(user: Option<User>, path: &Path, access: Access) -> bool {
    let Some((user, group)) = user else {
        return rustix::fs::access(path, access).is_ok();
    };
    let groups = [account::groups_of(user), vec![group]].concat();
    let has = |stat: Metadata, bit: u32| match (stat.uid() == user, groups.contains(&stat.gid())) {
        (true, _) => stat.mode() & bit << 6 != 0,
        (false, true) => stat.mode() & bit << 3 != 0,
        (false, false) => stat.mode() & bit != 0,
    };
    let may = |path: &Path, bit| user == 0 || fs::metadata(path).is_ok_and(|stat| has(stat, bit));
    let may_reach = |path: &Path| path.ancestors().skip(1).all(|directory| may(directory, 1));
    may(path, access.bits())
        && may_reach(path)
        && fs::canonicalize(path).is_ok_and(|path| may_reach(&path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_directory_matches_a_network_stamp_only_on_its_server() {
        let directory = tempfile::tempdir().unwrap();
        let stat = directory.path().metadata().unwrap();
        let matches = |boot: &str, inode: u64| {
            is_path_shared(&format!("{boot} {inode} network"), directory.path(), None)
        };
        assert_eq!(matches(&boot_id(), stat.ino()), !ROOT_INODES.contains(&stat.ino()));
        assert!(!matches(&boot_id(), stat.ino() + 1));
        assert!(!matches("other", stat.ino()) || file_system::is_exported(stat.dev()));
    }
}
