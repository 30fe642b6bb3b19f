//! The queue of batches. The sort order is: the user whose turn it is under fair sharing, then the
//! highest priority, then the job with the fewest assigned ranges, then the batch with the fewest
//! assigned ranges.
//!
//! A queued batch costs one entry here and nothing else in the dispatcher. Each *class* (resource
//! needs and program) has its own queue, so that a class without a free worker is skipped as a
//! whole.

use alloc::collections::BTreeSet;
use core::cmp::Reverse;

use allhands_common::id::{BatchId, JobId};
use allhands_common::sorted::SortedMap;

use crate::dispatch::workers::classes::ClassId;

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

/// Batches of one priority and class, by job.
type ClassQueue = SortedMap<JobId, BTreeSet<QueueKey>>;

/// The sort key of a batch within its job: the last four fields of [`QueuePosition`], then the
/// batch's id.
type QueueKey = (Reverse<u32>, Reverse<bool>, u32, u32, BatchId);

/// All queued batches.
#[derive(Debug, Default)]
pub(in crate::dispatch) struct Queues {
    class_queues: SortedMap<(Reverse<i16>, ClassId), ClassQueue>,
    /// Number of assigned ranges per job.
    running_ranges: SortedMap<JobId, u32>,
}

impl Queues {
    pub(in crate::dispatch) fn insert(&mut self, position: QueuePosition, batch: BatchId) {
        self.class_queues
            .entry((Reverse(position.priority), position.class))
            .or_default()
            .entry(position.job)
            .or_default()
            .insert((
                position.depth,
                position.has_consumers,
                position.running_ranges,
                position.sequence,
                batch,
            ));
    }

    pub(in crate::dispatch) fn remove(&mut self, position: QueuePosition, batch: BatchId) {
        let key = (Reverse(position.priority), position.class);
        let Some(queue) = self.class_queues.get_mut(&key) else { return };
        let Some(batches) = queue.get_mut(&position.job) else { return };
        batches.remove(&(
            position.depth,
            position.has_consumers,
            position.running_ranges,
            position.sequence,
            batch,
        ));
        if batches.is_empty() {
            queue.remove(&position.job);
            if queue.is_empty() {
                self.class_queues.remove(&key);
            }
        }
    }

    pub(in crate::dispatch) fn contains(&self, position: QueuePosition, batch: BatchId) -> bool {
        self.class_queues
            .get(&(Reverse(position.priority), position.class))
            .and_then(|queue| queue.get(&position.job))
            .is_some_and(|batches| {
                batches.contains(&(
                    position.depth,
                    position.has_consumers,
                    position.running_ranges,
                    position.sequence,
                    batch,
                ))
            })
    }

    /// The next batch to assign to a worker. Ignores the batches in `skipped`, and the classes in
    /// `full` (for one job only, if a job is given). `rank` orders jobs by their owners' fair
    /// share, if there are several owners.
    pub(in crate::dispatch) fn next_batch<R: Ord>(
        &self,
        rank: Option<impl Fn(JobId) -> R>,
        full: &[(ClassId, Option<JobId>)],
        skipped: &[BatchId],
    ) -> Option<(ClassId, JobId, BatchId)> {
        let held = |job: &JobId| self.running_ranges.get(job).copied().unwrap_or(0);
        let first = |batches: &BTreeSet<QueueKey>| {
            batches.iter().map(|(.., batch)| *batch).find(|batch| !skipped.contains(batch))
        };
        let lines =
            self.class_queues.iter().filter(|((_, class), _)| !full.contains(&(*class, None)));
        // The first batch of each job in each class's queue, by priority.
        let mut all = lines.flat_map(|(&(priority, class), queue)| {
            let jobs = queue.iter().filter(move |(job, _)| !full.contains(&(class, Some(**job))));
            jobs.filter_map(move |(job, all)| Some((priority, held(job), class, *job, first(all)?)))
        });
        if let Some(rank) = rank {
            let next = all.min_by_key(|(priority, held, _, job, _)| (rank(*job), *priority, *held));
            return next.map(|(.., class, job, batch)| (class, job, batch));
        }
        let top = all.next()?;
        let equals = core::iter::once(top).chain(all.take_while(|next| next.0 == top.0));
        let (.., class, job, batch) = equals.min_by_key(|(_, held, ..)| *held)?;
        Some((class, job, batch))
    }

    /// Removes a batch that never had an attempt.
    pub(super) fn remove_never_assigned(&mut self, job: JobId, sequence: u32, batch: BatchId) {
        self.class_queues.retain(|_, queue| {
            if let Some(batches) = queue.get_mut(&job) {
                batches.remove(&(Reverse(0), Reverse(false), 0, sequence, batch));
                if batches.is_empty() {
                    queue.remove(&job);
                }
            }
            !queue.is_empty()
        });
    }

    /// Removes all batches of a job.
    pub(in crate::dispatch) fn forget_job(&mut self, job: JobId) {
        self.class_queues.retain(|_, queue| {
            queue.remove(&job);
            !queue.is_empty()
        });
    }

    /// Increments or decrements a job's number of running ranges. A range counts once for each slot
    /// that it is spread over.
    pub(in crate::dispatch) fn adjust_running_ranges(
        &mut self,
        job: JobId,
        width: u32,
        increment: bool,
    ) {
        let running = self.running_ranges.entry(job).or_insert(0);
        *running = if increment { *running + width } else { running.saturating_sub(width) };
        if *running == 0 {
            self.running_ranges.remove(&job);
        }
    }

    /// Number of assigned ranges of each job that has any.
    pub(in crate::dispatch) const fn running_ranges(&self) -> &SortedMap<JobId, u32> {
        &self.running_ranges
    }

    /// The jobs that have batches waiting, once for each priority and class.
    pub(in crate::dispatch) fn jobs(&self) -> impl Iterator<Item = (ClassId, JobId)> + '_ {
        self.class_queues
            .iter()
            .flat_map(|((_, class), queue)| queue.keys().map(|job| (*class, *job)))
    }

    /// Every batch that waits, in no order.
    pub(in crate::dispatch) fn batches(&self) -> impl Iterator<Item = BatchId> + '_ {
        self.class_queues
            .values()
            .flat_map(|queue| queue.values().flatten())
            .map(|(.., batch)| *batch)
    }

    /// The queued batches of one class.
    pub(in crate::dispatch) fn batches_in_class(
        &self,
        class: ClassId,
    ) -> impl Iterator<Item = BatchId> + '_ {
        let lines = self.class_queues.iter().filter(move |((_, of), _)| *of == class);
        lines.flat_map(|(_, queue)| queue.values().flatten()).map(|(.., batch)| *batch)
    }
}
