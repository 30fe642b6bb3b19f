//! The queue of batches. The sort order is: the user whose turn it is under fair sharing, then the
//! highest priority, then the job with the fewest assigned ranges, then the batch with the fewest
//! assigned ranges.
//!
//! Each *class* (resource needs and program) of a job has its own line, so that a class without a
//! free worker is skipped as a whole. Only the first few lines of a job are examined, and the
//! smallest of each family: if that does not fit, none does.

use alloc::collections::{BTreeMap, BTreeSet};
use core::cmp::Reverse;
use core::ops::Bound;

use allhands_common::hash_map::HashMap;
use allhands_common::id::{BatchId, JobId};
use allhands_common::sorted::{SortedMap, SortedSet};

use crate::dispatch::workers::classes::{ClassId, FamilyId};

/// How many classes of a job are examined in the order of their turns.
const CLASSES_EXAMINED_MAX: usize = 8;

/// The position of a batch in the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::dispatch) struct QueuePosition {
    pub(in crate::dispatch) priority: i16,
    pub(in crate::dispatch) class: ClassId,
    pub(in crate::dispatch) job: JobId,
    /// How deeply the batch is nested in calls by tasks. Within a job, the deepest batch comes
    /// first, because its ancestors wait for it. Ties are broken by the following fields, in order.
    pub(in crate::dispatch) depth: Reverse<u32>,
    /// Whether some tasks consume large values. Such a batch comes first, so that the values can be
    /// freed.
    pub(in crate::dispatch) has_consumers: Reverse<bool>,
    pub(in crate::dispatch) running_ranges: u32,
    /// The batch's number within its session. Older batches come first.
    pub(in crate::dispatch) sequence: u32,
}

/// The sort key of a batch within its job: fields of [`QueuePosition`], then the batch's id.
type QueueKey = (Reverse<i16>, Reverse<u32>, Reverse<bool>, u32, u32, BatchId);

impl QueuePosition {
    const fn key(&self, batch: BatchId) -> QueueKey {
        (
            Reverse(self.priority),
            self.depth,
            self.has_consumers,
            self.running_ranges,
            self.sequence,
            batch,
        )
    }
}

/// The queued batches of one job.
#[derive(Debug, Default)]
struct JobQueue {
    lines: BTreeMap<ClassId, BTreeSet<QueueKey>>,
    /// The first batch of each line.
    heads: BTreeSet<(QueueKey, ClassId)>,
}

impl JobQueue {
    fn change_line(&mut self, class: ClassId, change: impl FnOnce(&mut BTreeSet<QueueKey>)) {
        let line = self.lines.entry(class).or_default();
        let old_head = line.first().copied();
        change(line);
        let new_head = line.first().copied();
        if new_head != old_head {
            self.heads.extend(new_head.map(|key| (key, class)));
            if let Some(key) = old_head {
                self.heads.remove(&(key, class));
            }
        }
        if new_head.is_none() {
            self.lines.remove(&class);
        }
    }

    /// The classes from which the job's next batch is chosen. One may come twice.
    fn examined_classes(&self) -> impl Iterator<Item = ClassId> {
        let first_from = |class| self.lines.range(class..).next().map(|(class, _)| *class);
        let has_more = self.heads.len() > CLASSES_EXAMINED_MAX;
        let start = has_more.then_some(ClassId::MIN).and_then(first_from);
        let smallest = core::iter::successors(start, move |it| first_from(it.after_family()));
        self.heads.iter().take(CLASSES_EXAMINED_MAX).map(|(_, class)| *class).chain(smallest)
    }
}

/// What one round of assignments has found no place for.
#[derive(Debug, Default)]
pub(in crate::dispatch) struct Skipped {
    /// Whole classes, for one job only if a job is given.
    pub(in crate::dispatch) classes: SortedSet<(ClassId, Option<JobId>)>,
    /// The last batch that was skipped in each line.
    batches: SortedMap<(JobId, ClassId), QueueKey>,
}

/// All queued batches.
#[derive(Debug, Default)]
pub(in crate::dispatch) struct Queues {
    by_job: SortedMap<JobId, JobQueue>,
    positions: HashMap<BatchId, QueuePosition>,
    /// Number of assigned ranges per job. A range counts once for each slot that it is spread over.
    running_ranges: SortedMap<JobId, u32>,
}

impl Queues {
    pub(in crate::dispatch) fn position(&self, batch: BatchId) -> Option<QueuePosition> {
        self.positions.get(&batch).copied()
    }

    /// Inserts a batch or moves it within its line. `None` removes it.
    pub(in crate::dispatch) fn set_position(&mut self, batch: BatchId, new: Option<QueuePosition>) {
        let old = match new {
            Some(position) => self.positions.insert(batch, position),
            None => self.positions.remove(&batch),
        };
        let Some(QueuePosition { job, class, .. }) = new.or(old).filter(|_| new != old) else {
            return;
        };
        let queue = self.by_job.entry(job).or_default();
        queue.change_line(class, |line| {
            if let Some(old) = old {
                line.remove(&old.key(batch));
            }
            line.extend(new.map(|new| new.key(batch)));
        });
        if queue.lines.is_empty() {
            self.by_job.remove(&job);
        }
    }

    /// The next batch to assign to a worker. `rank` orders jobs by their owners' fair share.
    pub(in crate::dispatch) fn next_batch<R: Ord>(
        &self,
        rank: impl Fn(JobId) -> R,
        skipped: &Skipped,
    ) -> Option<(ClassId, JobId, BatchId)> {
        let firsts = self.by_job.iter().filter_map(|(&job, queue)| {
            let is_open = |class: &ClassId| {
                [None, Some(job)].iter().all(|job| !skipped.classes.contains(&(*class, *job)))
            };
            let first_of = |class| {
                let after =
                    skipped.batches.get(&(job, class)).map_or(Bound::Unbounded, Bound::Excluded);
                Some((*queue.lines.get(&class)?.range((after, Bound::Unbounded)).next()?, class))
            };
            let ((priority, .., batch), class) =
                queue.examined_classes().filter(is_open).filter_map(first_of).min()?;
            let held = self.running_ranges.get(&job).copied().unwrap_or(0);
            Some((rank(job), priority, held, job, class, batch))
        });
        firsts.min().map(|(.., job, class, batch)| (class, job, batch))
    }

    /// Skips the batch that [`Self::next_batch`] has returned, but not those behind it.
    pub(in crate::dispatch) fn skip(&self, batch: BatchId, skipped: &mut Skipped) {
        if let Some(position) = self.position(batch) {
            skipped.batches.insert((position.job, position.class), position.key(batch));
        }
    }

    /// Removes all batches of a job.
    pub(in crate::dispatch) fn forget_job(&mut self, job: JobId) {
        let lines = self.by_job.remove(&job).unwrap_or_default().lines;
        for (.., batch) in lines.values().flatten() {
            self.positions.remove(batch);
        }
    }

    /// Adds `slots` to a job's number of running ranges.
    pub(in crate::dispatch) fn adjust_running_ranges(&mut self, job: JobId, slots: i32) {
        let running = self.running_ranges.entry(job).or_insert(0);
        *running = running.saturating_add_signed(slots);
        if *running == 0 {
            self.running_ranges.remove(&job);
        }
    }

    /// Number of assigned ranges of each job that has any.
    pub(in crate::dispatch) const fn running_ranges(&self) -> &SortedMap<JobId, u32> {
        &self.running_ranges
    }

    /// The jobs that have batches waiting, each with some of their classes.
    pub(in crate::dispatch) fn jobs(&self) -> impl Iterator<Item = (ClassId, JobId)> {
        self.by_job
            .iter()
            .flat_map(|(job, queue)| queue.examined_classes().map(|class| (class, *job)))
    }

    /// How many batches of the same job and class are queued with `batch`, itself included.
    pub(in crate::dispatch) fn line_len(&self, batch: BatchId) -> usize {
        let line =
            self.position(batch).and_then(|it| self.by_job.get(&it.job)?.lines.get(&it.class));
        line.map_or(1, BTreeSet::len)
    }

    /// The batch of a job whose turn is next.
    pub(in crate::dispatch) fn first_of(&self, job: JobId) -> Option<BatchId> {
        self.by_job.get(&job)?.heads.first().map(|((.., batch), _)| *batch)
    }

    /// Every batch that waits, in no order.
    pub(in crate::dispatch) fn batches(&self) -> impl Iterator<Item = BatchId> {
        self.by_job
            .values()
            .flat_map(|queue| queue.lines.values().flatten())
            .map(|(.., batch)| *batch)
    }

    /// The queued batches of one family, line by line.
    pub(in crate::dispatch) fn batches_in_family(
        &self,
        family: FamilyId,
    ) -> impl Iterator<Item = (ClassId, BatchId)> {
        let lines = self
            .by_job
            .values()
            .flat_map(|queue| &queue.lines)
            .filter(move |(class, _)| class.family == family);
        lines.flat_map(|(class, line)| line.iter().map(|(.., batch)| (*class, *batch)))
    }
}
