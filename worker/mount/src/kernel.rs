//! Translates the kernel's requests into operations on the [tree](crate::tree). The kernel handles
//! locks itself, and does without the operations that are missing here.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use allhands_os::sync::Mutex;
use fuser::{
    Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, InitFlags,
    IoctlFlags, KernelConfig, LockOwner, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr,
    ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyOpen,
    ReplyStatfs, ReplyWrite, Request, SecurityContext, SetAttr, TimeOrNow, WriteFlags,
};

use rustix::fs::OFlags;

use crate::files::Change;
use crate::listings::Need;
use crate::node::{Body, Directory, NodeId, now};
use crate::tree::{Caching, Listing, Result, SharedTree, Tree};

const CACHE_TIME: Duration = Duration::from_secs(365 * 24 * 3600);

/// How many reads and writes the kernel may have open. It lowers this for users other than root.
const BACKGROUND_REQUESTS_MAX: u16 = 1024;

#[derive(Debug)]
pub(crate) struct Requests {
    tree: SharedTree,
    /// What each open directory had when it was read from the start.
    listings: Mutex<BTreeMap<u64, Listing>>,
}

impl Requests {
    pub(crate) fn new(tree: SharedTree) -> Self {
        Self { tree, listings: Mutex::default() }
    }

    fn reply_with_node(
        &self,
        request: &Request,
        reply: ReplyEntry,
        find: impl FnOnce(&mut Tree) -> Result<NodeId>,
    ) {
        let found =
            self.tree.with(|tree| find(tree).and_then(|id| tree.hand_out(request.pid(), id)));
        reply_with_entry(reply, found);
    }
}

fn reply_with_entry(reply: ReplyEntry, found: Result<(FileAttr, Caching)>) {
    match found {
        Ok((attributes, caching)) => {
            let (attribute_time, name_time) = match caching {
                Caching::All => (CACHE_TIME, CACHE_TIME),
                Caching::Attributes => (CACHE_TIME, Duration::ZERO),
                Caching::Name => (Duration::ZERO, CACHE_TIME),
            };
            reply.entry_with_ttls(&attribute_time, &name_time, &attributes, Generation(0));
        }
        Err(errno) => reply.error(errno),
    }
}

const fn to_flags(OpenFlags(flags): OpenFlags) -> OFlags {
    OFlags::from_bits_retain(flags as u32)
}

fn reply_with_attributes(reply: ReplyAttr, attributes: Result<FileAttr>) {
    match attributes {
        Ok(attributes) => reply.attr(&CACHE_TIME, &attributes),
        Err(errno) => reply.error(errno),
    }
}

fn reply_with_bytes(reply: ReplyData, bytes: Result<&[u8]>) {
    match bytes {
        Ok(bytes) => reply.data(bytes),
        Err(errno) => reply.error(errno),
    }
}

fn confirm(reply: ReplyEmpty, done: Result<()>) {
    match done {
        Ok(()) => reply.ok(),
        Err(errno) => reply.error(errno),
    }
}

impl Filesystem for Requests {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        _ = config.set_max_background(BACKGROUND_REQUESTS_MAX);
        // The kernel then gathers small writes, and dates the files itself.
        config
            .add_capabilities(InitFlags::FUSE_WRITEBACK_CACHE)
            .map_err(|_| io::Error::other("the kernel's FUSE cannot cache writes"))
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let (thread, need, name) = (request.pid(), Need::name(parent.0, name), name.to_owned());
        self.tree.when_listed([need], move |tree, listed| {
            let find = |tree: &mut Tree| {
                tree.look_up((parent.0, &name)).and_then(|id| tree.hand_out(thread, id))
            };
            reply_with_entry(reply, listed.and_then(|()| tree.with(find)));
        });
    }

    fn forget(&self, _: &Request, inode: INodeNo, references: u64) {
        self.tree.with(|tree| tree.forget(inode.0, references));
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply_with_attributes(reply, self.tree.with(|tree| tree.attributes(inode.0)));
    }

    fn setattr(
        &self,
        request: &Request,
        INodeNo(inode): INodeNo,
        changes: SetAttr,
        _: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        let SetAttr { mode, uid, gid, size, atime: accessed, mtime: modified, .. } = changes;
        let set = self.tree.with(|tree| {
            let before = tree.attributes(inode)?;
            let mode = mode.map_or(before.perm, |mode| mode.bits());
            let to_time =
                |time| if let TimeOrNow::SpecificTime(time) = time { time } else { now() };
            let modified = modified.map_or(before.mtime, to_time);
            let owner = (uid.unwrap_or(before.uid), gid.unwrap_or(before.gid));
            // The kernel sends the times of each file that is renamed or linked.
            if size.is_some()
                || accessed.is_some_and(|time| to_time(time) != before.atime)
                || (mode, modified, owner) != (before.perm, before.mtime, (before.uid, before.gid))
            {
                let node = tree.writable_node(request.pid(), inode)?;
                node.accessed = Some(accessed.map_or(before.atime, to_time));
                (node.mode, node.modified, node.changed) = (mode, modified, now());
                node.owner = Some(owner);
                let usage = node.usage_without_write();
                tree.note_change(inode, usage);
            }
            Ok(())
        });
        let tree = self.tree.clone();
        let finish = move |done: Result<()>| {
            reply_with_attributes(
                reply,
                done.and_then(|()| tree.with(|tree| tree.attributes(inode))),
            )
        };
        match (set, size) {
            (Ok(()), Some(bytes)) => self.tree.change(inode, Change::Resize(bytes), finish),
            (set, _) => finish(set),
        }
    }

    fn readlink(&self, _: &Request, inode: INodeNo, reply: ReplyData) {
        self.tree.with(|tree| match tree.node(inode.0).map(|node| &node.body) {
            Ok(Body::Link(target)) => reply.data(target.as_bytes()),
            _ => reply.error(Errno::EINVAL),
        });
    }

    fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        _umask: Mode,
        _device: u32,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let body = match kind {
            FileType::RegularFile => None,
            FileType::NamedPipe | FileType::Socket => Some(Body::Special(kind)),
            _ => return reply.error(Errno::EPERM),
        };
        self.reply_with_node(request, reply, |tree| {
            tree.create((parent.0, name), body, mode.bits())
        });
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _umask: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let body = Some(Body::Directory(Directory::default()));
        self.reply_with_node(request, reply, |tree| {
            tree.create((parent.0, name), body, mode.bits())
        });
    }

    fn symlink(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let body = Some(Body::Link(target.into()));
        self.reply_with_node(request, reply, |tree| tree.create((parent.0, name), body, 0o777));
    }

    fn link(
        &self,
        request: &Request,
        inode: INodeNo,
        parent: INodeNo,
        name: &OsStr,
        reply: ReplyEntry,
    ) {
        self.reply_with_node(request, reply, |tree| {
            tree.link(request.pid(), inode.0, (parent.0, name))
        });
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        confirm(reply, self.tree.with(|tree| tree.remove((parent.0, name))));
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let (need, name) = (Need::contents(parent.0, name), name.to_owned());
        self.tree.when_listed([need], move |tree, listed| {
            confirm(reply, listed.and_then(|()| tree.with(|tree| tree.remove((parent.0, &name)))));
        });
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        // The kernel has made sure that nothing is replaced if that is asked for.
        if !RenameFlags::RENAME_NOREPLACE.contains(flags) {
            return reply.error(Errno::EINVAL);
        }
        let needs = [Need::contents(parent.0, name), Need::contents(new_parent.0, new_name)];
        let (name, new_name) = (name.to_owned(), new_name.to_owned());
        self.tree.when_listed(needs, move |tree, listed| {
            let rename =
                |tree: &mut Tree| tree.rename((parent.0, &name), (new_parent.0, &new_name));
            confirm(reply, listed.and_then(|()| tree.with(rename)));
        });
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _umask: Mode,
        flags: OpenFlags,
        _: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let created = self.tree.with(|tree| {
            let id = tree.create((parent.0, name), None, mode.bits())?;
            let (attributes, _) = tree.hand_out(request.pid(), id)?;
            Ok((attributes, tree.open_new(request.pid(), id, to_flags(flags))?))
        });
        match created {
            Ok((attributes, handle)) => reply.created(
                &CACHE_TIME,
                &attributes,
                Generation(0),
                FileHandle(handle),
                FopenFlags::FOPEN_KEEP_CACHE,
            ),
            Err(errno) => reply.error(errno),
        }
    }

    fn open(&self, request: &Request, inode: INodeNo, flags: OpenFlags, _: bool, reply: ReplyOpen) {
        match self.tree.with(|tree| tree.open(request.pid(), inode.0, to_flags(flags))) {
            Ok(handle) => reply.opened(FileHandle(handle), FopenFlags::FOPEN_KEEP_CACHE),
            Err(errno) => reply.error(errno),
        }
    }

    fn read(
        &self,
        _: &Request,
        inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        self.tree.read((inode.0, handle.0), offset, size, |bytes| reply_with_bytes(reply, bytes));
    }

    fn write(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        bytes: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let length = bytes.len() as u32;
        self.tree.change(inode.0, Change::Write { offset, bytes }, move |done| match done {
            Ok(()) => reply.written(length),
            Err(errno) => reply.error(errno),
        });
    }

    fn release(
        &self,
        _: &Request,
        inode: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        self.tree.with(|tree| tree.close(inode.0, handle.0));
        reply.ok();
    }

    fn opendir(&self, _: &Request, inode: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        self.tree.when_listed([Need::Names(inode.0)], |tree, listed| match listed {
            Ok(()) => reply.opened(FileHandle(tree.with(Tree::next_number)), FopenFlags::empty()),
            Err(errno) => reply.error(errno),
        });
    }

    fn readdir(
        &self,
        _: &Request,
        inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let known = self.listings.lock().remove(&handle.0).filter(|_| offset > 0);
        let list = || self.tree.with(|tree| tree.list_with_numbers(inode.0));
        let listing = match known.map_or_else(list, Ok) {
            Ok(listing) => listing,
            Err(errno) => return reply.error(errno),
        };
        let rest = listing.get(offset as usize..).unwrap_or_default();
        for (next, (name, kind, node)) in (offset + 1..).zip(rest) {
            if reply.add(INodeNo(*node), next, *kind, name) {
                break;
            }
        }
        self.listings.lock().insert(handle.0, listing);
        reply.ok();
    }

    fn releasedir(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        reply: ReplyEmpty,
    ) {
        self.listings.lock().remove(&handle.0);
        reply.ok();
    }

    /// Describes the disk to which tasks write.
    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let layer = self.tree.with(|tree| Some(Arc::clone(&tree.nodes.values().next()?.layer)));
        let disk = layer.and_then(|layer| {
            layer.config.storage.ancestors().find_map(|path| rustix::fs::statvfs(path).ok())
        });
        let Some(disk) = disk else { return reply.error(Errno::ENOENT) };
        let [block, name, fragment] =
            [disk.f_bsize, disk.f_namemax, disk.f_frsize].map(|it| it as u32);
        reply.statfs(
            disk.f_blocks,
            disk.f_bfree,
            disk.f_bavail,
            disk.f_files,
            disk.f_ffree,
            block,
            name,
            fragment,
        );
    }

    /// Python asks each file that it opens whether it is a terminal.
    fn ioctl(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: IoctlFlags,
        _: u32,
        _: &[u8],
        _: u32,
        reply: ReplyIoctl,
    ) {
        reply.error(Errno::ENOTTY);
    }
}
