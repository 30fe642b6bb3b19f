//! The files of the history, and an index of them in memory.
//!
//! A file is a sequence of [frames](allhands_store::frames). One process writes it and the other
//! coordinators copy it, so the shorter of two copies is a prefix of the longer. Files are removed
//! whole, least recently written first.
//!
//! Nothing is synced. After a crash a file is valid up to its first damaged frame, and the rest is
//! copied from the other coordinators.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::time::Duration;

use allhands_common::codec;
use allhands_common::id::{CoordinatorId, JobId};
use allhands_common::wire::history::{Details, Event, Summary};
use allhands_common::wire::report::Report;
use allhands_store::frames::{self, DETAILS, Frame, INTERIM_SUMMARY, REPORT, SOCKET, SUMMARY};
use serde::{Deserialize, Serialize};

/// The maximum size of one job's detailed records, so that a single job cannot evict all others. It
/// holds about 300,000 attempts.
const JOB_BYTES_MAX: u64 = 32 << 20;

/// Limit on the jobs in the index, of some 600 bytes each.
const JOBS_MAX: usize = 100_000;

/// A new file is started when the current file reaches the retention size or time divided by this
/// number, so that old history can be removed in small steps.
const FILES_PER_RETENTION: u64 = 32;

/// Limit on a file's size: it is read whole at start.
const FILE_BYTES_MAX: u64 = 32 << 20;

/// The maximum number of bytes that another coordinator copies per request. It must exceed the
/// largest frame.
const COPY_REQUEST_BYTES_MAX: u64 = 2 << 20;

/// Free disk space that is left to the replicated log.
const RESERVED_DISK_BYTES: u64 = 128 << 20;

/// How much history is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention {
    pub max_age: Duration,
    pub max_bytes: u64,
}

impl Default for Retention {
    fn default() -> Self {
        Self { max_age: Duration::from_hours(30 * 24), max_bytes: 1 << 30 }
    }
}

/// Identifies a file. It has the same name on all coordinators.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FileId {
    created_ms: u64,
    writer: CoordinatorId,
}

/// How much of a file a coordinator has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileInfo {
    pub file: FileId,
    pub bytes: u64,
    last_written_ms: u64,
}

/// The location of a byte range in a history file. Any thread can read the range, without access to
/// the journal.
#[derive(Debug, Clone)]
pub(crate) struct Extent {
    path: PathBuf,
    offset: u64,
    pub(crate) bytes: u64,
}

impl Extent {
    pub(crate) fn read(&self) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; self.bytes as usize];
        File::open(&self.path)?.read_exact_at(&mut bytes, self.offset)?;
        Ok(bytes)
    }
}

#[derive(Debug, Clone, Copy)]
struct FrameLocation {
    file: FileId,
    offset: u64,
    bytes: u32,
    kind: u32,
}

#[derive(Debug, Default)]
struct IndexedJob {
    brief_summary: Option<Summary>,
    /// The job's latest report, and the time at which it was written.
    report: Option<(u64, Report)>,
    frames: Vec<FrameLocation>,
    total_frame_bytes: u64,
}

impl IndexedJob {
    /// Updates the brief summary from a frame. The summary and the report have different writers,
    /// so they come in any order.
    fn apply_frame(&mut self, frame: &Frame<'_>) {
        match frame.kind {
            SUMMARY => self.brief_summary = codec::decode(frame.payload).ok(),
            REPORT if self.report.as_ref().is_none_or(|(at_ms, _)| *at_ms <= frame.unix_ms) => {
                self.report =
                    codec::decode(frame.payload).ok().map(|report| (frame.unix_ms, report));
            }
            _ => return,
        }
        let report = self.report.as_ref().map(|(_, report)| report.clone()).unwrap_or_default();
        self.brief_summary =
            self.brief_summary.take().map(|summary| Summary { report, ..summary }.brief());
    }
}

#[derive(Debug)]
pub(crate) struct Journal {
    dir: PathBuf,
    own_id: CoordinatorId,
    retention: Retention,
    files: BTreeMap<FileId, FileInfo>,
    jobs: BTreeMap<JobId, IndexedJob>,
    /// The file that this process writes.
    current_file: Option<FileId>,
    /// Files last written up to this time were evicted for space, and are not copied again.
    evicted_until_ms: u64,
    now_ms: u64,
}

impl Journal {
    pub(crate) fn new(dir: PathBuf, own_id: CoordinatorId, retention: Retention) -> Self {
        let files = BTreeMap::new();
        let jobs = BTreeMap::new();
        Self {
            dir,
            own_id,
            retention,
            files,
            jobs,
            current_file: None,
            evicted_until_ms: 0,
            now_ms: 0,
        }
    }

    /// Indexes the frames in the files that are not indexed yet.
    pub(crate) fn index_files(&mut self) -> io::Result<()> {
        fs::create_dir_all(&self.dir)?;
        let names = fs::read_dir(&self.dir)?.flatten().map(|entry| entry.file_name());
        let files = names.filter_map(|name| {
            let (created_ms, writer) = name.to_str()?.split_once('-')?;
            Some(FileId { created_ms: created_ms.parse().ok()?, writer: writer.parse().ok()? })
        });
        for file in files {
            // An unreadable file counts as empty.
            let path = self.path(file);
            let offset = self.files.get(&file).map_or(0, |it| it.bytes);
            let bytes = fs::metadata(&path).map_or(0, |it| it.len()).saturating_sub(offset);
            self.index_frames(file, &Extent { path, offset, bytes }.read().unwrap_or_default());
        }
        Ok(())
    }

    /// Indexes the new records of programs that run without a cluster. Returns the job and the
    /// socket path of each program that is still running.
    pub(crate) fn rescan_programs(&mut self) -> Vec<(JobId, PathBuf)> {
        if self.files.keys().any(|file| !self.path(*file).exists()) {
            (self.files, self.jobs) = Default::default();
        }
        _ = self.index_files();
        let open =
            self.jobs.iter().filter(|(_, job)| job.brief_summary.is_none()).map(|(id, _)| *id);
        let mut running = Vec::new();
        for id in open.collect::<Vec<_>>() {
            let Some(socket) = self.frames(id, SOCKET).pop() else { continue };
            if frames::is_being_written(&socket.path) {
                let bytes = socket.read().unwrap_or_default();
                let path =
                    Frame::read(&bytes).and_then(|it| codec::decode::<String>(it.payload).ok());
                running.extend(path.map(|path| (id, path.into())));
            } else {
                // The program may just have exited normally and written its summary.
                _ = self.index_files();
                self.take_interim_as_summary(id);
            }
        }
        running
    }

    fn take_interim_as_summary(&mut self, id: JobId) -> Option<()> {
        let bytes = self.frames(id, INTERIM_SUMMARY).pop()?.read().ok()?;
        let job = self.jobs.get_mut(&id).filter(|job| job.brief_summary.is_none())?;
        job.frames.iter_mut().rfind(|frame| frame.kind == INTERIM_SUMMARY)?.kind = SUMMARY;
        job.apply_frame(&Frame { kind: SUMMARY, ..Frame::read(&bytes)? });
        Some(())
    }

    /// Sets the time, and removes files beyond the retention limits.
    pub(crate) fn apply_retention(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
        while let Some(&oldest) = self.files.values().min_by_key(|one| one.last_written_ms) {
            if self.files.values().map(|one| one.bytes).sum::<u64>() > self.retention.max_bytes {
                self.evicted_until_ms = oldest.last_written_ms;
            } else if self.is_within_retention(oldest.last_written_ms) {
                return;
            }
            // A file that cannot be removed is found again at the next start.
            _ = fs::remove_file(self.path(oldest.file));
            self.files.remove(&oldest.file);
            self.jobs.retain(|_, job| {
                job.frames.retain(|frame| frame.file != oldest.file);
                job.total_frame_bytes = job.frames.iter().map(|frame| u64::from(frame.bytes)).sum();
                job.brief_summary.take_if(|_| job.frames.iter().all(|frame| frame.kind != SUMMARY));
                !job.frames.is_empty()
            });
        }
    }

    pub(crate) fn add_summary(&mut self, summary: &Summary) -> io::Result<()> {
        let previous = self.jobs.get(&summary.job).and_then(|job| job.brief_summary.as_ref());
        // A job ends a second time if its program has returned after its lease.
        let is_new = previous.is_none_or(|previous| {
            previous.started_ms != summary.started_ms || previous.ended_ms < summary.ended_ms
        });
        match is_new && summary.ended_ms.is_some_and(|ended_ms| self.is_within_retention(ended_ms))
        {
            true => self.write_frame(SUMMARY, summary.job, summary),
            false => Ok(()),
        }
    }

    pub(crate) fn add_report(&mut self, job: JobId, report: &Report) -> io::Result<()> {
        match self.is_within_retention(self.now_ms) {
            true => self.write_frame(REPORT, job, report),
            false => Ok(()),
        }
    }

    pub(crate) fn add_details(&mut self, mut details: Details) -> io::Result<()> {
        let job = details.job;
        let room = JOB_BYTES_MAX.min(self.retention.max_bytes / 4);
        let taken = |journal: &Self| journal.jobs.get(&job).map_or(0, |job| job.total_frame_bytes);
        if taken(self) >= room || !self.is_within_retention(self.now_ms) {
            return Ok(());
        }
        // Once a job has used half of its size limit, drop its log lines, so that attempts and
        // errors still fit.
        if taken(self) >= room / 2 {
            let lines =
                details.events.extract_if(.., |(_, one)| matches!(one, Event::Logged { .. }));
            details.is_truncated |= lines.count() > 0;
        }
        self.write_frame(DETAILS, job, &details)?;
        if taken(self) >= room {
            self.write_frame(
                DETAILS,
                job,
                &Details { job, term: details.term, is_truncated: true, ..Details::default() },
            )?;
        }
        Ok(())
    }

    /// The finished jobs, newest first.
    pub(crate) fn finished_jobs(&self) -> impl Iterator<Item = &Summary> {
        self.jobs
            .values()
            .rev()
            .filter(|job| self.is_retained(job))
            .filter_map(|job| job.brief_summary.as_ref())
    }

    /// How the program of a job has ended, as far as that is known.
    pub(crate) fn report(&self, job: JobId) -> Report {
        let previous = self.jobs.get(&job).and_then(|job| job.report.as_ref());
        previous.map(|(_, report)| report.clone()).unwrap_or_default()
    }

    /// The newest job before this one.
    pub(crate) fn job_before(&self, job: JobId) -> Option<JobId> {
        self.jobs.range(..job).next_back().map(|(id, _)| *id)
    }

    /// The locations of a job's frames of one kind.
    pub(crate) fn frames(&self, job: JobId, kind: u32) -> Vec<Extent> {
        let job = self.jobs.get(&job).filter(|job| self.is_retained(job));
        let frames = job.into_iter().flat_map(|job| &job.frames).filter(|one| one.kind == kind);
        frames
            .map(|one| Extent {
                path: self.path(one.file),
                offset: one.offset,
                bytes: one.bytes.into(),
            })
            .collect()
    }

    /// The files, the newest first.
    pub(crate) fn list_files(&self) -> Vec<FileInfo> {
        self.files.values().rev().copied().collect()
    }

    /// The offset from which to copy another coordinator's file; `None` if it has nothing new, or
    /// is not wanted.
    pub(crate) fn copy_offset(&self, theirs: FileInfo) -> Option<u64> {
        let here = self.files.get(&theirs.file).map_or(0, |entry| entry.bytes);
        let is_wanted = theirs.last_written_ms > self.evicted_until_ms
            && self.is_within_retention(theirs.last_written_ms);
        (here < theirs.bytes && is_wanted && self.check_disk_space().is_ok()).then_some(here)
    }

    /// Locates the bytes of `file` from `offset` on, as many as another coordinator copies in one
    /// request.
    pub(crate) fn extent_from(&self, file: FileId, offset: u64) -> Option<Extent> {
        let bytes = self.files.get(&file)?.bytes.checked_sub(offset)?.min(COPY_REQUEST_BYTES_MAX);
        Some(Extent { path: self.path(file), offset, bytes })
    }

    /// Appends the complete frames in `bytes`, copied from `offset` of another coordinator's file,
    /// unless they are here already.
    pub(crate) fn append_copied(
        &mut self,
        theirs: FileInfo,
        offset: u64,
        bytes: &[u8],
    ) -> io::Result<()> {
        if self.copy_offset(theirs) == Some(offset) {
            let whole = Frame::read_all(bytes).map(|frame| frame.encoded_len()).sum();
            let here = self.append(theirs.file, &bytes[..whole])?;
            here.last_written_ms = here.last_written_ms.max(theirs.last_written_ms);
        }
        Ok(())
    }

    fn write_frame(&mut self, kind: u32, job: JobId, value: &impl Serialize) -> io::Result<()> {
        self.check_disk_space()?;
        let open = self.current_file.and_then(|file| self.files.get(&file)).filter(|open| {
            let age = Duration::from_millis(self.now_ms.saturating_sub(open.file.created_ms));
            open.bytes < FILE_BYTES_MAX.min(self.retention.max_bytes / FILES_PER_RETENTION)
                && age < self.retention.max_age / FILES_PER_RETENTION as u32
        });
        let file = open.map(|open| open.file).unwrap_or_else(|| {
            // Give the new file a later time than all other files, even if the clock was set back,
            // so that no name is used twice.
            let newest = self.files.keys().next_back().map_or(0, |file| file.created_ms);
            FileId { created_ms: self.now_ms.max(newest.saturating_add(1)), writer: self.own_id }
        });
        self.current_file = Some(file);
        let frame = frames::write(kind, job, self.now_ms, value).map_err(io::Error::other)?;
        self.append(file, &frame).map(drop)
    }

    fn append(&mut self, file: FileId, frames: &[u8]) -> io::Result<&mut FileInfo> {
        let offset = self.files.get(&file).map_or(0, |entry| entry.bytes);
        let open =
            File::options().write(true).create(true).truncate(false).open(self.path(file))?;
        open.write_all_at(frames, offset)?;
        Ok(self.index_frames(file, frames))
    }

    /// Indexes frames that were appended to a file.
    fn index_frames(&mut self, file: FileId, frames: &[u8]) -> &mut FileInfo {
        let listed =
            self.files.entry(file).or_insert(FileInfo { file, bytes: 0, last_written_ms: 0 });
        for frame in Frame::read_all(frames) {
            let job = self.jobs.entry(frame.job).or_default();
            let bytes = frame.encoded_len() as u32;
            job.frames.push(FrameLocation { file, offset: listed.bytes, bytes, kind: frame.kind });
            job.total_frame_bytes += u64::from(bytes);
            job.apply_frame(&frame);
            listed.bytes += u64::from(bytes);
            listed.last_written_ms = listed.last_written_ms.max(frame.unix_ms);
            if self.jobs.len() > JOBS_MAX {
                self.jobs.pop_first();
            }
        }
        listed
    }

    fn check_disk_space(&self) -> io::Result<()> {
        let disk = rustix::fs::statvfs(&self.dir)?;
        match disk.f_bavail.saturating_mul(disk.f_frsize) > RESERVED_DISK_BYTES {
            true => Ok(()),
            false => Err(io::Error::other(
                "the job history's disk is nearly full: free some space there",
            )),
        }
    }

    fn is_retained(&self, job: &IndexedJob) -> bool {
        job.brief_summary
            .as_ref()
            .and_then(|brief| brief.ended_ms)
            .is_none_or(|at| self.is_within_retention(at))
    }

    fn is_within_retention(&self, at_ms: u64) -> bool {
        Duration::from_millis(self.now_ms.saturating_sub(at_ms)) < self.retention.max_age
    }

    fn path(&self, file: FileId) -> PathBuf {
        self.dir.join(format!("{}-{}", file.created_ms, file.writer))
    }
}

#[cfg(test)]
mod tests;
