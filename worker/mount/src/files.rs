//! Opens, reads and changes files. Whatever needs another machine is done on the worker's runtime,
//! and answers the kernel from there.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use allhands_common::wire::folder::{Usage, Writing};
use allhands_os::cell::monotonic_us;
use allhands_os::disk::is_full;
use allhands_worker::folder::mount::Fault;
use fuser::Errno;
use rustix::fs::OFlags;
use tokio::task::spawn_blocking;

use crate::node::{Body, Data, LayerState, Node, NodeId, Pages};
use crate::tree::{Result, SharedTree, Tree};

/// The handles of all descriptors, except those of common inodes, which are numbered.
const READER: u64 = 0;
const WRITER: u64 = 1;

/// The most bytes of a written file that stays in memory, and of all those of a layer.
const MEMORY_FILE_BYTES_MAX: u64 = 64 << 10;
const MEMORY_BYTES_MAX: u64 = 16 << 20;

#[derive(Debug, Clone, Copy)]
pub(crate) enum Change<B> {
    Write { offset: u64, bytes: B },
    Resize(u64),
}

impl<B: AsRef<[u8]>> Change<B> {
    /// The length of a file that has had `before` bytes.
    fn length_after(&self, before: u64) -> u64 {
        match self {
            Self::Write { offset, bytes } => before.max(offset + bytes.as_ref().len() as u64),
            Self::Resize(bytes) => *bytes,
        }
    }

    /// What this makes of a file that was opened for `writing`.
    fn writing_after(&self, writing: Writing) -> Writing {
        // The kernel writes whole pages, and so repeats what precedes an append on its page.
        let page_of = |offset: u64| offset / rustix::param::page_size() as u64;
        match (self, writing) {
            (Self::Resize(0), _) => Writing::Anew,
            (Self::Resize(_), Writing::None | Writing::Appended { .. }) => Writing::Edited,
            (Self::Write { offset, .. }, Writing::Appended { after_bytes })
                if page_of(*offset) < page_of(after_bytes) =>
            {
                Writing::Edited
            }
            _ => writing,
        }
    }
}

impl Tree {
    /// Returns the handle of the new descriptor.
    pub(crate) fn open(&mut self, thread: u32, inode: u64, flags: OFlags) -> Result<u64> {
        let id = self.common.node_of(thread, inode).unwrap_or(inode);
        if let Ok(node) = self.node(id) {
            match flags.contains(OFlags::APPEND) {
                true => node.usage.may_be_read |= flags.contains(OFlags::RDWR),
                false if flags & OFlags::ACCMODE == OFlags::WRONLY => {}
                false => node.usage.read_at_us = Some(monotonic_us()),
            }
            // To read a file after appending to it is to read the rows of others too.
            let usage = node.usage;
            if usage.read_at_us.is_some() && matches!(usage.writing, Writing::Appended { .. }) {
                self.note_change(id, usage);
            }
        }

        if flags & OFlags::ACCMODE != OFlags::RDONLY {
            let bytes = self.attributes(inode)?.size;
            let writing = match flags.contains(OFlags::APPEND) {
                true => Writing::Appended { after_bytes: bytes },
                false => Writing::Edited,
            };
            return self.open_for_writing(thread, inode, writing);
        }
        let Some((file, _)) = self.common.get(inode) else { return Ok(READER) };
        let ids = self.common.node_of(thread, inode).map_or(0..=NodeId::MAX, |id| id..=id);
        let has_file =
            |node: &Node| matches!(node.body, Body::File(Data::Folder(it)) if it == file);
        let nodes = self.nodes.range(ids).filter(|(_, node)| has_file(node));
        let nodes = nodes.map(|(id, node)| (*id, Arc::clone(&node.layer))).collect();
        let handle = self.next_number();
        self.common.readers.insert(handle, nodes);
        Ok(handle)
    }

    /// Like [`Self::open`], for a file that is being created.
    pub(crate) fn open_new(&mut self, thread: u32, id: NodeId, flags: OFlags) -> Result<u64> {
        let writing = if flags.contains(OFlags::EXCL) {
            // On one machine, a second task would have failed to create it.
            Writing::Unknown
        } else if flags.contains(OFlags::TRUNC) {
            Writing::Anew
        } else if flags.contains(OFlags::APPEND) {
            Writing::Appended { after_bytes: 0 }
        } else {
            Writing::Unknown
        };

        let handle = self.open_for_writing(thread, id, writing)?;
        let may_be_read = flags.contains(OFlags::APPEND | OFlags::RDWR);
        self.note_change(id, Usage { writing, read_at_us: None, may_be_read });
        Ok(handle)
    }

    fn open_for_writing(&mut self, thread: u32, inode: u64, writing: Writing) -> Result<u64> {
        let has_common_reader = self.common.has_reader(inode);
        let node = self.writable_node(thread, inode)?;
        if has_common_reader {
            node.pages = Pages::Split;
        }
        node.usage.writing = writing;
        node.layer.note_writer(inode);
        Ok(WRITER)
    }

    pub(crate) fn close(&mut self, inode: u64, handle: u64) {
        self.common.readers.remove(&handle);
        if let (WRITER, Ok(node)) = (handle, self.node(inode)) {
            let writers = &mut node.layer.records.lock().writers;
            if let Some(at) = writers.iter().position(|other| *other == inode) {
                writers.swap_remove(at);
            }
        }
    }

    /// Makes a change in memory, and returns whether the file is small enough for that. If it is
    /// not, it has been moved to the disk.
    fn change_in_memory(&mut self, id: NodeId, change: Change<&[u8]>) -> io::Result<bool> {
        let Ok(Node { body: Body::File(data), layer, pages, usage, .. }) = self.node(id) else {
            return Ok(false);
        };
        // A file that is emptied needs no copy, but another change may be making one.
        if let (Data::Folder(_), Change::Resize(0)) = (&data, change)
            && *pages != Pages::Split
            && layer.copy_turn.try_lock().is_ok()
        {
            *data = Data::Memory(Arc::default());
        }
        let Data::Memory(contents) = data else { return Ok(false) };

        let before = contents.len() as u64;
        let length = change.length_after(before);
        let growth = length.saturating_sub(before);
        if length > MEMORY_FILE_BYTES_MAX
            || growth > 0 && layer.memory_bytes.fetch_add(growth, Relaxed) > MEMORY_BYTES_MAX
        {
            let path = layer.storage_path(id);
            std::fs::write(&path, &**contents)?;
            *data = Data::Disk { path, bytes: before };
            return Ok(false);
        }

        let contents = Arc::make_mut(contents);
        contents.resize(length as usize, 0);
        if let Change::Write { offset, bytes } = change {
            contents[offset as usize..][..bytes.len()].copy_from_slice(bytes);
        }
        usage.writing = change.writing_after(usage.writing);
        let usage = *usage;
        self.note_change(id, usage);
        Ok(true)
    }

    fn data(&mut self, id: NodeId) -> Result<(Data, Arc<LayerState>)> {
        let Node { body: Body::File(data), layer, .. } = self.node(id)? else {
            return Err(Errno::EINVAL);
        };
        Ok((data.clone(), Arc::clone(layer)))
    }

    /// The contents behind a descriptor, and the layers to which it may belong.
    fn data_of_descriptor(
        &mut self,
        inode: u64,
        handle: u64,
    ) -> Result<(Data, Vec<Arc<LayerState>>)> {
        match self.common.get(inode).zip(self.common.readers.get(&handle)) {
            Some(((file, _), nodes)) => {
                Ok((Data::Folder(file), nodes.iter().map(|(_, layer)| Arc::clone(layer)).collect()))
            }
            None => self.data(inode).map(|(data, layer)| (data, vec![layer])),
        }
    }
}

impl SharedTree {
    pub(crate) fn read(
        &self,
        (inode, handle): (u64, u64),
        offset: u64,
        size: u32,
        reply: impl FnOnce(Result<&[u8]>) + Send + 'static,
    ) {
        let (data, layers) = match self.with(|tree| tree.data_of_descriptor(inode, handle)) {
            Ok(found) => found,
            Err(errno) => return reply(Err(errno)),
        };
        let range = offset..data.bytes().min(offset + u64::from(size));
        match data {
            _ if range.is_empty() => reply(Ok(&[])),
            Data::Memory(bytes) => reply(Ok(&bytes[range.start as usize..range.end as usize])),
            Data::Disk { path, .. } => {
                let mut bytes = vec![0; (range.end - offset) as usize];
                match File::open(&path).and_then(|file| file.read_exact_at(&mut bytes, offset)) {
                    Ok(()) => reply(Ok(&bytes)),
                    Err(error) => self.fail(layers, disk_fault(&path, &error), |it| reply(Err(it))),
                }
            }
            Data::Folder(file) => match self.contents.read_stored(file, range.clone()) {
                Some(bytes) => reply(Ok(&bytes)),
                None => {
                    let contents = Arc::clone(&self.contents);
                    let read = async move { contents.read(file, range).await.map_err(fetch_fault) };
                    self.spawn(layers, read, |read| reply(read.as_deref().map_err(|errno| *errno)));
                }
            },
        }
    }

    pub(crate) fn change(
        &self,
        id: NodeId,
        change: Change<&[u8]>,
        reply: impl FnOnce(Result<()>) + Send + 'static,
    ) {
        let (in_memory, data) =
            self.with(|tree| (tree.change_in_memory(id, change), tree.data(id)));
        let (data, layer) = match data {
            Ok(found) => found,
            Err(errno) => return reply(Err(errno)),
        };

        let changed = match (in_memory, data) {
            (Ok(true), _) => Ok(()),
            (Err(error), _) => Err(disk_fault(&layer.storage_path(id), &error)),
            (Ok(false), Data::Disk { path, .. }) => self.change_on_disk(id, &path, change),
            (Ok(false), Data::Folder(_) | Data::Memory(_)) => {
                let change = match change {
                    Change::Write { offset, bytes } => {
                        Change::Write { offset, bytes: bytes.to_vec() }
                    }
                    Change::Resize(bytes) => Change::Resize(bytes),
                };
                let work = self.clone().copy_and_change(id, Arc::clone(&layer), change);
                return self.spawn(vec![layer], work, reply);
            }
        };
        match changed {
            Ok(()) => reply(Ok(())),
            Err(fault) => self.fail(vec![layer], fault, |errno| reply(Err(errno))),
        }
    }

    fn change_on_disk(
        &self,
        id: NodeId,
        path: &Path,
        change: Change<impl AsRef<[u8]>>,
    ) -> std::result::Result<(), Fault> {
        let changed = open_for_writing(path).and_then(|file| match &change {
            Change::Write { offset, bytes } => file.write_all_at(bytes.as_ref(), *offset),
            Change::Resize(bytes) => file.set_len(*bytes),
        });
        changed.map_err(|error| disk_fault(path, &error))?;
        self.with(|tree| {
            let Ok(Node { body: Body::File(Data::Disk { bytes: length, .. }), usage, .. }) =
                tree.node(id)
            else {
                return;
            };

            usage.writing = change.writing_after(usage.writing);
            *length = change.length_after(*length);
            let usage = *usage;
            tree.note_change(id, usage);
        });
        Ok(())
    }

    /// Makes the first change to a file of the folder. Databases open their files for writing even
    /// to read them, so a file is copied only now.
    async fn copy_and_change(
        self,
        id: NodeId,
        layer: Arc<LayerState>,
        change: Change<Vec<u8>>,
    ) -> std::result::Result<(), Fault> {
        let _turn = layer.copy_turn.lock().await;
        let path = layer.storage_path(id);
        if self.with(|tree| tree.node(id).is_ok_and(|node| node.pages == Pages::Split)) {
            self.with(|tree| tree.common.excludes_outputs = true);
            return Err(Fault::Outdated);
        }
        if let Ok((Data::Folder(file), _)) = self.with(|tree| tree.data(id)) {
            let bytes = match change {
                Change::Write { .. } => file.size_bytes,
                Change::Resize(bytes) => file.size_bytes.min(bytes),
            };
            let copy = open_for_writing(&path).map_err(|error| disk_fault(&path, &error))?;
            self.contents.copy(file, bytes, &copy.into()).await.map_err(fetch_fault)?;
            let data = Data::Disk { path: Arc::clone(&path), bytes };
            _ = self.with(|tree| tree.node(id).map(|node| node.body = Body::File(data)));
        }

        // Another change may have emptied the file meanwhile.
        let finish = move || {
            let borrowed = match &change {
                Change::Write { offset, bytes } => {
                    Change::Write { offset: *offset, bytes: &bytes[..] }
                }
                Change::Resize(bytes) => Change::Resize(*bytes),
            };
            match self.with(|tree| tree.change_in_memory(id, borrowed)) {
                Ok(true) => Ok(()),
                Ok(false) => self.change_on_disk(id, &path, borrowed),
                Err(error) => Err(disk_fault(&path, &error)),
            }
        };
        let changed = spawn_blocking(finish).await;
        changed.map_err(|error| Fault::Failed(error.to_string()))?
    }

    /// Replies with the result of `work`. If that fails, the executors of `layers` are killed
    /// first.
    pub(crate) fn spawn<T: Send>(
        &self,
        layers: Vec<Arc<LayerState>>,
        work: impl Future<Output = std::result::Result<T, Fault>> + Send + 'static,
        reply: impl FnOnce(Result<T>) + Send + 'static,
    ) {
        self.contents.runtime().spawn(async move {
            let all_killed = async {
                for layer in &layers {
                    layer.config.alarm.killed().await;
                }
            };
            let done = tokio::select! {
                done = work => done,
                () = all_killed, if !layers.is_empty() => return reply(Err(Errno::EIO)),
            };
            match done {
                Ok(value) => reply(Ok(value)),
                Err(fault) => {
                    for layer in &layers {
                        layer.config.alarm.raise(fault.clone()).await;
                    }
                    reply(Err(Errno::EIO));
                }
            }
        });
    }

    fn fail(
        &self,
        layers: Vec<Arc<LayerState>>,
        fault: Fault,
        reply: impl FnOnce(Errno) + Send + 'static,
    ) {
        self.spawn(layers, async { Err(fault) }, |_: Result<()>| reply(Errno::EIO));
    }
}

fn open_for_writing(path: &Path) -> io::Result<File> {
    File::options().write(true).create(true).truncate(false).open(path)
}

fn fetch_fault(cause: String) -> Fault {
    Fault::Failed(format!("a task has opened a file that its worker cannot get: {cause}"))
}

fn disk_fault(path: &Path, error: &io::Error) -> Fault {
    let directory = path.parent().unwrap_or(path).display();
    Fault::Failed(match is_full(error) {
        true => format!(
            "the worker's disk was full while the task ran, in {directory}: free space there, or let \
             the task write less"
        ),
        false => format!("the worker cannot keep a task's file in {directory}: {error}"),
    })
}
