//! Which worker gets the next range of a batch.
//!
//! [`pump`] takes batches in turn, and [`Dispatcher::place`] applies these rules to each. A rule is a file.
//!
//! | step | rule | what it says |
//! |---|---|---|
//! | rank | [`load`] | the least loaded worker with room comes first |
//! | | [`locality`] | unless another has the tasks' data, and is worth waiting for |
//! | | [`unlent`] | unless that one has failed to get the data before |
//! | filter | [`crowds`] | not a worker with many waiting processes of the same function |
//! | | [`memory`] | not a worker that lacks the memory which the tasks were measured to need |
//! | pin | [`affinity`] | the worker that earlier calls of the same affinity went to |
//! | | [`threads`] | a worker that runs the call already, if `n_jobs` leaves no threads for another |
//!
//! The first worker of the ranking that passes all filters gets the range, unless a pin names another. That is usually the very
//! first, so a range costs the same in a cluster of any size.
//!
//! [`shares`] says whose turn it is, [`size`] how long the range is, and [`limits`] when a task may begin. [`balance`] moves
//! tasks afterwards, and [`unplaceable`] ends those that no worker can run.

pub(super) mod affinity;
pub(super) mod balance;
mod crowds;
pub(super) mod limits;
mod load;
mod locality;
pub(super) mod memory;
mod pump;
pub(super) mod shares;
pub(super) mod size;
pub(super) mod threads;
mod unlent;
pub(super) mod unplaceable;

use allhands_common::id::{BatchId, JobId, WorkerId};
use allhands_common::range::TaskRange;
use allhands_common::time::Instant;

use super::Dispatcher;
use super::handlers::Placer;
use super::workers::Worker;
use super::workers::classes::{Class, ClassId};
use crate::State;
use threads::Assignment;

/// The range of all possible tasks.
pub(super) const ANY: TaskRange = TaskRange::new(0, u32::MAX);

/// The batch whose turn it is.
#[derive(Debug, Clone, Copy)]
struct Candidate {
    class: ClassId,
    batch: BatchId,
    job: JobId,
    /// Whether the batch's pending tasks make a short range.
    short: bool,
}

/// A rule's refusal for now. Every event repeats the question, and so does this time, if there is one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Wait(Option<Instant>);

/// A worker, and the tasks from which its range is cut.
type Choice = Result<(WorkerId, TaskRange), Wait>;

/// Whether a worker may get the range. A filter is made once for a range, and asked about one worker after the other.
trait Filter: Fn(WorkerId) -> Result<(), Wait> {}

impl<F: Fn(WorkerId) -> Result<(), Wait>> Filter for F {}

impl Dispatcher {
    /// Places the next range of a batch. `roomy` is the least loaded worker with room for it.
    fn place(
        &mut self,
        now: Instant,
        state: &State,
        candidate: Candidate,
        roomy: WorkerId,
    ) -> Result<(Assignment, TaskRange), Wait> {
        let (first, within) = self.near_data(now, state, candidate, roomy)?;
        let placer = self.placer(now, state);
        let (first, within) = placer.avoid_unlent(candidate, first, within);

        let worker = placer.first_fit(
            candidate,
            first,
            &[&placer.without_crowd(candidate), &placer.with_memory(candidate)],
        )?;

        let worker = self.affinities.pin(state, &self.workers, candidate, worker)?;
        let Candidate { class, batch, .. } = candidate;
        let assignment = self.placer(now, state).assignment(class, batch, worker);
        Ok((assignment.ok_or(Wait(None))?, within))
    }
}

impl Placer<'_> {
    /// `first` if it passes all filters, or else the least loaded worker with room that does. If none does, the shortest wait.
    fn first_fit(
        &self,
        candidate: Candidate,
        first: WorkerId,
        filters: &[&dyn Filter],
    ) -> Result<WorkerId, Wait> {
        let mut soonest = None;
        let mut fits = |worker: &WorkerId| {
            let refusal = filters.iter().find_map(|filter| filter(*worker).err());
            soonest = soonest.into_iter().chain(refusal.and_then(|Wait(until)| until)).min();
            refusal.is_none()
        };
        if fits(&first) {
            return Ok(first);
        }
        self.workers.with_room(candidate).find(fits).ok_or(Wait(soonest))
    }
}

fn is_able(class: &Class, worker: &Worker) -> bool {
    worker.usable() && worker.suits(&class.need, &class.program)
}
