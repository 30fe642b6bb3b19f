//! A disk with the weaknesses of real ones, on top of temporary directories. It can also lose what
//! has not been synced.
//!
//! A power cut keeps any choice of the unsynced operations on names, as long as those on one name
//! stay in order, and a directory exists while it has entries. An unsynced file gets any of its
//! versions, or a part of one.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use allhands_originals::disk::{Disk, Kind, Machine, Open, RealDisk, simulate};
use allhands_os::proc::descriptor_path;
use rustix::fs::RenameFlags;
use rustix::io::Errno;

use crate::outputs::change::file_clock;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Weaknesses {
    /// An exchange succeeds as a plain rename, as in Docker on a Mac.
    pub(super) ignores_exchange: bool,
    /// A rename takes no flags, as on NFS.
    pub(super) lacks_flags: bool,
    pub(super) lacks_links: bool,
    pub(super) lacks_unnamed_files: bool,
    pub(super) ignores_case: bool,
    /// A name must be UTF-8 without a colon, as on exFAT.
    pub(super) refuses_names: bool,
    /// A file has another inode number at each look, as on sshfs.
    pub(super) renumbers: bool,
    /// Another machine uses the disk, and does not see this one's locks.
    pub(super) has_local_locks: bool,
    /// All files seem to be another user's.
    pub(super) maps_owner: bool,
    pub(super) clock_minutes_ahead: i8,
}

/// Runs before each operation that changes the disk. It gets the target if that is a plain rename.
pub(super) type Hook = Box<dyn FnMut(Option<&Path>) -> io::Result<()>>;

type NodeId = usize;
type Name = (NodeId, OsString);
type Version = (Vec<u8>, SystemTime);

struct Node {
    /// The first is durable. A directory has none.
    versions: Vec<Version>,
    /// The directory whose access list it has got.
    made_in: PathBuf,
    changed_at: u64,
}

/// What an operation relies on.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Fact {
    Name(Name),
    DirectoryExists(NodeId),
    Entries(NodeId),
}

struct Operation {
    effects: Vec<(Name, Option<NodeId>)>,
    needs: Vec<Fact>,
    provides: Vec<Fact>,
    is_durable: bool,
}

#[derive(Default)]
struct State {
    nodes: Vec<Node>,
    by_inode: BTreeMap<(u64, u64), NodeId>,
    /// The names as the last power cut has left them, and what has happened since.
    names: BTreeMap<Name, NodeId>,
    log: Vec<Operation>,
}

pub(super) struct SimulatedDisk {
    pub(super) weaknesses: Weaknesses,
    tops: Vec<PathBuf>,
    started: SystemTime,
    state: RefCell<State>,
    hook: RefCell<Option<Hook>>,
    ticks: Cell<u64>,
    boots: Cell<u64>,
    is_other_machine: Cell<bool>,
    pub(super) sync_count: Cell<u64>,
}

/// Ends the simulated program at once.
pub(super) fn kill() -> ! {
    resume_unwind(Box::new("killed"))
}

impl SimulatedDisk {
    /// Makes this thread use such a disk for the empty directories `tops`.
    pub(super) fn start(weaknesses: Weaknesses, tops: Vec<PathBuf>) -> &'static Self {
        let disk = Box::leak(Box::new(Self {
            weaknesses,
            tops,
            started: file_clock(),
            state: RefCell::default(),
            hook: RefCell::default(),
            ticks: Cell::default(),
            boots: Cell::default(),
            is_other_machine: Cell::default(),
            sync_count: Cell::default(),
        }));
        disk.tops.iter().for_each(|top| _ = disk.add_node(&top.metadata().unwrap(), top));
        simulate(disk);
        disk
    }

    pub(super) fn stop(&self) {
        simulate(&RealDisk);
        self.state.take();
    }

    /// Runs `work` with a hook. Returns `None` if that has killed it.
    pub(super) fn run<T>(&self, hook: Hook, work: impl FnOnce() -> T) -> Option<T> {
        self.hook.replace(Some(hook));
        let ended = catch_unwind(AssertUnwindSafe(work));
        self.hook.take();
        match ended {
            Err(panic) if panic.downcast_ref() != Some(&"killed") => resume_unwind(panic),
            ended => ended.ok(),
        }
    }

    pub(super) fn on_other_machine(&self, work: impl FnOnce()) {
        self.is_other_machine.set(true);
        work();
        self.is_other_machine.set(false);
    }

    /// The hook does not see the operations that it causes.
    fn before_change(&self, target: Option<&Path>) -> io::Result<()> {
        let Some(mut hook) = self.hook.take() else { return Ok(()) };
        let allowed = hook(target);
        self.hook.replace(Some(hook));
        allowed
    }

    fn tick(&self) -> u64 {
        self.ticks.update(|ticks| ticks + 1);
        self.ticks.get()
    }

    /// The real path for one that may be spelled in another way.
    pub(super) fn resolve(&self, path: &Path) -> PathBuf {
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
            return path.into();
        };
        if !self.weaknesses.ignores_case || path.symlink_metadata().is_ok() {
            return path.into();
        }
        let parent = self.resolve(parent);
        let mut names = RealDisk.list(&parent).unwrap_or_default().into_iter();
        parent.join(names.find(|other| other.eq_ignore_ascii_case(name)).as_deref().unwrap_or(name))
    }

    fn new_name(&self, path: &Path) -> io::Result<PathBuf> {
        let is_refused = path.file_name().unwrap().to_str().is_none_or(|name| name.contains(':'));
        match is_refused && self.weaknesses.refuses_names {
            true => Err(Errno::NOENT.into()),
            false => Ok(self.resolve(path)),
        }
    }

    fn add_node(&self, stat: &Metadata, made_in: &Path) -> NodeId {
        let mut state = self.state.borrow_mut();
        let empty = stat.is_file().then(|| (Vec::new(), stat.modified().unwrap()));
        let (id, changed_at) = (state.nodes.len(), self.tick());
        state.nodes.push(Node {
            versions: Vec::from_iter(empty),
            made_in: made_in.into(),
            changed_at,
        });
        state.by_inode.insert((stat.dev(), stat.ino()), id);
        id
    }

    fn node(&self, stat: &Metadata) -> Option<NodeId> {
        self.state.borrow().by_inode.get(&(stat.dev(), stat.ino())).copied()
    }

    /// Notes the present version of the file at the real `path`.
    fn observe(&self, path: &Path) -> Option<NodeId> {
        let stat = path.metadata().ok()?;
        let id = self.node(&stat)?;
        if stat.is_file() {
            let version = (fs::read(path).unwrap(), stat.modified().unwrap());
            let versions = &mut self.state.borrow_mut().nodes[id].versions;
            versions.extend((versions.last() != Some(&version)).then_some(version));
        }
        Some(id)
    }

    /// Does `change`, and logs what it has done to the real `paths`.
    fn log<T>(&self, paths: &[&Path], change: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let before: Vec<_> = paths.iter().filter_map(|path| self.observe(path)).collect();
        let done = change()?;
        let mut operation = Operation {
            effects: Vec::new(),
            needs: Vec::new(),
            provides: Vec::new(),
            is_durable: false,
        };
        operation.needs.extend(before.into_iter().map(Fact::Entries));
        for path in paths {
            let parent = self.observe(path.parent().unwrap()).unwrap();
            let (name, node) = ((parent, path.file_name().unwrap().to_owned()), self.observe(path));
            let folded = Fact::Name((parent, name.1.to_ascii_lowercase()));
            operation.needs.extend([folded.clone(), Fact::DirectoryExists(parent)]);
            operation.provides.extend([folded, Fact::Entries(parent)]);
            operation.provides.extend(node.map(Fact::DirectoryExists));
            operation.effects.push((name, node));
            node.inspect(|id| self.state.borrow_mut().nodes[*id].changed_at = self.tick());
        }
        self.state.borrow_mut().log.push(operation);
        Ok(done)
    }

    fn make_durable(&self, path: &Path) {
        let Some(id) = self.observe(path) else { return };
        let State { nodes, log, .. } = &mut *self.state.borrow_mut();
        let versions = &mut nodes[id].versions;
        versions.drain(..versions.len().saturating_sub(1));
        for operation in log {
            operation.is_durable |= operation.provides.contains(&Fact::Entries(id));
        }
    }

    /// Makes the user's change of `path` durable.
    pub(super) fn sync_for_user(&self, path: &Path) {
        self.resolve(path).ancestors().for_each(|path| self.make_durable(path));
    }

    /// Writes a file as the user, who syncs it. Editors rename a new file over the old one.
    pub(super) fn write_as_user(&self, path: &Path, text: &str, is_in_place: bool) {
        let missing = path.ancestors().skip(1).take_while(|it| self.stat(it).is_err());
        for directory in missing.collect::<Vec<_>>().into_iter().rev() {
            self.make_directory(directory, 0o777).unwrap();
        }
        let written = if is_in_place { path.into() } else { path.with_file_name("saved") };
        if self.stat(&written).is_err() {
            self.open(&written, Open::New(0o666)).unwrap();
        }
        fs::write(self.resolve(&written), text).unwrap();
        let id = self.observe(&self.resolve(&written)).unwrap();
        self.state.borrow_mut().nodes[id].changed_at = self.tick();
        if !is_in_place {
            self.rename(&written, path, RenameFlags::empty()).unwrap();
        }
        self.sync_for_user(path);
    }

    pub(super) fn made_in(&self, path: &Path) -> PathBuf {
        let id = self.node(&self.stat(path).unwrap()).unwrap();
        self.state.borrow().nodes[id].made_in.clone()
    }

    /// Cuts the power, and starts the machine again.
    pub(super) fn cut_power(&self, seed: u64) {
        let mut dice = blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof();
        let mut roll = |sides: usize| {
            let mut bytes = [0; 4];
            dice.fill(&mut bytes);
            u32::from_le_bytes(bytes) as usize % sides
        };
        self.boots.update(|boots| boots + 1);
        self.tops.iter().for_each(|top| self.remove_files(top));
        let mut state = self.state.borrow_mut();
        let (mut needed, mut survivors) = (BTreeSet::new(), Vec::new());
        let survival_tenths = roll(11);
        for operation in std::mem::take(&mut state.log).into_iter().rev() {
            let is_needed = operation.provides.iter().any(|fact| needed.contains(fact));
            if operation.is_durable || is_needed || roll(10) < survival_tenths {
                needed.extend(operation.needs);
                survivors.push(operation.effects);
            }
        }
        for (name, node) in survivors.into_iter().rev().flatten() {
            match node {
                Some(node) => state.names.insert(name, node),
                None => state.names.remove(&name),
            };
        }
        for Node { versions, .. } in state.nodes.iter_mut().filter(|it| it.versions.len() > 1) {
            let durable_bytes = versions[0].0.len();
            let (mut bytes, modified) = versions.swap_remove(roll(versions.len()));
            if roll(4) == 0 {
                bytes.truncate(roll(bytes.len() + 1).max(durable_bytes));
            }
            *versions = vec![(bytes, modified)];
        }
        let mut written = BTreeMap::new();
        self.tops.iter().enumerate().for_each(|(id, top)| state.rebuild(id, top, &mut written));
    }

    /// Directories stay, so that those which survive keep their inodes.
    fn remove_files(&self, directory: &Path) {
        for path in RealDisk.list(directory).unwrap().into_iter().map(|name| directory.join(name)) {
            if path.is_dir() {
                self.remove_files(&path);
            } else {
                self.observe(&path);
                fs::remove_file(path).unwrap();
            }
        }
    }
}

impl State {
    fn rebuild(&mut self, id: NodeId, directory: &Path, written: &mut BTreeMap<NodeId, PathBuf>) {
        let inode = |path: &Path| path.metadata().map(|stat| (stat.dev(), stat.ino())).unwrap();
        for name in RealDisk.list(directory).unwrap() {
            let path = directory.join(&name);
            if self.names.get(&(id, name)) != self.by_inode.get(&inode(&path)) {
                fs::remove_dir_all(path).unwrap();
            }
        }
        let entries = self.names.iter().filter(|((parent, _), _)| *parent == id);
        let entries = entries.map(|((_, name), node)| (directory.join(name), *node));
        for (path, node) in entries.collect::<Vec<_>>() {
            match (self.nodes[node].versions.first(), written.get(&node)) {
                (None, _) => {
                    fs::create_dir_all(&path).unwrap();
                    self.rebuild(node, &path, written);
                }
                (Some(_), Some(other_name)) => fs::hard_link(other_name, &path).unwrap(),
                (Some((bytes, modified)), None) => {
                    fs::write(&path, bytes).unwrap();
                    File::open(&path).unwrap().set_modified(*modified).unwrap();
                }
            }
            self.by_inode.insert(inode(&path), node);
            written.insert(node, path);
        }
    }
}

impl Disk for SimulatedDisk {
    fn kind(&self, _: &Path) -> Kind {
        let Weaknesses {
            ignores_exchange, lacks_flags, lacks_links, refuses_names, renumbers, ..
        } = self.weaknesses;
        if self.weaknesses.has_local_locks {
            Kind::Shared
        } else if ignores_exchange || lacks_flags || lacks_links || refuses_names || renumbers {
            Kind::Local
        } else {
            Kind::Native
        }
    }

    fn machine(&self) -> Machine {
        let name = if self.is_other_machine.get() { "there" } else { "here" };
        Machine {
            host_name: name.into(),
            id: name.into(),
            boot_id: format!("{name} {}", self.boots.get()),
        }
    }

    fn stat(&self, path: &Path) -> io::Result<Metadata> {
        RealDisk.stat(&self.resolve(path))
    }

    fn inode(&self, stat: &Metadata) -> u64 {
        if self.weaknesses.renumbers { self.tick() } else { self.node(stat).unwrap() as u64 }
    }

    fn owner(&self, stat: &Metadata) -> u32 {
        stat.uid() + u32::from(self.weaknesses.maps_owner)
    }

    fn changed_at(&self, stat: &Metadata) -> SystemTime {
        let ticks = self.state.borrow().nodes[self.node(stat).unwrap()].changed_at;
        let minutes = |count: i8| Duration::from_secs(60 * count.max(0) as u64);
        let ahead = self.weaknesses.clock_minutes_ahead;
        self.started + minutes(ahead) - minutes(-ahead) + Duration::from_nanos(ticks)
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<OsString>> {
        RealDisk.list(&self.resolve(directory))
    }

    fn open(&self, path: &Path, how: Open) -> io::Result<File> {
        let Open::New(_) = how else { return RealDisk.open(&self.resolve(path), how) };
        self.before_change(None)?;
        let path = self.new_name(path)?;
        self.log(&[&path], || {
            let file = RealDisk.open(&path, how)?;
            self.add_node(&file.metadata()?, path.parent().unwrap());
            Ok(file)
        })
    }

    fn create_unnamed(&self, directory: &Path, mode: u32) -> io::Result<File> {
        if self.weaknesses.lacks_unnamed_files || self.weaknesses.lacks_links {
            return Err(Errno::OPNOTSUPP.into());
        }
        self.before_change(None)?;
        let file = RealDisk.create_unnamed(&self.resolve(directory), mode)?;
        self.add_node(&file.metadata()?, directory);
        Ok(file)
    }

    fn link_unnamed(&self, file: &File, path: &Path) -> io::Result<()> {
        self.before_change(None)?;
        let path = self.new_name(path)?;
        self.log(&[&path], || RealDisk.link_unnamed(file, &path))
    }

    fn write_at(&self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.before_change(None)?;
        RealDisk.write_at(file, bytes, offset)?;
        self.observe(&descriptor_path(file.as_fd()));
        Ok(())
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        if self.weaknesses.lacks_links {
            return Err(Errno::PERM.into());
        }
        self.before_change(None)?;
        let to = self.new_name(to)?;
        self.log(&[&to], || RealDisk.link(&self.resolve(from), &to))
    }

    fn symlink(&self, _: &Path, _: &Path) -> io::Result<()> {
        Err(Errno::PERM.into())
    }

    fn rename(&self, from: &Path, to: &Path, mut flags: RenameFlags) -> io::Result<()> {
        if self.weaknesses.lacks_flags && !flags.is_empty() {
            return Err(Errno::INVAL.into());
        }
        flags.set(
            RenameFlags::EXCHANGE,
            flags == RenameFlags::EXCHANGE && !self.weaknesses.ignores_exchange,
        );
        self.before_change(flags.is_empty().then_some(to))?;
        let (from, to) = (self.resolve(from), self.new_name(to)?);
        self.log(&[&from, &to], || RealDisk.rename(&from, &to, flags))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let path = self.resolve(path);
        RealDisk.stat(&path)?;
        self.before_change(None)?;
        self.log(&[&path], || RealDisk.remove_file(&path))
    }

    fn make_directory(&self, path: &Path, mode: u32) -> io::Result<()> {
        self.before_change(None)?;
        let path = self.new_name(path)?;
        self.log(&[&path], || {
            RealDisk.make_directory(&path, mode)?;
            self.add_node(&path.metadata()?, path.parent().unwrap());
            Ok(())
        })
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        self.before_change(None)?;
        let path = self.resolve(path);
        self.log(&[&path], || RealDisk.remove_directory(&path))
    }

    fn sync(&self, file: &File) -> io::Result<()> {
        self.before_change(None)?;
        self.sync_count.update(|count| count + 1);
        self.make_durable(&descriptor_path(file.as_fd()));
        Ok(())
    }
}
