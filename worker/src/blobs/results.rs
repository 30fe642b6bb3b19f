//! Blobs that tasks have produced here: large results, and arrays that they have put or written.
//!
//! A blob stays until the leader has decided on its task's outcome, because the task's calls may
//! need it. By then the leader has said which blobs to [keep](super::kept) for those calls. A blob
//! that the outcome refers to stays longer, whichever task produced it: until the client has
//! fetched it, or the batch is forgotten. These records do not survive the process. The blobs do,
//! until the store evicts them.

use std::collections::BTreeMap;
use std::collections::VecDeque;
use std::fs::File;
use std::os::fd::{AsFd as _, OwnedFd};

use allhands_common::blob::{BlobId, BlobRef, Content};
use allhands_common::chain::chain;
use allhands_common::failure::Cause;
use allhands_common::id::{AttemptId, BatchId, TaskId};
use allhands_common::range::TaskRange;
use allhands_common::result_refs::referenced_contents;
use allhands_common::segment::{ARITY_MAX, Segment};
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_store::blobs::Blob;
use allhands_store::map::FileRange;
use allhands_store::pieces::PiecesReader;
use rustix::fs::{SealFlags, fcntl_get_seals, fstat};
use rustix::process::geteuid;

use super::Blobs;

/// How many ids of dropped batches are remembered. Cancelled tasks run on for a while, and their
/// late results must be recognised and discarded.
const FORGOTTEN_BATCHES_MAX: usize = 1024;

/// The blobs held on behalf of tasks.
#[derive(Debug, Default)]
pub(super) struct ResultBlobs {
    /// The blobs that no client has taken over yet, by attempt and task index.
    by_task: BTreeMap<(AttemptId, u32), TaskBlobs>,
    /// The keys of `by_task`, indexed by batch.
    by_batch: SortedMap<BatchId, SortedSet<(u32, AttemptId)>>,
    /// The most recently forgotten batches.
    forgotten_batches: VecDeque<BatchId>,
}

/// The blobs of one task in one attempt.
#[derive(Debug)]
struct TaskBlobs {
    batch: BatchId,
    /// Whether the task has ended.
    ended: bool,
    /// Each blob, and whether the task's outcome refers to it.
    blobs: Vec<(Blob, bool)>,
}

/// The task and attempt that produced a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Producer {
    pub(crate) attempt: AttemptId,
    pub(crate) task: TaskId,
}

impl ResultBlobs {
    fn add(
        &mut self,
        Producer { attempt, task: TaskId { batch, index } }: Producer,
        blob: Blob,
        is_referenced: bool,
    ) {
        if !self.forgotten_batches.contains(&batch) {
            let new = || TaskBlobs { batch, ended: false, blobs: Vec::new() };
            self.by_task
                .entry((attempt, index))
                .or_insert_with(new)
                .blobs
                .push((blob, is_referenced));
            self.by_batch.entry(batch).or_default().insert((index, attempt));
        }
    }

    /// Removes and returns a task's blobs, except those for which `stay` is true. Drop the returned
    /// blobs only after unlocking, because dropping them closes files.
    fn take(
        &mut self,
        key: (AttemptId, u32),
        stay: impl Fn(&(Blob, bool)) -> bool,
    ) -> Vec<(Blob, bool)> {
        let Some(held) = self.by_task.get_mut(&key) else { return Vec::new() };
        let gone = held.blobs.extract_if(.., |one| !stay(one)).collect();
        if held.blobs.is_empty() {
            let batch = held.batch;
            self.by_task.remove(&key);
            if let Some(tasks) = self.by_batch.get_mut(&batch) {
                tasks.remove(&(key.1, key.0));
                if tasks.is_empty() {
                    self.by_batch.remove(&batch);
                }
            }
        }
        gone
    }

    /// The `by_task` keys of those `tasks` of a batch that have blobs here.
    fn keys_of(&self, batch: &BatchId, tasks: TaskRange) -> Vec<(AttemptId, u32)> {
        let first = |index| (index, AttemptId::default());
        let theirs = self.by_batch.get(batch).into_iter();
        let theirs = theirs.flat_map(|all| all.range(first(tasks.start)..first(tasks.end)));
        theirs.map(|(index, attempt)| (*attempt, *index)).collect()
    }
}

impl Blobs {
    /// Stores a large result: the first `bytes` bytes of a file. It stays until it is claimed or no
    /// longer needed. The leader learns that this worker holds it.
    pub(crate) fn store_result(
        &self,
        producer: Producer,
        file: OwnedFd,
        bytes: u64,
    ) -> Result<BlobRef, Cause> {
        let bad = |what: &str| Cause::BadResult { message: what.to_owned() };
        // Without seals the executor could change the bytes after they are hashed. An executor that
        // runs as the worker's user needs none, since it could change any file of the store anyway.
        let seals = fcntl_get_seals(&file).unwrap_or(SealFlags::empty());
        let is_like_a_blob = is_usable_as_store_file(&file, bytes);
        if !is_like_a_blob && !seals.contains(SealFlags::WRITE | SealFlags::SHRINK) {
            return Err(bad(
                "the executor handed the result to the worker in a file that is still writable; \
                 this is a bug in allhands",
            ));
        }
        let range = FileRange { file, offset: 0, bytes };
        let map = range.map().map_err(|error| bad(&chain(&error)))?;
        let store = self.store().map_err(|error| store_failure(&error))?;
        let stored = match is_like_a_blob {
            true => store.put_file(range.file.as_fd(), &map),
            false => store.put_bytes(&map),
        };
        Ok(self.register_new_blob(producer, stored.map_err(|error| store_failure(&error))?))
    }

    /// Like [`Self::store_result`], for a result that only the program reads. In an embedded
    /// cluster that result stays on this machine, so it is not hashed.
    pub(crate) fn store_result_for_program(
        &self,
        producer: Producer,
        file: OwnedFd,
        bytes: u64,
    ) -> Result<BlobRef, Cause> {
        let stays = self.0.fetcher.is_none() && is_usable_as_store_file(&file, bytes);
        match stays.then(|| self.store().ok()?.put_unhashed(file.as_fd(), bytes)).flatten() {
            Some(blob) => Ok(self.register_new_blob(producer, blob)),
            None => self.store_result(producer, file, bytes),
        }
    }

    /// Stores an array that a task writes through a pipe, however long that takes. An unfinished
    /// array is discarded. The array stays as long as a [large result](Self::store_result) does.
    pub(crate) fn store_from_pipe(
        &self,
        producer: Producer,
        pipe: OwnedFd,
    ) -> Result<BlobRef, Cause> {
        let store = self.store().map_err(|error| store_failure(&error))?;
        let streamed = store.put_single_threaded(PiecesReader::new(File::from(pipe)));
        Ok(self.register_new_blob(producer, streamed.map_err(|error| store_failure(&error))?))
    }

    fn register_new_blob(&self, producer: Producer, blob: Blob) -> BlobRef {
        let id = blob.id();
        let bytes = blob.manifest().bytes();
        self.results().add(producer, blob, false);
        if let Some(fetcher) = &self.0.fetcher {
            fetcher.announce(id);
        }
        BlobRef { id, bytes }
    }

    /// Marks the tasks of `outcomes` as ended, starting at `first`, and holds the blobs that the
    /// outcomes refer to. Other tasks may have produced those blobs, and their batches may be
    /// forgotten first.
    pub(crate) fn mark_ended(&self, attempt: AttemptId, first: TaskId, outcomes: &Segment) {
        let tasks = (attempt, first.index)..(attempt, first.index + outcomes.task_count());
        for (_, held) in self.results().by_task.range_mut(tasks) {
            held.ended = true;
        }
        for row in outcomes.ranges_with_result_refs().flat_map(|rows| rows.start..rows.end) {
            let mut strings = [&[][..]; ARITY_MAX];
            let Some((tag, arity)) = outcomes.row(row, &mut strings) else { continue };
            let producer = Producer { attempt, task: TaskId { index: first.index + row, ..first } };
            for content in referenced_contents(tag, &strings[..arity]) {
                if let Content::Blob { id, .. } = content {
                    self.mark_referenced(producer, &id);
                }
            }
        }
    }

    fn mark_referenced(&self, producer: Producer, id: &BlobId) {
        let mut results = self.results();
        let held = results.by_task.get_mut(&(producer.attempt, producer.task.index));
        let own = held.and_then(|held| held.blobs.iter_mut().find(|(blob, _)| blob.id() == *id));
        if let Some((_, is_referenced)) = own {
            *is_referenced = true;
        } else if let Some(blob) = self.store().ok().and_then(|store| store.peek(id)) {
            results.add(producer, blob, true);
        }
    }

    /// Releases these tasks' blobs, except those that their outcomes refer to. Call this after the
    /// leader has acknowledged the outcomes, if there are any, and has said which blobs the tasks'
    /// calls need.
    pub(crate) fn release_unreferenced(&self, attempt: AttemptId, tasks: TaskRange) {
        let mut results = self.results();
        let theirs = results.by_task.range((attempt, tasks.start)..(attempt, tasks.end));
        let theirs: Vec<_> = theirs.map(|(key, _)| *key).collect();
        let gone = theirs
            .into_iter()
            .flat_map(|key| results.take(key, |(_, is_referenced)| *is_referenced));
        let gone: Vec<_> = gone.collect();
        drop(results);
        drop(gone);
    }

    /// Releases a blob whose task still runs.
    pub(crate) fn release_early(&self, Producer { attempt, task }: Producer, id: &BlobId) {
        let gone = self.results().take((attempt, task.index), |(blob, _)| blob.id() != *id);
        drop(gone);
    }

    /// Whether space will be freed as soon as the leader has decided on the reported outcomes.
    pub(super) fn will_free_space(&self) -> bool {
        let results = self.results();
        let goes = |held: &TaskBlobs| {
            held.ended && held.blobs.iter().any(|(_, is_referenced)| !is_referenced)
        };
        results.by_task.values().any(goes)
    }

    /// Takes over a blob of task `task` of `batch`. It then lives as long as the returned handle.
    /// Other tasks that produced equal bytes keep their own holds.
    pub fn claim(&self, batch: BatchId, task: u32, id: &BlobId) -> Option<Blob> {
        let mut results = self.results();
        let theirs = results.keys_of(&batch, TaskRange::new(task, task.saturating_add(1)));
        let has_it = |key: &(AttemptId, u32)| {
            let held = results.by_task.get(key);
            held.is_some_and(|held| held.blobs.iter().any(|(blob, _)| blob.id() == *id))
        };
        let key = theirs.into_iter().find(has_it)?;
        let taken = results.take(key, |(blob, _)| blob.id() != *id);
        drop(results);
        taken.into_iter().next().map(|(blob, _)| blob)
    }

    /// Releases all blobs of these tasks of `batch`.
    pub(crate) fn release_tasks(&self, batch: BatchId, tasks: &[TaskRange]) {
        let mut results = self.results();
        let theirs: Vec<_> =
            tasks.iter().flat_map(|tasks| results.keys_of(&batch, *tasks)).collect();
        let gone: Vec<_> =
            theirs.into_iter().flat_map(|key| results.take(key, |_| false)).collect();
        drop(results);
        drop(gone);
    }

    /// Releases all blobs of `batch`, including those that arrive later.
    pub(crate) fn forget(&self, batch: BatchId) {
        self.release_tasks(batch, &[TaskRange::new(0, u32::MAX)]);
        let mut results = self.results();
        results.forgotten_batches.truncate(FORGOTTEN_BATCHES_MAX - 1);
        results.forgotten_batches.push_front(batch);
    }

    /// Undoes [`Self::forget`] for later results. A batch returns when its parked session is
    /// resumed.
    pub(crate) fn expect_results(&self, batch: BatchId) {
        self.results().forgotten_batches.retain(|forgotten| *forgotten != batch);
    }

    /// The batches that have results here.
    pub(crate) fn batches(&self) -> Vec<BatchId> {
        self.results().by_batch.keys().copied().collect()
    }

    /// Whether the worker holds results or kept blobs that others may still fetch.
    pub(crate) fn has_blobs_to_serve(&self) -> bool {
        !self.results().by_task.is_empty() || self.has_kept_blobs()
    }
}

/// Whether `file` could serve as a file of the store: it belongs to this user, is read-only, and
/// has the length `bytes`.
fn is_usable_as_store_file(file: &OwnedFd, bytes: u64) -> bool {
    fstat(file).is_ok_and(|stat| {
        let is_own = stat.st_uid == geteuid().as_raw();
        is_own && stat.st_mode & 0o222 == 0 && u64::try_from(stat.st_size) == Ok(bytes)
    })
}

fn store_failure(error: &dyn std::error::Error) -> Cause {
    Cause::Unlent {
        message: format!("the worker cannot store the task's result: {}", chain(error)),
    }
}

#[cfg(test)]
mod tests;
