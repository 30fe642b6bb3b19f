//! Assigning work: takes the next batch, and finds the least loaded suitable worker for it.

use alloc::vec::Vec;

use allhands_common::id::{JobId, WorkerId};
use allhands_common::resources::Resources;
use allhands_common::time::Instant;

use super::shares::{Shares, is_shared};
use super::{ANY, Candidate, Choice};
use crate::dispatch::workers::classes::ClassId;
use crate::dispatch::workers::{Worker, Workers};
use crate::dispatch::{Dispatcher, Timer};
use crate::{Action, State};

/// Number of workers examined before a class counts as full. They are sorted by load, so later ones seldom have room.
const LOOKED_AT_MAX: usize = 8;

impl Workers {
    /// The least loaded worker with room for a range of `job`: to run it at once or, with `may_queue`, next. While the job
    /// is slow to start somewhere, idle warm workers come first.
    fn roomy_worker(
        &self,
        id: ClassId,
        job: JobId,
        short: bool,
        may_queue: bool,
    ) -> Option<WorkerId> {
        if self.is_starting(job)
            && let Some(warm) = self.idle_and_warm(id, job).next()
        {
            return Some(warm);
        }
        let class = self.class(id)?;
        // The least loaded worker has the most free slots, but other resources may be free anywhere.
        let looked_at = if class.need == Resources::cpus(1) { LOOKED_AT_MAX } else { usize::MAX };
        let has_room = |id: &WorkerId| self.has_room(*id, &class.need, job, short);
        let roomy = class.below(Worker::full_load(short)).take(looked_at).find(has_room);
        // The loads by which workers are sorted include lent slots.
        let is_idle =
            |id: &WorkerId| self.get(id).is_some_and(|it| it.is_idle_for(&class.need, Some(job)));
        let able = self.lenders().filter(|(_, worker)| worker.suits(&class.need, &class.program));
        let idle = roomy.filter(is_idle).or_else(|| self.idle_lender(id, job));
        // Several slots are seldom idle at once, unless a worker has the range to save them for.
        if !may_queue && class.need.cpus == 1 {
            return idle;
        }
        idle.or(roomy).or_else(|| able.map(|(id, _)| id).find(has_room))
    }
}

impl Dispatcher {
    /// Assigns queued tasks while workers have room.
    pub(in crate::dispatch) fn pump(&mut self, now: Instant, state: &State, out: &mut Vec<Action>) {
        let (mut full, mut passed) = (Vec::new(), Vec::new());
        let is_shared = is_shared(state);
        loop {
            let (queues, sharing) = (self.backlog.queues(), &self.backlog.sharing);
            let shares = is_shared.then(|| Shares::of(state, queues, &self.workers));
            let rank = shares.as_ref().map(|shares| |job| shares.rank(sharing, job));
            let Some((class, job, batch)) = queues.next(rank, &full, &passed) else { break };
            let short = self.backlog.is_short(state, batch);
            let may_queue = !shares.as_ref().is_some_and(|shares| shares.needs_idle_slot(job));
            let others_wait = !may_queue || !full.is_empty();
            if let Some(idle) = self.placer(now, state).idle_threads(class, batch, others_wait) {
                self.attempt_handler(now, state).give(idle, false, ANY, out);
                continue;
            }
            let Some(roomy) = self.workers.roomy_worker(class, job, short, may_queue) else {
                shares.iter().for_each(|shares| self.make_way(now, shares, job));
                // Other jobs of the class may fit on the slots that this one lends.
                full.push((class, self.workers.is_starting(job).then_some(job)));
                self.task_handler(state).note_no_room(now, class);
                continue;
            };
            let candidate = Candidate { class, batch, job, roomy, short };
            match self.choose(now, state, candidate) {
                Choice::Give(worker, within) => {
                    let (worker, within) = self.placer(now, state).avoid(candidate, worker, within);
                    let worker = match self.placer(now, state).uncrowded(candidate, worker) {
                        Ok(worker) => worker,
                        Err(until) => {
                            passed.push(batch);
                            self.timers.set(until, Timer::Send);
                            continue;
                        }
                    };
                    let worker = self.placer(now, state).with_memory(candidate, worker);
                    let worker = worker.and_then(|worker| {
                        self.affinities.place(state, &self.workers, candidate, worker)
                    });
                    match worker
                        .and_then(|worker| self.placer(now, state).assignment(class, batch, worker))
                    {
                        Some(assignment) => {
                            self.attempt_handler(now, state).give(assignment, short, within, out)
                        }
                        None => passed.push(batch),
                    }
                }
                Choice::Wait(until) => {
                    passed.push(batch);
                    until.into_iter().for_each(|until| self.timers.set(until, Timer::Send));
                }
            }
        }
        // Workers that are still idle cannot take any queued task.
        if self.placer(now, state).somebody_is_idle() {
            self.balancing.plan(&mut self.timers, now);
        }
    }
}
