//! A wrapper around the real disk that calls a hook before each operation. The hook can make the
//! operation fail.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use allhands_os::disk::{Access, Disk, DiskFile, RealDisk};
use allhands_os::sync::Mutex;

/// One disk operation. Files are identified by numbers, which they keep when they are renamed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    Create { file: u64, path: PathBuf },
    Open { path: PathBuf, access: Access },
    Rename { file: u64, from: PathBuf, to: PathBuf },
    Remove { path: PathBuf },
    List { path: PathBuf },
    SyncDirectory { path: PathBuf },
    Allocate { file: u64, bytes: Range<u64> },
    Free { file: u64, bytes: Range<u64> },
    SetLength { file: u64, bytes: u64 },
    Write { file: u64, offset: u64, bytes: Vec<u8> },
    Read { file: u64 },
    Seal { file: u64 },
    Sync { file: u64 },
}

/// The spy's decision on whether an operation succeeds.
#[derive(Debug)]
pub(super) enum Verdict {
    Go,
    Fail(io::Error),
    /// The operation fails after it has allocated, written or freed this many bytes.
    Short(usize, io::Error),
}

pub(super) trait Spy: Debug + Send + Sync {
    fn see(&self, step: Step) -> Verdict;
}

#[derive(Debug)]
pub(super) struct SpyDisk {
    spy: Arc<dyn Spy>,
    numbers: Mutex<BTreeMap<PathBuf, u64>>,
    next: AtomicU64,
}

#[derive(Debug)]
struct SpyFile {
    spy: Arc<dyn Spy>,
    number: u64,
    file: Arc<dyn DiskFile>,
}

impl SpyDisk {
    pub(super) fn new(spy: Arc<dyn Spy>) -> Self {
        Self { spy, numbers: Mutex::default(), next: AtomicU64::new(0) }
    }

    /// The number of the file that has this name.
    pub(super) fn number(&self, path: &Path) -> u64 {
        let next = || self.next.fetch_add(1, Ordering::Relaxed);
        *self.numbers.lock().entry(path.to_owned()).or_insert_with(next)
    }

    fn ask(&self, step: Step) -> io::Result<()> {
        ask(&*self.spy, step)
    }

    fn file(&self, number: u64, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        Arc::new(SpyFile { spy: self.spy.clone(), number, file })
    }
}

fn ask(spy: &dyn Spy, step: Step) -> io::Result<()> {
    match spy.see(step) {
        Verdict::Go => Ok(()),
        Verdict::Fail(error) | Verdict::Short(_, error) => Err(error),
    }
}

impl Disk for SpyDisk {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        if path.exists() {
            return RealDisk.create(path);
        }
        self.numbers.lock().remove(path);
        let file = self.number(path);
        self.ask(Step::Create { file, path: path.to_owned() })?;
        Ok(self.file(file, RealDisk.create(path)?))
    }

    fn open(&self, path: &Path, access: Access) -> io::Result<Arc<dyn DiskFile>> {
        self.ask(Step::Open { path: path.to_owned(), access })?;
        let file = RealDisk.open(path, access)?;
        Ok(self.file(self.number(path), file))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        if path.exists() {
            self.ask(Step::Remove { path: path.to_owned() })?;
            self.numbers.lock().remove(path);
        }
        RealDisk.remove(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let file = self.number(from);
        self.ask(Step::Rename { file, from: from.to_owned(), to: to.to_owned() })?;
        RealDisk.rename(from, to)?;
        let mut numbers = self.numbers.lock();
        numbers.remove(from);
        numbers.insert(to.to_owned(), file);
        Ok(())
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.ask(Step::Create { file: self.number(to), path: to.to_owned() })?;
        RealDisk.link(from, to)
    }

    fn make_directory(&self, path: &Path) -> io::Result<()> {
        RealDisk.make_directory(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        self.ask(Step::List { path: path.to_owned() })?;
        let mut names = RealDisk.list(path)?;
        // A directory's order is arbitrary, so sort it to keep the tests deterministic.
        names.sort();
        Ok(names)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.ask(Step::SyncDirectory { path: path.to_owned() })
    }
}

impl SpyFile {
    /// Runs `act` on all of `bytes`, on a prefix of them or not at all, as the spy decides.
    fn up_to(
        &self,
        step: Step,
        bytes: Range<u64>,
        act: impl FnOnce(Range<u64>) -> io::Result<()>,
    ) -> io::Result<()> {
        match self.spy.see(step) {
            Verdict::Go => act(bytes),
            Verdict::Fail(error) => Err(error),
            Verdict::Short(length, error) => {
                act(bytes.start..bytes.end.min(bytes.start + length as u64))?;
                Err(error)
            }
        }
    }
}

impl DiskFile for SpyFile {
    fn allocate(&self, bytes: Range<u64>) -> io::Result<()> {
        let step = Step::Allocate { file: self.number, bytes: bytes.clone() };
        self.up_to(step, bytes, |bytes| self.file.allocate(bytes))
    }

    fn punch_hole(&self, bytes: Range<u64>) -> io::Result<()> {
        let step = Step::Free { file: self.number, bytes: bytes.clone() };
        self.up_to(step, bytes, |bytes| self.file.punch_hole(bytes))
    }

    fn set_length(&self, bytes: u64) -> io::Result<()> {
        ask(&*self.spy, Step::SetLength { file: self.number, bytes })?;
        self.file.set_length(bytes)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let step = Step::Write { file: self.number, offset, bytes: bytes.to_vec() };
        match self.spy.see(step) {
            Verdict::Go => self.file.write_at(bytes, offset),
            Verdict::Fail(error) => Err(error),
            Verdict::Short(length, error) => {
                self.file.write_at(&bytes[..length.min(bytes.len())], offset)?;
                Err(error)
            }
        }
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        ask(&*self.spy, Step::Read { file: self.number })?;
        self.file.read_at(bytes, offset)
    }

    fn make_read_only(&self) -> io::Result<()> {
        ask(&*self.spy, Step::Seal { file: self.number })?;
        self.file.make_read_only()
    }

    fn make_writable(&self) -> io::Result<()> {
        ask(&*self.spy, Step::Seal { file: self.number })?;
        self.file.make_writable()
    }

    fn sync(&self) -> io::Result<()> {
        // Skip the real sync, because crashes are only simulated.
        ask(&*self.spy, Step::Sync { file: self.number })
    }

    fn length(&self) -> io::Result<u64> {
        self.file.length()
    }
}

impl AsFd for SpyFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}
