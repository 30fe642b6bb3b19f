//! Assigning work: takes the batch whose turn it is, and places a range of it, until none can be placed.

use alloc::vec::Vec;

use allhands_common::time::Instant;

use super::shares::{Shares, is_shared};
use super::{ANY, Candidate, Wait};
use crate::dispatch::{Dispatcher, Timer};
use crate::{Action, State};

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
            let candidate = Candidate { class, batch, job, short };
            // A failing worker is idle, and without this filter it would make each waiting batch of the job appear placeable.
            let placer = self.placer(now, state);
            let roomy =
                self.workers.roomy_worker(candidate, may_queue, placer.without_streak(candidate));
            let has_failed = placer.function(candidate).is_some();
            let Some(roomy) = roomy else {
                if self.workers.reinstate_for(now, class) {
                    continue;
                }
                shares.iter().for_each(|shares| self.make_way(now, shares, job));
                // Other jobs of the class may fit on the slots that this one lends or avoids.
                full.push((class, (has_failed || self.workers.is_starting(job)).then_some(job)));
                self.task_handler(state).note_no_room(now, class);
                continue;
            };
            match self.place(now, state, candidate, roomy) {
                Ok((assignment, within)) => {
                    self.attempt_handler(now, state).give(assignment, short, within, out);
                }
                Err(Wait(until)) => {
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
