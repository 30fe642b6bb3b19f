//! Tasks that no worker can ever run fail soon, with an error that says what is missing. Their user would otherwise wait for
//! ever. In a cluster without any worker, tasks wait for one.

use alloc::format;
use alloc::string::{String, ToString as _};
use alloc::vec::Vec;

use allhands_common::failure::Cause;
use allhands_common::id::BatchId;
use allhands_common::program::Program;
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::resources::Resources;
use allhands_common::time::Instant;

use crate::dispatch::place::queue::ClassId;
use crate::dispatch::workers::Worker;
use crate::dispatch::{Dispatcher, Timer};
use crate::{Action, State};

/// Maximum number of workers that an error names. They are usually alike.
const NAMED_MAX: usize = 8;

impl Dispatcher {
    /// Handles a queued class that found no room. If no worker suits it, starts the grace period for one that may be
    /// joining.
    pub(in crate::dispatch) fn note_no_room(&mut self, now: Instant, id: ClassId) {
        self.suspect_deadlock(now, id);
        let Some(class) = self.queues.classes.get_mut(&id) else { return };
        if !class.able.is_empty() || self.slots.total == 0 || crate::planted("unplaceable_waits") {
            class.unable_since = None;
        } else if class.unable_since.is_none() {
            class.unable_since = Some(now);
            self.timers.set(now + self.config.unplaceable_grace, Timer::Class(id));
        }
    }

    /// Fails the queued tasks of a class that still has no suitable worker after the grace period.
    pub(in crate::dispatch) fn check_class(
        &mut self,
        now: Instant,
        state: &State,
        id: ClassId,
        out: &mut Vec<Action>,
    ) {
        let (grace, somebody) = (self.config.unplaceable_grace, self.slots.total > 0);
        let Some(class) = self.queues.classes.get_mut(&id) else { return };
        let Some(_) = class.unable_since.take_if(|since| *since + grace <= now) else { return };
        if !somebody || !class.able.is_empty() {
            return;
        }
        let Some(class) = self.queues.classes.get(&id) else { return };
        let cause = Cause::Unplaceable { message: self.lacking(&class.program, &class.need) };
        let waiting: Vec<BatchId> = self.queues.batches_of(id).collect();
        let all = RangeSet::of(TaskRange::new(0, u32::MAX));
        for batch in waiting {
            self.end_waiting(state, batch, &all, &cause, out);
        }
    }

    /// Each worker's name, with the reason why it cannot run such a task.
    pub(in crate::dispatch) fn obstacles<'a>(
        &'a self,
        program: &'a Program,
        need: &'a Resources,
    ) -> impl ExactSizeIterator<Item = (String, String)> + 'a {
        self.workers.values().map(|worker| (worker.name.clone(), obstacle(worker, program, need)))
    }

    fn lacking(&self, program: &Program, need: &Resources) -> String {
        let obstacles = self.obstacles(program, need);
        let more = obstacles.len().saturating_sub(NAMED_MAX);
        let mut named: Vec<String> = obstacles
            .take(NAMED_MAX)
            .map(|(worker, lacks)| format!("worker {worker}: {lacks}"))
            .collect();
        if more > 0 {
            named.push(format!("and {more} more workers"));
        }
        named.join("; ")
    }
}

/// Why a worker is not given such a task.
fn obstacle(worker: &Worker, program: &Program, need: &Resources) -> String {
    if let Some(obstacle) = program.platform.obstacle(&worker.platform) {
        return obstacle;
    }
    match need.missing(&worker.total) {
        Some((what, need, has)) => format!("needs {need} {what}, has {has}"),
        None if worker.draining => "it is draining".into(),
        None if !worker.present => "it is not connected".into(),
        None => match worker.refused.get(&program.id) {
            Some(refusal) => refusal.cause.to_string(),
            None => "it has no room".into(),
        },
    }
}
