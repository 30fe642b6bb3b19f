//! The shelves of a running job.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use allhands_common::net::host_port::cache_directory;
use allhands_common::net::random;
use allhands_common::sorted::SortedSet;
use allhands_os::disk::is_full;
use allhands_os::{hex, proc};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, linkat};

use super::journal::{Header, Journal};
use super::retention::{self, DAYS_MAX, DEFAULT_BYTES_MAX, EarlierJobs};
use super::shelf::{self, Lock};
use super::step::{SLOT_EXTENSION, Step};

const BYTES_VARIABLE: &str = "ALLHANDS_ORIGINALS_BYTES";

#[derive(Debug, Clone)]
pub struct Settings {
    /// `None` in a task, since the user would not find a worker's cache.
    pub cache: Option<PathBuf>,
    /// How much the originals in one hidden directory may take.
    pub bytes_max: u64,
    /// The name under which the job is listed.
    pub program: String,
}

impl Default for Settings {
    fn default() -> Self {
        Self { cache: None, bytes_max: DEFAULT_BYTES_MAX, program: "a task".into() }
    }
}

impl Settings {
    /// # Errors
    /// The limit that the user has set is no number.
    pub fn from_env(program: String) -> Result<Self, String> {
        let limit = std::env::var(BYTES_VARIABLE).ok().filter(|text| !text.is_empty());
        let bytes_max = limit.map_or(Ok(DEFAULT_BYTES_MAX), |text| {
            text.parse().map_err(|_| {
                format!("{BYTES_VARIABLE} is {text:?}: set it to a number of bytes, or unset it")
            })
        })?;
        Ok(Self { cache: Some(cache_directory()), bytes_max, program })
    }
}

/// Keeps the originals of one job. It touches no disk until the job changes a file.
#[derive(Debug)]
pub struct Keeper {
    settings: Settings,
    /// The name of all the job's shelves.
    shelf_name: String,
    pub(super) shelves: Vec<Shelf>,
    has_tried_cache: bool,
    slot_count: u64,
    has_exceeded_limit: bool,
    is_stopped: Arc<AtomicBool>,
    notices: Vec<String>,
}

#[derive(Debug)]
pub(super) struct Shelf {
    lock: Lock,
    pub(super) journal: Journal,
    pub(super) is_in_cache: bool,
    kept_bytes: u64,
    /// `None` until the job keeps an original here.
    earlier_jobs: Option<EarlierJobs>,
    /// The outputs, each with a device, whose files are known to move to this shelf.
    reached: SortedSet<(PathBuf, u64)>,
}

impl Shelf {
    pub(super) fn path(&self) -> &Path {
        &self.lock.shelf
    }
}

#[expect(clippy::disallowed_methods, reason = "people read this time, and later programs")]
fn new_shelf_name() -> String {
    let now = SystemTime::now();
    let id = random::bytes::<4>().unwrap_or_else(|_| std::process::id().to_le_bytes());
    shelf::name_for(now, &hex::encode(&id))
}

impl Keeper {
    pub fn new(settings: Settings) -> Self {
        Self {
            settings,
            shelf_name: new_shelf_name(),
            shelves: Vec::new(),
            has_tried_cache: false,
            slot_count: 0,
            has_exceeded_limit: false,
            is_stopped: Arc::default(),
            notices: Vec::new(),
        }
    }

    /// The id by which `allhands originals` knows the job.
    pub fn job(&self) -> &str {
        shelf::parse_name(self.shelf_name.as_ref()).map_or("", |(_, job)| job)
    }

    /// Setting this flag makes every transaction fail that has not begun to rename.
    pub fn stop_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.is_stopped)
    }

    pub(super) fn check_running(&self) -> io::Result<()> {
        match self.is_stopped.load(Ordering::SeqCst) {
            true => Err(io::Error::other("the program is ending")),
            false => Ok(()),
        }
    }

    /// What the user must be told.
    pub fn take_notices(&mut self) -> Vec<String> {
        std::mem::take(&mut self.notices)
    }

    /// Tells the user, once in a process, that a file of theirs is gone.
    pub(crate) fn note_removal(&mut self, path: &Path) {
        static IS_TOLD: AtomicBool = AtomicBool::new(false);
        if !IS_TOLD.swap(true, Ordering::Relaxed) {
            self.notices.push(format!(
                "tasks have removed or moved files of yours, such as {}. The originals stay for \
                 up to {DAYS_MAX} days: `allhands originals {}` lists them, and `--restore` puts \
                 them back",
                path.display(),
                self.job()
            ));
        }
    }

    /// Removes the shelves that were needed only for staging, so that the program does not find
    /// them among its files.
    pub fn tidy(&mut self) {
        let is_unused = |shelf: &mut Shelf| !shelf.is_in_cache && shelf.earlier_jobs.is_none();
        let unused: Vec<_> = self.shelves.extract_if(.., is_unused).collect();
        for Shelf { lock, journal, .. } in unused {
            self.shelves.iter().for_each(|other| shelf::unlink(other.path(), &lock.shelf));
            drop(journal);
            retention::close_shelf(lock);
        }
    }

    /// Ends the job. Without this, the next program takes it for killed.
    pub fn close(&mut self) {
        self.tidy();
        self.shelves.drain(..).for_each(|shelf| retention::close_shelf(shelf.lock));
    }

    /// Leaves the shelves as a killed job would, and goes on under a new id.
    pub(super) fn abandon_shelves(&mut self) {
        self.shelves.clear();
        self.has_tried_cache = false;
        self.shelf_name = new_shelf_name();
    }

    pub(super) fn next_slot(&mut self, shelf: usize) -> PathBuf {
        self.slot_count += 1;
        self.shelves[shelf].path().join(format!("{}.{SLOT_EXTENSION}", self.slot_count))
    }

    /// The position of the shelf in the cache, unless the cache cannot be written.
    fn cache_shelf(&mut self) -> Option<usize> {
        if !std::mem::replace(&mut self.has_tried_cache, true) {
            let cache = self.settings.cache.as_ref()?;
            let cache = fs::create_dir_all(cache).and_then(|()| cache.canonicalize());
            _ = cache.and_then(|cache| self.add_shelf(&cache, true));
        }
        self.shelves.iter().position(|shelf| shelf.is_in_cache)
    }

    fn add_shelf(&mut self, directory: &Path, is_in_cache: bool) -> io::Result<usize> {
        let lock = Lock::for_new_shelf(directory, &self.shelf_name)?;
        let prepare = || {
            let header = Header {
                program: self.settings.program.clone(),
                working_directory: std::env::current_dir().unwrap_or_default().into(),
                shelf: lock.shelf.clone().into(),
                birth: shelf::birth(&lock.shelf)?,
            };
            match self.shelves.iter().find(|shelf| shelf.is_in_cache) {
                _ if is_in_cache => shelf::mark_as_in_cache(&lock.shelf)?,
                // A full cache must not stop the job. The shelf is still found where it is.
                Some(in_cache) => _ = shelf::link(in_cache.path(), &lock.shelf),
                None => {}
            }
            Journal::create(&lock.shelf, &header)
        };
        let journal = match prepare() {
            Ok(journal) => journal,
            Err(error) => {
                shelf::remove(&lock.shelf);
                lock.release();
                return Err(error);
            }
        };
        self.shelves.push(Shelf {
            lock,
            journal,
            is_in_cache,
            kept_bytes: 0,
            earlier_jobs: None,
            reached: SortedSet::new(),
        });
        Ok(self.shelves.len() - 1)
    }

    /// The position of a shelf to which the files of `directory` can be renamed. `output` is the
    /// path that the user has named for them.
    pub(super) fn shelf_for(&mut self, directory: &Path, output: &Path) -> io::Result<usize> {
        self.cache_shelf();
        let key = (output.to_owned(), directory.metadata()?.dev());
        if let Some(at) = (0..self.shelves.len()).find(|at| self.reaches(*at, directory, &key)) {
            return Ok(at);
        }
        // A program may well list its outputs, so the working directory is the better place.
        let here = std::env::current_dir().ok();
        let here = here.filter(|it| directory.starts_with(it) && it.parent().is_some());
        let mut candidates: Vec<_> =
            directory.ancestors().take_while(|it| it.starts_with(output)).collect();
        candidates.extend(here.as_deref());
        candidates.insert(0, directory);
        let mut failure = ErrorKind::CrossesDevices.into();
        for candidate in candidates.into_iter().rev().filter(|it| is_same_mount(it, directory)) {
            match self.add_shelf(candidate, false) {
                Ok(at) if self.reaches(at, directory, &key) => return Ok(at),
                Ok(_) => {}
                Err(error) if is_full(&error) => return Err(error),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    fn reaches(&mut self, shelf: usize, directory: &Path, key: &(PathBuf, u64)) -> bool {
        if !is_same_mount(self.shelves[shelf].path(), directory) {
            return false;
        }
        if !self.shelves[shelf].reached.contains(key) {
            if crosses_border(directory, &self.next_slot(shelf)) {
                return false;
            }
            self.shelves[shelf].reached.insert(key.clone());
        }
        true
    }

    /// Lists steps whose own shelf will not stay, or which have none.
    pub(super) fn record_in_cache(&mut self, steps: &[Step]) {
        if let Some(at) = self.cache_shelf() {
            _ = self.shelves[at].journal.add_finished(steps);
        }
    }

    /// Counts new originals on a shelf, and drops those of earlier jobs if they need the room.
    pub(super) fn add_originals(&mut self, shelf: usize, bytes: u64) {
        let Shelf { lock, kept_bytes, earlier_jobs, .. } = &mut self.shelves[shelf];
        let limit = self.settings.bytes_max;
        *kept_bytes += bytes;
        let is_over_limit = *kept_bytes > limit;
        let earlier_jobs = earlier_jobs.get_or_insert_with(|| EarlierJobs::beside(&lock.shelf));
        let jobs = earlier_jobs.shrink_to(limit.saturating_sub(*kept_bytes));
        if let Some(newest) = jobs.last() {
            self.notices.push(format!(
                "the originals of replaced and removed files may take {limit} bytes, so the oldest \
                 are dropped, up to those of {newest}. {BYTES_VARIABLE} sets that limit"
            ));
        }
        if is_over_limit && !std::mem::replace(&mut self.has_exceeded_limit, true) {
            self.notices.push(format!(
                "the originals of the files that this job has replaced or removed take over \
                 {limit} bytes, so the next job that keeps any will drop some. `allhands originals \
                 {}` lists them, and {BYTES_VARIABLE} sets that limit",
                self.job()
            ));
        }
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        // After a panic, the next program cleans up as it does after a kill.
        if !std::thread::panicking() {
            self.close();
        }
    }
}

/// Linux compares the mounts of a rename before it looks for the file.
fn is_same_mount(one: &Path, other: &Path) -> bool {
    const MISSING: &str = ".allhands-no-such-file";
    let renamed = fs::rename(one.join(MISSING), other.join(MISSING));
    !renamed.is_err_and(|error| error.kind() == ErrorKind::CrossesDevices)
}

/// Whether a file cannot move between `directory` and `slot` although they have one mount, as between
/// the subvolumes of Btrfs or the projects of XFS.
fn crosses_border(directory: &Path, slot: &Path) -> bool {
    let moved = match create_nameless(directory, 0o600) {
        Ok(file) => link_nameless(&file, slot),
        Err(_) => File::create_new(slot).and_then(|_| {
            let visitor =
                directory.join(format!(".allhands-{}", hex::encode(&random::bytes::<8>()?)));
            fs::rename(slot, &visitor).and_then(|()| fs::remove_file(visitor))
        }),
    };
    _ = fs::remove_file(slot);
    moved.is_err_and(|error| error.kind() == ErrorKind::CrossesDevices)
}

/// Such a file has the group and the access list that `directory` gives, and vanishes with this
/// process. Not all file systems have them.
pub(super) fn create_nameless(directory: &Path, mode: u32) -> io::Result<File> {
    let flags = OFlags::WRONLY | OFlags::TMPFILE | OFlags::CLOEXEC;
    Ok(rustix::fs::open(directory, flags, Mode::from_raw_mode(mode))?.into())
}

pub(super) fn link_nameless(file: &File, path: &Path) -> io::Result<()> {
    Ok(linkat(CWD, proc::descriptor_path(file.as_fd()), CWD, path, AtFlags::SYMLINK_FOLLOW)?)
}
